#!/bin/sh
# In LiveKit's Python SDK 1.3.0, `await LocalDataTrack.unpublish()` returns before the SDK sends the request.
#
# The next `publish_data_track` can reach the server first. A program that replaces a data track under
# the same name is then refused. That is rare, so this script tries up to 20,000 times.
# The server is LiveKit's 1.13.5.
#
# Output seen:
#   a publish after an awaited unpublish failed: Track name already taken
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
import asyncio, os
from livekit import api, rtc

async def main():
    room, token = rtc.Room(), api.AccessToken("devkey", "secret").with_identity("sender")
    await room.connect("ws://127.0.0.1:7880", token.with_grants(api.VideoGrants(room_join=True, room="r")).to_jwt())
    try:
        for _ in range(20_000):
            track = await room.local_participant.publish_data_track(name="position")
            await track.unpublish()
    except Exception as error:
        print(f"a publish after an awaited unpublish failed: {error}", flush=True)
    os._exit(0)

asyncio.run(main())
END
unshare --net --pid --fork sh -ec '
  ip link set lo up
  ip link add near up type veth peer name far
  ip link set far up
  ip address add 192.0.2.1/24 dev near
  ./server --dev --node-ip 192.0.2.1 --config-body "rtc: {stun_servers: [\"127.0.0.1:3478\"]}" >server.log 2>&1 &
  sleep 10
  env -i timeout 120 venv/bin/python main.py 2>log' | tee seen
grep -q 'Track name already taken' seen
