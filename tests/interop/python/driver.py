"""Drives SDK clients that run in their own processes: agent.py and its JavaScript counterparts."""

import asyncio
import itertools
import json
import os
import pathlib
import time

from media import token, until

PYTHON = pathlib.Path(__file__).resolve().parent
JS = PYTHON.parent / "js"
KINDS = ("audio", "video", "data")
# SDK events that indicate a departed participant or a full reconnect.
DISTURBANCES = {
    "participant_disconnected",
    "track_unpublished",
    "local_track_republished",
    "disconnected",
    "quality_lost",
}


class Agent:
    """An SDK client in a child process. agent.py documents its JSON protocol."""

    def __init__(self, identity, program, **environment):
        self.identity = identity
        self.program = program
        self.environment = environment
        self.process = None
        self.reader = None
        self.events = []
        self.first = {}
        self.last = {}
        self.longest_gaps = {}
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
            # Skip the SDK's own log output.
            if not line.startswith(b'{"kind"'):
                continue
            self.handle(json.loads(line))

    def handle(self, report):
        if report["kind"] == "event":
            self.events.append(report)
        elif report["kind"] == "stamps":
            self.record((report["media"], report["sender"]), report["at"])
        elif report["kind"] == "data":
            self.last["data", report["sender"]] = report["at"][-1]
            self.numbers.setdefault(report["sender"], []).extend(report["n"])

    def record(self, stream, times):
        self.first.setdefault(stream, times[0])
        gaps = (later - earlier for earlier, later in itertools.pairwise([self.last.get(stream, times[0]), *times]))
        self.longest_gaps[stream] = max(self.longest_gaps.get(stream, 0), *gaps)
        self.last[stream] = times[-1]

    def named(self, name, since=0):
        return [event for event in self.events if event["name"] == name and event["at"] >= since]

    async def send(self, what, **more):
        sent_at = time.monotonic() * 1000
        self.process.stdin.write(json.dumps({"do": what, **more}).encode() + b"\n")
        await self.process.stdin.drain()
        return sent_at

    async def event(self, name, since):
        def found():
            failed = [event for event in self.events if event["name"].endswith("_failed")]
            assert not failed, (self.identity, failed)
            event = next((e for e in self.events if e["name"] == name and e["at"] >= since), None)
            assert event or not self.reader.done(), f"the process of {self.identity} ended before the event {name}"
            return event

        return await until(found, 60, f"{name} of {self.identity}")

    async def finish_any_resume(self, since):
        """Waits for the end of a resume, if one begins within two seconds. A forwarded client may need none."""
        await asyncio.sleep(2)
        if self.named("reconnecting", since) or self.named("signal_reconnecting", since):
            await self.event("reconnected", since)

    async def join(self, url, room):
        sent_at = await self.send("join", url=url, token=token(room, self.identity), hears=None, pause=50)
        return await self.event("joined", sent_at)

    async def end(self):
        await self.send("quit")
        await asyncio.wait_for(self.process.wait(), 30)
        await self.reader

    def has_all(self, other, since, kinds=KINDS):
        return all(self.last.get((kind, other), 0) > since for kind in kinds)


async def wait_for_media(participants, what, kinds=KINDS):
    """Waits until each client receives new media of all `kinds` from every other client."""
    since = time.monotonic() * 1000 + 500
    for participant in participants:
        for other in (other.identity for other in participants if other is not participant):
            try:
                await until(lambda participant=participant, other=other: participant.has_all(other, since, kinds), 40, what)
            except AssertionError as timeout:
                missing = [kind for kind in kinds if not participant.has_all(other, since, [kind])]
                timeout.add_note(f"{participant.identity} receives no {' or '.join(missing)} from {other}")
                for one in participants:
                    timeout.add_note(f"events of {one.identity}: {' '.join(event['name'] for event in one.events)}")
                raise


def assert_undisturbed(participants, since):
    """Asserts no disconnect or republish after `since`, and that all messages arrived once and in order."""
    for participant in participants:
        disturbed = [e for e in participant.events if e["at"] >= since and e["name"] in DISTURBANCES]
        assert not disturbed, (participant.identity, disturbed)
        for sender, numbers in participant.numbers.items():
            jumps = [pair for pair in itertools.pairwise(numbers) if pair[1] != pair[0] + 1]
            assert not jumps, f"messages of {sender} at {participant.identity} jump: {jumps}"
