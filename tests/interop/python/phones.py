"""A call between an agent and callers on several SDKs, for test_phones.py. It measures the pauses of every stream.

A caller's name is its SDK: android, swift, flutter, rn, js, python or go. A final + makes another node forward its signalling.
The first three have one peer connection, and android2, swift2 and flutter2 have two.
`rn` is the JavaScript SDK, which its balancer reports as React Native on iOS.

The parties run in phone_party.py, ../js/phones.mjs and ../go/caller:
stdin   {"do": "join", "name": …, "sdk": …, "url": …, "token": …, "transport": …} | {"do": "quit"}
        {"do": "publish", "name": …} makes the agent publish another video track.
stdout  the event `ready`, and then {"kind": "observation", "at": UNIX_MS, "caller": …, "stream": …, "value": …}

A track has the name of its stream. "Down" is from the agent to a caller, and "up" is the reverse.
"""

import asyncio
import base64
import collections
import contextlib
import functools
import gzip
import itertools
import math
import os
import signal
import sys
import time
import urllib.parse

from balancer import Balancer
from cluster import Cluster, placement_weight
from driver import JS, PYTHON, Agent
from livekit.protocol import models, rtc
from media import token, until
from test_go import compile_go
from whip import participants

# The room's placement prefers the nodes in this order.
NODES = HOME, SUCCESSOR, FORWARDER = 1, 2, 3
UNLIMITED = math.inf
DEPARTURES = {"left", "join", "disconnected"}

Observation = collections.namedtuple("Observation", "at value")


def limits(media=2.5, data=4.5, attributes=3.5):
    """Returns each stream's longest allowed pause in seconds. They allow for the Python SDK, which pauses 3 s after a resume."""
    return {
        **dict.fromkeys(["audio_down", "video_down", "audio_up"], media),
        **dict.fromkeys(["data_down", "data_up", "rpc"], data),
        "attributes": attributes,
    }


class PartyBalancer(Balancer):
    """One party's balancer. It uses the first of `ports`, resets nothing by itself, and records each request as an event."""

    def __init__(self, party, ports):
        super().__init__(ports)
        self.party = party
        self.ports = ports
        self.delay = 0
        self.clients = []

    def avoid(self, port):
        """Moves a port to the end of the list."""
        self.ports.sort(key=lambda other: other == port)

    def close_connections(self):
        while self.clients:
            self.clients.pop().close()

    async def splice(self, reader, writer):
        self.clients.append(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            await asyncio.sleep(self.delay)
            method, target, version = (await reader.readuntil()).decode().split(" ")
            target = self.inspect(target)
            node_reader, node_writer = await self.connect(self.ports[0])
            with contextlib.closing(node_writer):
                node_writer.write(f"{method} {target} {version}".encode())
                await asyncio.gather(self.copy(reader, node_writer), self.copy(node_reader, writer))

    def inspect(self, target):
        """Records the kind of a request, and returns the target to forward."""
        path, _, query = target.partition("?")
        parameters = dict(urllib.parse.parse_qsl(query))
        is_resume = "reconnect" in parameters
        if "join_request" in parameters:
            wrapped = rtc.WrappedJoinRequest.FromString(base64.urlsafe_b64decode(parameters["join_request"] + "=="))
            request = rtc.JoinRequest.FromString(gzip.decompress(wrapped.join_request) if wrapped.compression else wrapped.join_request)
            is_resume = request.reconnect
            if self.party.sdk == "rn":
                request.client_info.sdk = models.ClientInfo.REACT_NATIVE
                request.client_info.os = "ios"
                wrapped = rtc.WrappedJoinRequest(join_request=request.SerializeToString())
                parameters["join_request"] = base64.urlsafe_b64encode(wrapped.SerializeToString())
                target = f"{path}?{urllib.parse.urlencode(parameters)}"
        if path in ("/rtc", "/rtc/v1"):
            event = "resume" if is_resume else "join"
        else:
            event = path.rpartition("/")[2]
        self.party.streams["event"].append(Observation(time.time(), event))
        return target


class Party:
    """A caller or the agent, with the observations of its streams. Times are Unix seconds."""

    def __init__(self, name, ports, pause_limits):
        self.name = name
        self.sdk = name.removesuffix("+")
        self.limits = dict(pause_limits)
        self.balancer = PartyBalancer(self, ports)
        self.streams = collections.defaultdict(list)

    def since(self, start, stream):
        return [one for one in self.streams[stream] if one.at > start]

    def events(self, start):
        return {one.value for one in self.since(start, "event")}

    def is_flowing(self, stream):
        return bool(self.streams[stream]) and self.streams[stream][-1].at > time.time() - 2

    def longest_pause(self, start, stream):
        times = [start, *(one.at for one in self.since(start, stream)), time.time()]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def lost_and_repeated(self, start, stream):
        """Counts from the last message before `start`."""
        count = len(self.since(start, stream)) + 1
        numbers = [int(one.value) for one in self.streams[stream][-count:]]
        if not numbers:
            return 0, 0
        expected = set(range(numbers[0], max(numbers) + 1))
        return len(expected.difference(numbers)), len(numbers) - len(expected.intersection(numbers))

    def violations(self, start, faults):
        yield from (f"event {event}" for event in self.events(start) & DEPARTURES)
        for stream, limit in self.limits.items():
            if (pause := self.longest_pause(start, stream)) > limit:
                yield f"{stream} paused for {pause:.1f} s, over {limit} s"
            elif limit != UNLIMITED and not self.since(time.time() - 5, stream):
                yield f"{stream} is still paused"
        for stream in ("data_down", "data_up"):
            lost, repeated = self.lost_and_repeated(start, stream)
            # The Go SDK does not drop repeated messages.
            repeated_max = 3 * faults if self.sdk == "go" else 0
            if lost or repeated > repeated_max:
                yield f"{stream} lost {lost} and repeated {repeated} messages"

    def table_row(self, start):
        pauses = [f"{self.longest_pause(start, stream):.1f}{'' if self.is_flowing(stream) else '+'}" for stream in self.limits]
        lost_down, repeated_down = self.lost_and_repeated(start, "data_down")
        lost_up, repeated_up = self.lost_and_repeated(start, "data_up")
        return [self.name, *pauses, len(self.since(start, "rpc_errors")), f"{lost_down}/{lost_up}", f"{repeated_down}/{repeated_up}"]


class Process(Agent):
    """A child process that runs one or more parties."""

    def __init__(self, identity, program, parties):
        # The Python SDK's log would hide the table.
        super().__init__(identity, program, RUST_LOG=os.environ.get("SDK_LOG", "off"))
        self.parties = parties

    def handle(self, report):
        if report["kind"] != "observation":
            super().handle(report)
        elif party := self.parties.get(report["caller"]):
            party.streams[report["stream"]].append(Observation(report["at"] / 1000, report["value"]))


@functools.cache
def program(sdk):
    if sdk == "go":
        return [compile_go(["build"], "./caller", "interop-caller")]
    if sdk in ("agent", "python"):
        return [sys.executable, PYTHON / "phone_party.py"]
    return ["node", JS / "phones.mjs"]


class Call:
    """A call on HOME. The agent enters through FORWARDER, and forwarded callers through `entry`."""

    def __init__(self, cluster, names, pause_limits, transport="udp", entry=FORWARDER):
        def ports(first):
            return [cluster.node(number).port for number in NODES[first - 1 :] + NODES[: first - 1]]

        self.cluster = cluster
        self.transport = transport
        rooms = (cluster.room_on(HOME, f"call-{count}") for count in itertools.count())
        self.room = next(room for room in rooms if placement_weight(room, SUCCESSOR) > placement_weight(room, FORWARDER))
        self.agent = Party("agent", ports(FORWARDER), {})
        self.callers = [Party(name, ports(entry if name.endswith("+") else HOME), pause_limits) for name in names]
        self.parties = {party.name: party for party in [self.agent, *self.callers]}
        self.processes = {}
        self.faults = []
        # The measurement begins again at the first fault.
        self.start = time.time()

    @classmethod
    @contextlib.contextmanager
    def on_new_cluster(cls, names, pause_limits, settings=None, **options):
        # A compilation must not take CPU time from running nodes.
        for name in names:
            program(name.removesuffix("+"))
        with Cluster.running(default_settings=True, settings=settings) as cluster:
            print(f"\nafter a failure, the nodes' logs stay in {cluster.folder}")
            try:
                yield cls(cluster, names, pause_limits, **options)
            finally:
                for node in cluster.nodes:
                    node.kill()

    async def run(self, scenario):
        """Connects all parties, runs `scenario(call)`, prints the table, and checks the limits."""
        try:
            await self.connect()
            await scenario(self)
            violations = [
                f"{party.name}: {text}" for party in self.parties.values() for text in party.violations(self.start, len(self.faults))
            ]
            assert not violations, "\n".join(violations)
        finally:
            self.print_table()
            await asyncio.gather(*(process.end() for process in self.processes.values()), return_exceptions=True)
            for party in self.parties.values():
                party.balancer.close_connections()
                if party.balancer.server:
                    party.balancer.server.close()

    async def connect(self):
        await self.join(self.agent)
        async with asyncio.timeout(30):
            while not await self.agent_has_tracks():
                await asyncio.sleep(0.2)
        for caller in self.callers:
            await self.join(caller)
        await self.wait_until_steady(2)
        for listed in self.cluster.admin("participants", self.room)["participants"]:
            if listed["identity"] != "agent":
                assert {path["kind"] for path in listed["paths"]} == {self.transport}, f"set-up: {listed}"

    async def agent_has_tracks(self):
        listed = await participants(self.cluster.url(HOME), self.room)
        return "agent" in listed and len(listed["agent"].tracks) == 2

    async def join(self, party):
        key = party.name if party.sdk in ("agent", "python", "go") else "browser"
        if key not in self.processes:
            self.processes[key] = Process(key, program(party.sdk), self.parties)
            await self.processes[key].start()
        await party.balancer.start()
        url = party.balancer.url.replace("http", "ws")
        jwt = token(self.room, party.name, can_update_own_metadata=True)
        await self.processes[key].send("join", name=party.name, sdk=party.sdk, url=url, token=jwt, transport=self.transport)

    async def wait_until_steady(self, seconds):
        """Waits until all streams flow, and then `seconds` for the checkpoints."""

        def all_flow():
            for process in self.processes.values():
                assert not process.reader.done(), f"set-up: the process {process.identity} ended"
            return all(caller.is_flowing(stream) for caller in self.callers for stream in caller.limits)

        await until(all_flow, 60, "set-up: all streams flow")
        await asyncio.sleep(seconds)
        await until(all_flow, 10, "set-up: all streams still flow")
        homes = self.cluster.homes(self.room)
        assert set(homes.values()) == {HOME}, f"set-up: the call has moved: {homes}"

    async def resume_callers(self):
        """Makes each caller resume, after which Swift sends no pings."""
        start = time.time()
        for caller in self.callers:
            caller.balancer.close_connections()
        await until(lambda: all("resume" in caller.events(start) for caller in self.callers), 15, "set-up: all callers resume")
        await self.wait_until_steady(5)

    def inject(self, fault, number, unaware_seconds=0):
        """Sends a signal to a node. The callers' new connections still reach that node for `unaware_seconds`."""
        node = self.cluster.node(number)
        if not self.faults:
            self.start = time.time()
        self.faults.append(Observation(time.time(), f"{fault.name}-n{number}"))
        self.agent.balancer.avoid(node.port)
        for caller in self.callers:
            if unaware_seconds:
                caller.balancer.ports.insert(0, node.port)
            asyncio.get_running_loop().call_later(unaware_seconds, caller.balancer.avoid, node.port)
        node.process.send_signal(fault)

    async def repair(self, fault, number):
        """Thaws or restarts a node, and waits until it serves."""
        node = self.cluster.node(number)
        if fault == signal.SIGSTOP:
            node.process.send_signal(signal.SIGCONT)
        else:
            await asyncio.to_thread(node.process.wait, 45)
            node.start()
        await asyncio.to_thread(Cluster.wait, node.healthy, 30, f"node {number} serves again")
        print(f"node {number} serves again at {time.time() - self.start:.1f} s")

    async def watch(self, seconds=10):
        """Waits `seconds`, and until all streams with a limit have flowed for 4 s. The latter wait ends at 35 s."""
        start = steady_since = time.time()
        limited = [(caller, stream) for caller in self.callers for stream, limit in caller.limits.items() if limit != UNLIMITED]
        while time.time() < max(start + seconds, min(steady_since + 4, start + 35)):
            if not all(caller.is_flowing(stream) for caller, stream in limited):
                steady_since = time.time()
            await asyncio.sleep(0.1)

    def print_table(self):
        def timeline(observations):
            return " ".join(f"{one.value}@{one.at - self.start:.1f}" for one in sorted(observations))

        print(f"faults: {timeline(self.faults)}; watched {time.time() - self.start:.0f} s; load {os.getloadavg()[0]:.1f}")
        print("longest pauses in seconds (+ is still paused); messages down/up")
        heading = ["caller", *limits(), "rpc_errors", "lost", "repeated"]
        for row in [heading, *(caller.table_row(self.start) for caller in self.callers)]:
            print("".join(f"{cell:<11}" for cell in row))
        for party in self.parties.values():
            first_frame = [Observation(one.at, "new_track") for one in party.streams["new_track"][:1]]
            print(f"events of {party.name}: {timeline(party.since(self.start, 'event') + first_frame)}")
