"""Calls between the newest LiveKit SDKs, and between the oldest that Flotilla supports."""

import asyncio
import pathlib
import sys
import time

from balancer import Balancer
from driver import JS, PYTHON, Agent, assert_undisturbed, flows

OLDEST = pathlib.Path(sys.prefix) / "oldest"


def test_the_newest_sdks_keep_their_sessions_when_their_node_dies(own_cluster, room):
    async def scenario():
        balancer = Balancer([own_cluster.node(1).port])
        await balancer.start()
        browser = Agent("browser", ["node", JS / "agent_chromium.mjs"])
        people = [
            browser,
            Agent("python", [sys.executable, PYTHON / "agent.py"]),
            Agent("node", ["node", JS / "agent_node.mjs"]),
        ]
        joined = {}
        for person in people:
            await person.start()
            joined[person.identity] = await person.join(balancer.url, room)
        assert joined["browser"]["channels"] == {"_reliable": 100, "_lossy": 101, "_data_track": 102}
        await flows(people, "a call")

        asked = await browser.order("republish")
        mids = (await browser.event("republished", asked))["text"].split()
        assert mids != sorted(mids, key=int), f"no section was used again: {mids}"
        await flows(people, "a section was used again")

        for number in (2, 3):
            balancer.add(own_cluster.node(number).port)
        died = time.monotonic() * 1000
        await asyncio.to_thread(own_cluster.node(1).kill)
        for person in people:
            returned = await person.event("reconnected", died)
            assert returned["sid"] == joined[person.identity]["sid"], person.identity
        await flows(people, "a node died")
        assert_undisturbed(people, died)
        for person in people:
            await person.end()

    asyncio.run(scenario())


def test_the_oldest_sdks_take_part(cluster, room):
    async def scenario():
        people = [
            Agent("newest", [sys.executable, PYTHON / "agent.py"]),
            Agent("python", [sys.executable, PYTHON / "agent.py"], PYTHONPATH=str(OLDEST)),
            Agent(
                "browser",
                ["node", JS / "agent_chromium.mjs"],
                FLOTILLA_LIVEKIT_CLIENT="livekit-client-oldest",
            ),
        ]
        for number, person in enumerate(people, 1):
            await person.start()
            await person.join(cluster.url(number), room)
        versions = {person.identity: person.events[0]["text"] for person in people}
        assert (versions["python"], versions["browser"]) == ("1.0.1", "2.0.0")
        await flows(people, "a call with old SDKs")
        for person in people:
            await person.end()

    asyncio.run(scenario())
