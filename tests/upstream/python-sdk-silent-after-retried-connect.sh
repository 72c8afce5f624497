#!/bin/sh
# In LiveKit's Python SDK 1.3.0, a process can hear nothing after the SDK has retried its first `connect`.
#
# The SDK retries by itself when the WebSocket fails, and `connect` then succeeds. The track is subscribed, and
# its packets arrive, but `AudioStream` yields no sound. A proxy here closes the listener's first two connections,
# because the SDK tries two paths in each attempt. The server is LiveKit's 1.13.5.
#
# Output seen:
#   closed connections 0: subscribed True, packets arrive True, audible True
#   closed connections 2: subscribed True, packets arrive True, audible False
#
# Needs root, for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check livekit==1.3.0 livekit-api==1.2.2
CGO_ENABLED=0 GOBIN=$folder go install -trimpath -gcflags='all=-l -dwarf=false' github.com/livekit/livekit-server/cmd/server@v1.13.5

cat >main.py <<'END'
import asyncio, os, sys
from livekit import api, rtc

def token(identity):
    grants = api.VideoGrants(room_join=True, room="r")
    return api.AccessToken("devkey", "secret").with_identity(identity).with_grants(grants).to_jwt()

async def talk():
    room, source = rtc.Room(), rtc.AudioSource(48000, 1)
    await room.connect("ws://127.0.0.1:7880", token("talker"))
    await room.local_participant.publish_track(rtc.LocalAudioTrack.create_audio_track("noise", source))
    while True:
        await source.capture_frame(rtc.AudioFrame(os.urandom(960), 48000, 1, 480))

async def listen(closed):
    seen, peaks, tasks, room = [], [0], [], rtc.Room()

    async def copy(reader, writer):
        while data := await reader.read(65536):
            writer.write(data)

    async def proxy(reader, writer):
        seen.append(writer)
        if len(seen) <= closed:
            await asyncio.sleep(0.3)
            return writer.close()
        answers, requests = await asyncio.open_connection("127.0.0.1", 7880)
        await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async def hear(track):
        async for event in rtc.AudioStream(track):
            peaks.append(max(event.frame.data))

    server = await asyncio.start_server(proxy, "127.0.0.1", 0)
    room.on("track_subscribed", lambda track, *_: tasks.append(asyncio.create_task(hear(track))))
    await room.connect(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}", token(f"listener-{closed}"))
    await asyncio.sleep(8)
    stats = await room.get_rtc_stats()
    packets = sum(one.inbound_rtp.received.packets_received for one in [*stats.publisher_stats, *stats.subscriber_stats])
    print(f"closed connections {closed}: subscribed {bool(tasks)}, packets arrive {packets > 100}, audible {max(peaks) > 300}", flush=True)
    os._exit(0)

asyncio.run(talk() if sys.argv[1] == "talk" else listen(int(sys.argv[1])))
END
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --net --pid --fork sh -ec '
  ip link set lo up
  ip link add near up type veth peer name far
  ip link set far up
  ip address add 192.0.2.1/24 dev near
  ./server --dev --node-ip 192.0.2.1 --config-body "rtc: {stun_servers: [\"127.0.0.1:3478\"]}" >server.log 2>&1 &
  sleep 10
  env -i venv/bin/python main.py talk 2>talker.log &
  for closed in 0 2; do env -i timeout 60 venv/bin/python main.py $closed 2>log; done' | tee seen
grep -q '0: subscribed True, packets arrive True, audible True' seen
grep -q '2: subscribed True, packets arrive True, audible False' seen
