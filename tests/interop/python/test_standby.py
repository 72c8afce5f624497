"""A standby continues the media of a silent node before its clients resume."""

import asyncio
import contextlib
import sys
import time
from urllib.request import urlopen

import pytest
from backend import server_api
from balancer import Balancer
from cluster import Cluster
from driver import DISTURBANCES, JS, PYTHON, Agent, assert_undisturbed, wait_for_media
from livekit import api
from media import Client, together, token, until
from test_versions import OLDEST
from whip import libdatachannel, participants, plays, write_clip

MEDIA = ("audio", "video")
AGENTS = {
    "python": ([sys.executable, PYTHON / "agent.py"], {}),
    "old-python": ([sys.executable, PYTHON / "agent.py"], {"PYTHONPATH": str(OLDEST)}),
    "node": (["node", JS / "agent_node.mjs"], {}),
    "chromium": (["node", JS / "agent_chromium.mjs"], {}),
    "old-chromium": (["node", JS / "agent_chromium.mjs"], {"FLOTILLA_LIVEKIT_CLIENT": "livekit-client-oldest"}),
    "firefox": (["node", JS / "agent_firefox.mjs"], {}),
}


@pytest.fixture
def cluster():
    # With this ping timeout, a direct client cannot notice a frozen node during a test.
    with Cluster.running(metrics=True, settings={"rtc": {"standby_candidate": True}, "signal": {"ping_timeout": 120}}) as running:
        yield running


def now():
    return time.monotonic() * 1000


async def await_standby(cluster, count):
    """Waits until `count` peer connections have reached their standby. Returns that node."""

    def paths(node):
        with urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics") as lines:
            return sum(float(line.split()[-1]) for line in lines if line.startswith(b"flotilla_media_standby_paths"))

    standby = await until(lambda: next((node for node in cluster.nodes if paths(node) >= count), None), 20, "a standby")
    # The checkpoints of the newest streams follow within a second.
    await asyncio.sleep(1.5)
    return standby


@contextlib.asynccontextmanager
async def call(cluster, room, *names):
    """Starts a call of direct clients of node 1, which may resume anywhere."""
    balancer = Balancer([cluster.node(1).port])
    await balancer.start()
    agents = [Agent(name, AGENTS[name][0], **AGENTS[name][1]) for name in names]
    await asyncio.gather(*(agent.start() for agent in agents))
    try:
        await asyncio.gather(*(agent.join(balancer.url, room) for agent in agents))
        await wait_for_media(agents, "at first")
        for number in (2, 3):
            balancer.add(cluster.node(number).port)
        yield agents
    finally:
        await asyncio.gather(*(agent.end() for agent in agents))


async def stops(agent, kind, sender):
    await until(lambda: agent.last[kind, sender] < now() - 1500, 10, f"{kind} of {sender} stops at {agent.identity}")


def test_standby_continues_media_and_enforces_permissions_before_the_resume(cluster, room):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", "node") as agents, server_api(cluster.url(2)) as server:
            python, node = agents
            await await_standby(cluster, 2)
            since = now()
            with cluster.node(1).frozen():
                await asyncio.sleep(1)
                await wait_for_media(agents, "on the standby", MEDIA)
                tracks = (await participants(cluster.url(2), room))["node"].tracks
                sid = next(track.sid for track in tracks if track.type == api.TrackType.AUDIO)
                mute = api.MuteRoomTrackRequest(room=room, identity="node", track_sid=sid, muted=True)
                await server.room.mute_published_track(mute)
                permission = api.ParticipantPermission(can_publish=True, can_publish_data=True)
                await server.room.update_participant(api.UpdateParticipantRequest(room=room, identity="node", permission=permission))
                await asyncio.gather(stops(python, "audio", "node"), stops(node, "video", "python"))
                assert python.has_all("node", now() - 1500, ["video"])
                assert not [event for agent in agents for event in agent.events if event["name"] == "reconnecting"]
            await wait_for_media(agents, "after the resume", ["data"])
            assert_undisturbed(agents, since)

    asyncio.run(scenario())


def test_libdatachannel_stream_continues_on_its_standby(cluster, room, tmp_path):
    room = cluster.room_on(1, room)

    async def scenario():
        async with libdatachannel(f"{cluster.url(2)}/whip/v1", token(room, "obs"), write_clip(tmp_path)) as encoder:
            async with together(Client(cluster.url(3), room, "anna")) as (anna,):
                await plays(anna, "obs")
                standby = await await_standby(cluster, 2)
                with cluster.node(1).frozen():
                    await until(lambda: anna.named("reconnected"), 20, "the forwarded client resumes")
                    await plays(anna, "obs")
                await until(cluster.node(1).healthy, 20, "the node returns")
                await plays(anna, "obs")
                assert cluster.homes(room)["obs"] == standby.number
                assert not anna.named("track_unpublished")
        assert encoder.returncode == 0

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("names", [("python", "chromium", "firefox"), ("old-python", "old-chromium")], ids=["newest", "oldest"])
def test_call_survives_a_restart_of_its_standby_and_two_silent_failures(cluster, room, names):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, *names) as agents:
            standby = await await_standby(cluster, len(names))
            standby.kill()
            standby.start()
            await until(standby.healthy, 20, "the standby returns")
            start = now()
            for _ in range(2):
                await asyncio.sleep(5)
                await await_standby(cluster, 2)
                with cluster.node(cluster.homes(room)[names[0]]).frozen():
                    await asyncio.sleep(1)
                    await wait_for_media(agents, "on the standby", MEDIA)
                await wait_for_media(agents, "after the resume")
            assert not [event for agent in agents for event in agent.events if event["at"] > start and event["name"] in DISTURBANCES]

    asyncio.run(scenario())


@pytest.mark.long
def test_media_continues_for_minutes_without_standby_and_quorum(cluster, room):
    room = cluster.room_on(1, room)

    async def scenario():
        agents = [Agent(name, AGENTS[name][0]) for name in ("python", "chromium")]
        for agent in agents:
            await agent.start()
            await agent.join(cluster.url(1), room)
        await wait_for_media(agents, "at first")
        await await_standby(cluster, 2)
        since = now()
        for number in (2, 3):
            cluster.node(number).kill()
        # The send credit of audio lasts 164 s.
        while now() < since + 180_000:
            await asyncio.wait_for(wait_for_media(agents, "without a quorum", MEDIA), 10)
        assert "negotiating new SSRCs" in cluster.node(1).log.read_text()
        await asyncio.gather(*(agent.end() for agent in agents))

    asyncio.run(scenario())
