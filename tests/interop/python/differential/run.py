"""One execution of a scenario on one server: its tokens, API calls, webhooks and observations."""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import traceback

import aiohttp
from backend import signed
from google.protobuf.message_factory import GetMessageClass
from media import until
from yarl import URL

from . import compare, protocol
from .servers import Server

# Seconds until a wait fails.
TIMEOUT = 30
# The settings of the second pair of servers, which enable the features that are off by default.
OPTIONAL_FEATURES = {
    "enable_participant_data_blob": True,
    "room": {"enable_remote_unmute": True, "auto_create": False, "room_configurations": {"small": {"max_participants": 2}}},
}
SCENARIOS = []


@dataclasses.dataclass
class Scenario:
    name: str
    play: object
    is_short: bool
    settings: dict


def scenario(short=True, settings=None):
    """Registers `async def name(run)`. Scenarios with equal `settings` share their servers, and run concurrently."""

    def register(play):
        assert all(one.name != play.__name__ for one in SCENARIOS), f"two scenarios are named {play.__name__}"
        SCENARIOS.append(Scenario(play.__name__, play, short, settings or {}))
        return play

    return register


def play_on(cluster, room, play):
    """Runs `async def play(run)` on a test's cluster alone, for behaviour that LiveKit does not have."""
    play_at([cluster.url(node.number) for node in cluster.nodes], room, play)


def play_at(urls, room, play):
    asyncio.run(Run(Server("flotilla", urls, {}), Scenario(room, play, True, {})).play())


class Run:
    def __init__(self, server, scenario):
        self.server, self.scenario, self.room = server, scenario, scenario.name
        self.observed, self.failures, self.sent = {}, [], set()
        # Names for ids, so that an observation shows which participant or track an id refers to.
        self.names = {}
        self.client_urls, self.api_urls = itertools.cycle(server.urls), itertools.cycle(server.urls)
        self.cleanup = contextlib.AsyncExitStack()

    async def play(self):
        async with asyncio.timeout(10 * TIMEOUT), self.cleanup:
            session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True))
            self.http = await self.cleanup.enter_async_context(session)
            await self.scenario.play(self)

    async def execute(self):
        try:
            await self.play()
        except Exception as error:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "scenarios" in frame.filename]
            self.failures.append(f"{self.room} failed on {self.server.name}: {error!r}\n{''.join(traceback.format_list(frames))}")
        return self

    def observe(self, label, value, without=()):
        """Records a value that must be equal on both servers. `without` names fields that depend on timing."""
        assert label not in self.observed, f"two observations are labelled {label}"
        self.observed[label] = compare.normalised(value, self.names, without)
        return value

    def token(self, identity, claims=None, **grants):
        video = {"roomJoin": True, "room": self.room, "canUpdateOwnMetadata": True} | grants
        return signed(**{"sub": identity, "video": video} | (claims or {}))

    async def post(self, method, body, content_type, jwt):
        self.sent.add(method.full_name)
        url = f"{next(self.api_urls)}/twirp/{method.containing_service.full_name}/{method.name}"
        headers = {"Content-Type": content_type} | ({"Authorization": f"Bearer {jwt}"} if jwt else {})
        async with self.http.post(url, data=body, headers=headers) as response:
            if response.ok:
                return await response.read()
            if response.content_type != "application/json":
                return str(response.status)
            error = await response.json()
            self.last_error = error["msg"]
            # Applications can tell these errors apart only by their text.
            has_text = error["code"] == "not_found" or "RpcError" in self.last_error
            return f"{response.status} {error['code']}" + (f": {self.last_error}" if has_text else "")

    async def api(self, name, /, jwt=None, as_json=False, **fields):
        """Calls an API method on the next node. Returns its response, or its error as a string.

        The field `room` defaults to the scenario's room, and the token to one with all grants.
        """
        method = protocol.METHODS[name]
        if "room" in method.input_type.fields_by_name:
            fields.setdefault("room", self.room)
        if jwt is None:
            video = dict.fromkeys(["roomCreate", "roomList", "roomAdmin", "roomRecord", "ingressAdmin"], True)
            video |= {"room": fields.get("room", self.room), "destinationRoom": fields.get("destination_room", "")}
            jwt = signed(video=video, sip={"admin": True, "call": True})
        if as_json:
            answer = await self.post(method, json.dumps(fields), "application/json", jwt)
            return answer if isinstance(answer, str) else json.loads(answer)
        body = GetMessageClass(method.input_type)(**fields).SerializeToString()
        answer = await self.post(method, body, "application/protobuf", jwt)
        return answer if isinstance(answer, str) else GetMessageClass(method.output_type).FromString(answer)

    async def call(self, name, case, /, without=(), **fields):
        """Observes the result of `api`."""
        return self.observe(f"{name} {case}", await self.api(name, **fields), without)

    async def poll(self, name, condition, /, **fields):
        """Repeats a read until its result meets `condition`, because LiveKit updates its store asynchronously."""
        deadline = asyncio.get_running_loop().time() + TIMEOUT
        while isinstance(answer := await self.api(name, **fields), str) or not condition(answer):
            assert asyncio.get_running_loop().time() < deadline, f"timed out: {name} returns {str(answer)[:200]!r}"
            await asyncio.sleep(0.1)
        return answer

    async def request(self, method, path, headers=None):
        """Sends an HTTP request with this exact path to the next node, and returns the response."""
        url = URL(next(self.api_urls) + path, encoded=True)
        async with self.http.request(method, url, headers=headers, allow_redirects=False) as response:
            return response

    def webhooks(self):
        return [body for body in self.server.webhooks.values() if body.get("room", {}).get("name") == self.room]

    async def webhook(self, event, identity=None):
        """Waits for the room's first webhook of this kind and participant, and returns its JSON body."""

        def is_it(body):
            return (body["event"], body.get("participant", {}).get("identity")) == (event, identity)

        return await until(lambda: next(filter(is_it, self.webhooks()), None), TIMEOUT, f"webhook {event} of {identity}")
