#!/bin/sh
# livekit-client 2.25.0 loses a reliable message that is published during an attempt to resume, if that attempt fails.
#
# The SDK queues the message until it has resumed. Between two attempts it sends newer messages at once, so they
# overtake the queued one. publishData reports no error. The server is LiveKit's 1.13.5.
# Here only the sender's signal connection breaks, and it is refused for one second.
#
# Output seen:
#   received: before, between attempts, after
#
# Needs Chromium, and root for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . livekit-client@2.25.0 livekit-server-sdk@2.20.1 playwright-core@1.65.1
GOBIN=$folder go install github.com/livekit/livekit-server/cmd/server@v1.13.5

cat >main.mjs <<'END'
import net from 'node:net';
import { AccessToken } from 'livekit-server-sdk';
import { chromium } from 'playwright-core';

const sockets = [];
let refusesUntil = 0;
net.createServer((near) => {
  if (Date.now() < refusesUntil) return near.destroy();
  const far = net.connect(7880, '127.0.0.1');
  for (const socket of [near, far]) sockets.push(socket.on('error', () => {}));
  near.pipe(far).pipe(near);
}).listen(7870);

const tokens = await Promise.all(['sender', 'reader'].map((identity) => {
  const token = new AccessToken('devkey', 'secret', { identity });
  token.addGrant({ roomJoin: true, room: 'r' });
  return token.toJwt();
}));
const page = await (await chromium.launch({ executablePath: process.argv[2] })).newPage();
await page.exposeFunction('interrupt', () => {
  refusesUntil = Date.now() + 1000;
  sockets.forEach((socket) => socket.destroy());
});
await page.goto('http://127.0.0.1:7880');
await page.addScriptTag({ path: 'node_modules/livekit-client/dist/livekit-client.umd.js' });
const received = await page.evaluate(async (tokens) => {
  const [sender, reader, received] = [new LivekitClient.Room(), new LivekitClient.Room(), []];
  const next = (room, event) => new Promise((done) => room.once(event, done));
  const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
  const send = (text) => sender.localParticipant.publishData(new TextEncoder().encode(text), { reliable: true });
  reader.on('dataReceived', (bytes) => received.push(new TextDecoder().decode(bytes)));
  await reader.connect('ws://127.0.0.1:7880', tokens[1]);
  await sender.connect('ws://127.0.0.1:7870', tokens[0]);
  await Promise.all([next(reader, 'dataReceived'), send('before')]);
  const resumed = next(sender, 'reconnected');
  await Promise.all([next(sender, 'signalReconnecting').then(() => send('during an attempt')), interrupt()]);
  await sleep(800);
  await send('between attempts');
  await resumed;
  await send('after');
  await sleep(3000);
  return received;
}, tokens);
console.log(`received: ${received.join(', ')}`);
process.exit(0);
END
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --net --pid --fork --mount-proc sh -ec '
  ip link set lo up
  ip link add near up type veth peer name far
  ip link set far up
  ip address add 192.0.2.1/24 dev near
  ip route add default via 192.0.2.2
  ./server --dev --node-ip 192.0.2.1 >server.log 2>&1 &
  sleep 3
  timeout 60 node main.mjs "$(command -v chromium)"' | tee seen
echo 'received: before, between attempts, after' | cmp - seen
