"""An application backend for tests: tokens, a server API client and a webhook receiver."""

import asyncio
import contextlib
import os
import time

import jwt
from aiohttp import web
from livekit import api
from media import KEY, SECRET, until

ROOM_EVENTS = ["room_started", "room_finished"]
# Number of kills in each kill test. `make kills` sets 50.
ROUNDS = int(os.environ.get("KILL_ROUNDS", "1"))


def signed(secret=SECRET, **claims):
    now = int(time.time())
    return jwt.encode({"iss": KEY, "nbf": now, "exp": now + 3600, **claims}, secret)


def join_token(room, identity, **claims):
    return signed(sub=identity, video={"roomJoin": True, "room": room}, **claims)


def server_api(url):
    return api.LiveKitAPI(url, KEY, SECRET)


async def create_and_delete(server, room):
    await server.room.create_room(api.CreateRoomRequest(name=room))
    await server.room.delete_room(api.DeleteRoomRequest(room=room))


async def restart(cluster, number):
    """Restarts a killed node, and waits until it serves requests."""
    cluster.node(number).start()
    await asyncio.to_thread(cluster.wait, cluster.node(number).healthy, 30, f"node {number} is healthy again")


class Receiver:
    """A webhook receiver that verifies signatures. The `answer` callback may override the response."""

    def __init__(self):
        self.events, self.posts = {}, 0
        self.answer = None

    async def take(self, request):
        assert request.content_type == "application/webhook+json"
        check = api.WebhookReceiver(api.TokenVerifier(KEY, SECRET))
        event = check.receive(await request.text(), request.headers["Authorization"])
        if self.answer and (other := await self.answer(request, event)) is not None:
            return other
        self.posts += 1
        assert self.events.setdefault((request.path, event.id), event) == event
        return web.Response()

    def of(self, room, path="/"):
        """Returns a room's webhook events, in the order of their first delivery."""
        return [event for (at, _), event in self.events.items() if (at, event.room.name) == (path, room)]

    def names(self, room, path="/"):
        return [event.event for event in self.of(room, path)]

    async def has(self, name, room, path="/"):
        await until(lambda: name in self.names(room, path), 40, f"{name} of {room} at {path}")

    @contextlib.asynccontextmanager
    async def at(self, port, tls=None):
        runner = web.ServerRunner(web.Server(self.take, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls).start()
        try:
            yield self
        finally:
            await runner.cleanup()
