"""Connection quality as the Python SDK reports it, about a participant itself and about one on another node."""

import asyncio
import signal
import sys
import time

import pytest
from balancer import Balancer
from driver import PYTHON, Agent
from livekit import rtc
from media import Client, together, token, until

pytestmark = pytest.mark.no_colocation

EXCELLENT, LOST = rtc.ConnectionQuality.QUALITY_EXCELLENT, rtc.ConnectionQuality.QUALITY_LOST


def record_qualities(client):
    """Returns a dictionary that collects the reported levels by identity."""
    levels = {}
    client.room.on("connection_quality_changed", lambda who, level: levels.setdefault(who.identity, []).append(level))
    return levels


async def reaches(levels, identity, level, seconds):
    begun, what = time.monotonic(), f"{identity} is {level.name}"
    await until(lambda: levels.get(identity, [])[-1:] == [level], seconds, what)
    print(f"{what} after {time.monotonic() - begun:.1f} s")


def test_participant_learns_its_own_quality_and_that_of_a_publisher_on_another_node(cluster, room):
    async def scenario():
        publisher, listener = Client(cluster.url(1), room, "publisher"), Client(cluster.url(2), room, "listener")
        at_publisher, at_listener = record_qualities(publisher), record_qualities(listener)
        async with together(publisher, listener):
            await publisher.publish_tone(440)
            await until(lambda: listener.hears("publisher", 440), 30, "the tone arrives")
            await asyncio.gather(
                reaches(at_publisher, "publisher", EXCELLENT, 10),
                reaches(at_listener, "listener", EXCELLENT, 10),
                reaches(at_listener, "publisher", EXCELLENT, 10),
            )
            assert "listener" not in at_publisher, "the publisher does not subscribe to the listener"

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the time to report a loss")
def test_stopped_publisher_is_lost_on_another_node_until_it_continues(cluster, room):
    async def scenario():
        publisher = Agent("publisher", [sys.executable, PYTHON / "agent.py"])
        listener = Client(cluster.url(2), room, "listener")
        levels = record_qualities(listener)
        await publisher.start()
        try:
            async with together(listener):
                await publisher.join(cluster.url(1), room)
                await until(lambda: listener.sees_motion("publisher"), 30, "video arrives")
                await reaches(levels, "publisher", EXCELLENT, 10)
                publisher.process.send_signal(signal.SIGSTOP)
                await reaches(levels, "publisher", LOST, 15)
                publisher.process.send_signal(signal.SIGCONT)
                await reaches(levels, "publisher", EXCELLENT, 60)
                assert LOST not in levels["listener"] and not listener.named("participant_disconnected")
        finally:
            publisher.process.send_signal(signal.SIGCONT)
            await publisher.end()

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the time to report a loss")
def test_voice_that_stops_after_a_takeover_is_lost(own_cluster, room):
    async def scenario():
        publisher = Agent("publisher", [sys.executable, PYTHON / "agent.py"])
        listener = Client(own_cluster.url(2), room, "listener")
        levels, balancer = record_qualities(listener), Balancer([own_cluster.node(1).port])
        await asyncio.gather(publisher.start(), balancer.start())
        try:
            async with together(listener):
                since = await publisher.send("join", url=balancer.url, token=token(room, "publisher"), hears=None, pause=200, camera=False)
                await reaches(levels, "publisher", EXCELLENT, 30)
                await publisher.event("joined", since)
                balancer.add(own_cluster.node(3).port)
                own_cluster.node(1).kill()
                await publisher.event("reconnected", since)
                assert LOST not in levels["publisher"] and not listener.named("participant_disconnected")
                publisher.process.send_signal(signal.SIGSTOP)
                await reaches(levels, "publisher", LOST, 12)
        finally:
            publisher.process.send_signal(signal.SIGCONT)
            await publisher.end()

    asyncio.run(scenario())
