"""The newest LiveKit SDKs, and the oldest that Flotilla promises to serve, in calls over three nodes."""

import asyncio
import json
import os
import pathlib
import sys
import time

from balancer import Balancer
from media import token, until

PYTHON = pathlib.Path(__file__).resolve().parent
JS = PYTHON.parent / "js"
OLDEST = pathlib.Path(sys.prefix) / "oldest"
# What an SDK tells its application when others left, or when it had to join anew.
DISTURBANCES = {
    "participant_disconnected",
    "track_unpublished",
    "local_track_republished",
    "disconnected",
    "quality_lost",
}


class Agent:
    """A client in a process of its own. agent.py says what it is told, and what it says."""

    def __init__(self, identity, program, **environment):
        self.identity = identity
        self.program = program
        self.environment = environment
        self.process = None
        self.reader = None
        self.events = []
        self.last = {}
        self.numbers = {}

    async def start(self):
        self.process = await asyncio.create_subprocess_exec(
            *map(str, self.program),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=dict(os.environ, **self.environment),
            limit=1 << 24,
        )
        self.reader = asyncio.create_task(self.read())
        await self.event("ready", 0)

    async def read(self):
        async for line in self.process.stdout:
            # SDKs print lines of their own, too.
            if not line.startswith(b'{"kind"'):
                continue
            said = json.loads(line)
            if said["kind"] == "event":
                self.events.append(said)
            elif said["kind"] == "stamps":
                self.last[said["media"], said["sender"]] = said["at"][-1]
            elif said["kind"] == "data":
                self.last["data", said["sender"]] = said["at"][-1]
                self.numbers.setdefault(said["sender"], []).extend(said["n"])

    async def order(self, what, **more):
        asked = time.monotonic() * 1000
        self.process.stdin.write(json.dumps({"do": what, **more}).encode() + b"\n")
        await self.process.stdin.drain()
        return asked

    async def event(self, name, since):
        def found():
            failed = [event for event in self.events if event["name"].endswith("_failed")]
            assert not failed, (self.identity, failed)
            return next((e for e in self.events if e["name"] == name and e["at"] >= since), None)

        return await until(found, 60, f"{name} of {self.identity}")

    async def join(self, url, room):
        asked = await self.order("join", url=url, token=token(room, self.identity), hears=None, pause=50)
        return await self.event("joined", asked)

    async def end(self):
        await self.order("quit")
        await asyncio.wait_for(self.process.wait(), 30)
        await self.reader

    def has_all(self, other, since):
        return all(self.last.get((what, other), 0) > since for what in ("audio", "video", "data"))


async def flows(people, what):
    """Everybody gets sound, pictures and messages of everybody else."""
    since = time.monotonic() * 1000 + 500
    for person in people:
        for other in (other.identity for other in people if other is not person):
            await until(
                lambda person=person, other=other: person.has_all(other, since),
                40,
                f"{what}: {person.identity} has all of {other}",
            )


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
        for person in people:
            disturbed = [e for e in person.events if e["at"] >= died and e["name"] in DISTURBANCES]
            assert not disturbed, (person.identity, disturbed)
            for sender, numbers in person.numbers.items():
                expected = list(range(numbers[0], numbers[0] + len(numbers)))
                assert numbers == expected, f"messages of {sender} at {person.identity}"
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
