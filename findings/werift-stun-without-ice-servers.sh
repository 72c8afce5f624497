#!/bin/sh
# werift 0.24.4 selects a public STUN server although `iceServers` is an empty list.
#
# In browsers, an empty list means host candidates only. werift's ICE connection substitutes its own
# default, which `getConfiguration` does not show. This script gathers no candidates and sends nothing.
#
# Output seen:
#   configured: []
#   selected: stun.l.google.com:19302
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

npm install --silent --prefix . werift@0.24.4
cat > main.mjs <<'END'
import { RTCPeerConnection } from 'werift';

const peer = new RTCPeerConnection({ iceServers: [] });
peer.addTransceiver('audio');
console.log(`configured: ${JSON.stringify(peer.getConfiguration().iceServers)}`);
console.log(`selected: ${peer.iceTransports[0].connection.stunServer?.join(':')}`);
await peer.close();
END
node main.mjs | tee seen.txt
printf 'configured: []\nselected: stun.l.google.com:19302\n' | cmp - seen.txt
