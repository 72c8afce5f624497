"""Sends or receives timestamped frames on a data track or the lossy channel. driver.py starts it.

usage: frames.py URL ROOM IDENTITY
stdin   {"do": "track" or "lossy", "size": BYTES, "rate": PER_SECOND, "count": FRAMES} | {"do": "quit"}
stdout  an event `frame` with the size and the send time of each received frame, and `sent` after each command
"""

import asyncio
import json
import struct
import sys
import time

from livekit import rtc
from media import token


def event(name, **more):
    print(json.dumps({"kind": "event", "name": name, "at": time.monotonic() * 1000, **more}), flush=True)


def received(payload):
    event("frame", size=len(payload), sent=struct.unpack_from("d", payload)[0])


async def read(track):
    async for frame in track.subscribe():
        received(frame.payload)


async def main(url, name, identity):
    room, tasks = rtc.Room(), []
    room.on("data_track_published", lambda track: tasks.append(asyncio.create_task(read(track))))
    room.on("data_received", lambda packet: received(packet.data))
    await room.connect(url, token(name, identity))
    track = await room.local_participant.publish_data_track(name=identity)
    event("ready")
    while (command := json.loads(await asyncio.to_thread(input)))["do"] != "quit":
        begun = time.monotonic()
        for number in range(1, command["count"] + 1):
            payload = struct.pack("d", time.monotonic() * 1000).ljust(command["size"])
            if command["do"] == "track":
                track.try_push(rtc.DataTrackFrame(payload=payload))
            else:
                await room.local_participant.publish_data(payload, reliable=False)
            await asyncio.sleep(max(0.002, begun + number / command["rate"] - time.monotonic()))
        event("sent")
    await room.disconnect()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
