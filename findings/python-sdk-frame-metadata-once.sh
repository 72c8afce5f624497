#!/bin/sh
# LiveKit's Python SDK 1.3.0 gives a frame's metadata to only one of the VideoStreams of a track.
#
# A publisher stamps every frame with a user timestamp. The subscriber opens two streams on that track, as a
# program with a preview and a recorder would. Both get the frames, but the second gets no timestamp.
# The server is LiveKit's 1.13.5.
#
# Output seen:
#   first stream: 20 of 20 frames have the timestamp
#   second stream: 0 of 20 frames have the timestamp
#
# Needs root, for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check livekit==1.3.0 livekit-api==1.2.2
GOBIN=$folder go install github.com/livekit/livekit-server/cmd/server@v1.13.5

cat >main.py <<'END'
import asyncio, os
from livekit import api, rtc

async def paint(source):
    while True:
        frame = rtc.VideoFrame(320, 180, rtc.VideoBufferType.RGBA, bytes(320 * 180 * 4))
        source.capture_frame(frame, metadata=rtc.FrameMetadata(user_timestamp=1234))
        await asyncio.sleep(0.05)

async def main():
    sender, reader, tracks = rtc.Room(), rtc.Room(), asyncio.Queue()
    reader.on("track_subscribed", lambda track, *_: tracks.put_nowait(track))
    for room, name in (sender, "sender"), (reader, "reader"):
        token = api.AccessToken("devkey", "secret").with_identity(name)
        await room.connect("ws://127.0.0.1:7880", token.with_grants(api.VideoGrants(room_join=True, room="r")).to_jwt())
    source, features = rtc.VideoSource(320, 180), [rtc.FrameMetadataFeature.FMF_USER_TIMESTAMP]
    options = rtc.TrackPublishOptions(simulcast=False, frame_metadata_features=features)
    await sender.local_participant.publish_track(rtc.LocalVideoTrack.create_video_track("v", source), options)
    painting, track = asyncio.create_task(paint(source)), await tracks.get()
    for name, stream in [(name, rtc.VideoStream(track)) for name in ("first", "second")]:
        events = [await anext(stream) for _ in range(30)][10:]
        stamped = sum(bool(one.metadata and one.metadata.user_timestamp) for one in events)
        print(f"{name} stream: {stamped} of 20 frames have the timestamp", flush=True)
    os._exit(0)

asyncio.run(main())
END
unshare --net --pid --fork sh -ec '
  ip link set lo up
  ip link add near up type veth peer name far
  ip link set far up
  ip address add 192.0.2.1/24 dev near
  ./server --dev --node-ip 192.0.2.1 >server.log 2>&1 &
  sleep 3
  env -i timeout 60 venv/bin/python main.py 2>log' | tee seen
printf '%s stream: %s of 20 frames have the timestamp\n' first 20 second 0 | cmp - seen
