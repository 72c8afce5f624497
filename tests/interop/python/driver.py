"""Drives SDK clients that run in their own processes: agent.py and its JavaScript counterparts."""

import asyncio
import json
import os
import pathlib
import time

from media import token, until

PYTHON = pathlib.Path(__file__).resolve().parent
JS = PYTHON.parent / "js"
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


def assert_undisturbed(people, since):
    """Asserts no disconnect or republish after `since`, and that all messages arrived once and in order."""
    for person in people:
        disturbed = [e for e in person.events if e["at"] >= since and e["name"] in DISTURBANCES]
        assert not disturbed, (person.identity, disturbed)
        for sender, numbers in person.numbers.items():
            expected = list(range(numbers[0], numbers[0] + len(numbers)))
            assert numbers == expected, f"messages of {sender} at {person.identity}"
