"""Tests calls with the newest LiveKit SDK versions, and with the oldest supported versions."""

import asyncio
import pathlib
import sys
import time

import pytest
from balancer import Balancer
from driver import JS, PYTHON, Agent, assert_undisturbed, wait_for_media

pytestmark = pytest.mark.alone("uses a browser")

OLDEST = pathlib.Path(sys.prefix) / "oldest"


def test_the_newest_sdks_keep_their_sessions_when_their_node_dies(own_cluster, room):
    room = own_cluster.room_on(1, room)

    async def scenario():
        balancer = Balancer([own_cluster.node(1).port])
        await balancer.start()
        browser = Agent("browser", ["node", JS / "agent_chromium.mjs"])
        participants = [
            browser,
            Agent("python", [sys.executable, PYTHON / "agent.py"]),
            Agent("node", ["node", JS / "agent_node.mjs"]),
        ]
        joined = {}
        for participant in participants:
            await participant.start()
            joined[participant.identity] = await participant.join(balancer.url, room)
        assert joined["browser"]["channels"] == {"_reliable": 100, "_lossy": 101, "_data_track": 102}
        await wait_for_media(participants, "a call")

        asked = await browser.send("republish")
        mids = (await browser.event("republished", asked))["text"].split()
        assert max(map(int, mids)) >= len(mids), f"no section was reused: {mids}"
        await wait_for_media(participants, "a section was reused")
        assert set(own_cluster.homes(room).values()) == {1}

        for number in (2, 3):
            balancer.add(own_cluster.node(number).port)
        died = time.monotonic() * 1000
        await asyncio.to_thread(own_cluster.node(1).kill)
        for participant in participants:
            returned = await participant.event("reconnected", died)
            assert returned["sid"] == joined[participant.identity]["sid"], participant.identity
        await wait_for_media(participants, "a node died")
        assert_undisturbed(participants, died)
        for participant in participants:
            await participant.end()

    asyncio.run(scenario())


def test_oldest_sdks_exchange_media_and_data(cluster, room):
    async def scenario():
        participants = [
            Agent("newest", [sys.executable, PYTHON / "agent.py"]),
            Agent("python", [sys.executable, PYTHON / "agent.py"], PYTHONPATH=str(OLDEST)),
            Agent(
                "browser",
                ["node", JS / "agent_chromium.mjs"],
                FLOTILLA_LIVEKIT_CLIENT="livekit-client-oldest",
            ),
        ]
        for number, participant in enumerate(participants, 1):
            await participant.start()
            await participant.join(cluster.url(number), room)
        versions = {participant.identity: participant.events[0]["text"] for participant in participants}
        assert (versions["python"], versions["browser"]) == ("1.0.1", "2.0.0")
        await wait_for_media(participants, "a call with old SDKs")
        for participant in participants:
            await participant.end()

    asyncio.run(scenario())
