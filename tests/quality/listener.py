"""A listener on the Python SDK, with the functions of page.html. listeners.mjs describes the input and the output."""

import asyncio
import json
import os
import sys
import time

from livekit import rtc

CALL_SECONDS_MAX = 30


class Listener:
    def __init__(self):
        self.room = rtc.Room()
        self.players = {}
        self.events = []

    async def join(self, access, encryption):
        self.room.on("track_subscribed", self.subscribed)
        for name in ("reconnecting", "disconnected", "track_subscription_failed"):
            self.room.on(name, lambda *_, name=name: self.events.append([1000 * time.time(), name]))
        keys = encryption and rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=encryption["key"].encode()))
        await self.room.connect(access["url"], access["token"], rtc.RoomOptions(encryption=keys))

    def subscribed(self, track, *_):
        self.players[track] = asyncio.create_task(play(track))

    async def stats(self):
        entries = [entry for track in list(self.players) for entry in await track.get_stats()]
        return [stream_stats(entry.inbound_rtp) for entry in entries if entry.HasField("inbound_rtp")]

    async def observations(self):
        return {"frames": [], "events": self.events}

    async def leave(self):
        await self.room.disconnect()


async def play(track):
    async for _ in rtc.AudioStream(track):
        pass


def stream_stats(rtp):
    """Returns the fields under the names that browsers use."""
    parts = (rtp.stream, rtp.received, rtp.inbound)
    return {field.camelcase_name: value for part in parts for field, value in part.ListFields()}


async def main():
    listener = Listener()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, arguments = json.loads(line)
        result = await asyncio.wait_for(getattr(listener, name)(*arguments), CALL_SECONDS_MAX)
        print(json.dumps(result), flush=True)
    # Do not wait for the SDK's threads.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main())
