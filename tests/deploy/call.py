"""One client talks, and another listens. Prints JSON when sound arrives, and again when the input ends.

usage: call.py URL TALKER_TOKEN LISTENER_TOKEN"""

import asyncio
import json
import os
import random
import struct
import sys
import time

from livekit import rtc

RELAY_CANDIDATE = 3
heard_at = []
events = []
tasks = []


def report(**fields):
    print(json.dumps(fields), flush=True)


async def listen(track):
    async for event in rtc.AudioStream(track):
        if max(event.frame.data) > 300:
            heard_at.append(time.monotonic())


async def talk(source):
    noise = struct.pack("<480h", *(random.randrange(-9000, 9000) for _ in range(480)))
    while True:
        await source.capture_frame(rtc.AudioFrame(noise, 48000, 1, 480))


async def wait_for_sound():
    count = len(heard_at)
    for _ in range(200):
        if len(heard_at) > count + 30:
            return
        await asyncio.sleep(0.1)
    raise RuntimeError("both joined, but no sound for 20 s")


async def media_path(room):
    """Describes the selected candidate pair, as in `udp to 203.0.113.11:7882`."""
    stats = await room.get_rtc_stats()
    for side in (stats.publisher_stats, stats.subscriber_stats):
        values = [getattr(entry, kind) for entry in side if (kind := entry.WhichOneof("stats")) not in (None, "track")]
        by_id = {value.rtc.id: value for value in values}
        for transport in (entry.transport.transport for entry in side if entry.HasField("transport")):
            if pair := by_id.get(transport.selected_candidate_pair_id):
                local = by_id[pair.candidate_pair.local_candidate_id].candidate
                remote = by_id[pair.candidate_pair.remote_candidate_id].candidate
                is_relayed = local.candidate_type == RELAY_CANDIDATE or local.HasField("relay_protocol")
                return f"{'turn' if is_relayed else local.protocol} to {remote.address}:{remote.port}"
    return ""


async def main(url, talker_token, listener_token):
    talker = rtc.Room()
    listener = rtc.Room()
    source = rtc.AudioSource(48000, 1)
    listener.on("track_subscribed", lambda track, *_: tasks.append(asyncio.ensure_future(listen(track))))
    for room in (talker, listener):
        for name in ("disconnected", "participant_disconnected"):
            room.on(name, lambda *_, name=name: events.append(name))
    try:
        await asyncio.wait_for(talker.connect(url, talker_token), 25)
        await asyncio.wait_for(listener.connect(url, listener_token), 25)
        tasks.append(asyncio.ensure_future(talk(source)))
        microphone = rtc.LocalAudioTrack.create_audio_track("mic", source)
        options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE, dtx=False)
        await asyncio.wait_for(talker.local_participant.publish_track(microphone, options), 20)
        await wait_for_sound()
        await asyncio.sleep(2)
        report(path=await asyncio.wait_for(media_path(talker), 10))
        await asyncio.wait_for(asyncio.to_thread(sys.stdin.readline), 280)
        await wait_for_sound()
        report(events=events, gap=round(max(later - earlier for earlier, later in zip(heard_at, heard_at[1:])), 1))
        await asyncio.wait([asyncio.ensure_future(room.disconnect()) for room in (talker, listener)], timeout=3)
    except Exception as error:
        report(error=str(error)[:200] or "no connection in time", events=events)
    # A normal exit would wait for the remaining threads.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
