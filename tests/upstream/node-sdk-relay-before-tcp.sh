#!/bin/sh
# @livekit/rtc-node 1.1.0 can stay on a TURN relay although ICE over TCP is open and has the higher priority.
#
# Its libwebrtc asks for relays before it makes TCP candidates, and stops gathering once any path connects.
# A nearby relay can connect in between. The client then has no TCP candidate, so it never tries that path.
# The server is LiveKit's 1.13.5, with direct UDP blocked. This is a race, so the script joins up to 200 times.
#
# Output seen:
#   TURN open: a client has a relay and no TCP candidate
#   TURN blocked: a client has a TCP candidate and no relay
#
# Needs nft, and root for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . @livekit/rtc-node@1.1.0 livekit-server-sdk@2.20.1
GOBIN=$folder go install github.com/livekit/livekit-server/cmd/server@v1.13.5

cat >server.yaml <<'END'
rtc: { udp_port: 7882, tcp_port: 7881, node_ip: 198.18.0.1 }
turn: { enabled: true, udp_port: 3478, relay_range_start: 20000, relay_range_end: 21000 }
END
cat >main.mjs <<'END'
import { execSync } from 'node:child_process';
import { setTimeout } from 'node:timers/promises';
import { Room } from '@livekit/rtc-node';
import { AccessToken } from 'livekit-server-sdk';

const RELAY = 3;
async function candidates(identity) {
  const [pass, room] = [new AccessToken('devkey', 'secret', { identity }), new Room()];
  pass.addGrant({ roomJoin: true, room: identity });
  await room.connect('ws://127.0.0.1:7880', await pass.toJwt());
  await setTimeout(2000);
  const { publisherStats } = await room.getRtcStats();
  await room.disconnect();
  const own = publisherStats.filter(({ stats }) => stats.case === 'localCandidate').map(({ stats }) => stats.value.candidate);
  return { relay: own.some((one) => one.candidateType === RELAY), tcp: own.some((one) => one.protocol === 'tcp') };
}

for (let join = 0; join < 200; join++) {
  const { relay, tcp } = await candidates(`open${join}`);
  if (relay && !tcp) {
    console.log('TURN open: a client has a relay and no TCP candidate');
    break;
  }
}
execSync('nft add rule inet wall in udp dport 3478 drop');
const { relay, tcp } = await candidates('blocked');
if (tcp && !relay) console.log('TURN blocked: a client has a TCP candidate and no relay');
process.exit(0);
END
cat >wall.nft <<'END'
table inet wall {
  chain in {
    type filter hook input priority 0
    udp dport 7882 udp sport != 20000-21000 drop
    udp sport 7882 udp dport != 20000-21000 drop
  }
}
END
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --net --pid --fork --mount-proc sh -ec '
  nft -f wall.nft
  ip link add eth0 type veth peer name other
  for link in lo eth0 other; do ip link set $link up; done
  ip address add 198.18.0.1/24 dev eth0
  ./server --dev --bind 0.0.0.0 --config server.yaml >server.log 2>&1 &
  sleep 3
  timeout 600 node main.mjs' | grep '^TURN' | tee seen
test "$(wc -l <seen)" = 2
