#!/bin/sh
# Chromium 156.0.8078.159 can keep using the server's old ufrag after an ICE restart whose SDP answer is late.
#
# Until it has the SDP answer, Chromium sends checks with the server's old ufrag and its own new one.
# If the server answers those checks, Chromium still uses the old ufrag after it has applied the SDP answer.
# If the server ignores them, Chromium changes to the new ufrag.
# Here the ICE-lite server is a STUN responder without DTLS. Its SDP answer is one second late and repeats its candidate.
# The output lists the usernames of all checks with Chromium's new ufrag.
#
# Output seen:
#   answered, before the answer: oldserver:newclient
#   answered, 5 to 15 s after it: oldserver:newclient
#   ignored, before the answer: oldserver:newclient
#   ignored, 5 to 15 s after it: newserver:newclient
#
# Needs Debian 12 with Chromium's system libraries, Node 20.15 or later, and root for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
version=156.0.8078.159-1~deb12u1
apt-get download -qq "chromium=$version" "chromium-common=$version"
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --prefix . playwright-core@1.65.1

cat >main.mjs <<'END'
import { createHmac } from 'node:crypto';
import dgram from 'node:dgram';
import { setTimeout as sleep } from 'node:timers/promises';
import { crc32 } from 'node:zlib';
import { chromium } from 'playwright-core';

const password = (ufrag) => ufrag.repeat(3);
const answer = (ufrag, version, port) => ['v=0', `o=- 1 ${version} IN IP4 192.0.2.1`, 's=-', 't=0 0', 'a=ice-lite',
  'a=group:BUNDLE 0', `m=application ${port} UDP/DTLS/SCTP webrtc-datachannel`, 'c=IN IP4 192.0.2.1', 'a=mid:0',
  `a=ice-ufrag:${ufrag}`, `a=ice-pwd:${password(ufrag)}`, `a=fingerprint:sha-256 ${Array(32).fill('AB').join(':')}`,
  'a=setup:passive', 'a=sctp-port:5000', `a=candidate:1 1 udp 2130706431 192.0.2.1 ${port} typ host`, ''].join('\r\n');

// A Binding success with XOR-MAPPED-ADDRESS (192.0.2.1), MESSAGE-INTEGRITY and FINGERPRINT.
function success(request, port, key) {
  const bytes = Buffer.alloc(64);
  bytes.write(`01010024${request.toString('hex', 4, 20)}0020000800010000e112a64300080014`, 'hex');
  bytes.writeUInt16BE(port ^ 0x2112, 26);
  createHmac('sha1', key).update(bytes.subarray(0, 32)).digest().copy(bytes, 36);
  bytes.writeUInt16BE(44, 2);
  bytes.write('80280004', 56, 'hex');
  bytes.writeInt32BE(crc32(bytes.subarray(0, 56)) ^ 0x5354554e, 60);
  return bytes;
}

const browser = await chromium.launch({ executablePath: 'usr/lib/chromium/chromium' });
for (const [mixed, port] of [['answered', 5001], ['ignored', 5002]]) {
  const [page, socket, seen] = [await browser.newPage(), dgram.createSocket('udp4'), new Set()];
  let first;
  socket.bind(port, '192.0.2.1').on('message', (bytes, from) => {
    if (bytes.readUInt16BE(0) !== 1) return;
    // USERNAME is Chromium's first attribute.
    const [server, client] = bytes.toString('latin1', 24, 24 + bytes.readUInt16BE(22)).split(':');
    first ??= client;
    const name = `${server}:${client === first ? 'old' : 'new'}client`;
    if (client !== first) seen.add(name);
    if (mixed === 'ignored' && name === 'oldserver:newclient') return;
    socket.send(success(bytes, from.port, password(server)), from.port, from.address);
  });
  const offer = () => page.evaluate(async () => pc.setLocalDescription(await pc.createOffer({ iceRestart: true })));
  const apply = (sdp) => page.evaluate((sdp) => pc.setRemoteDescription({ type: 'answer', sdp }), sdp);
  const report = (when) => console.log(`${mixed}, ${when}: ${[...seen].sort().join(' ')}`);
  await page.evaluate(() => void (window.pc = new RTCPeerConnection()).createDataChannel('data'));
  await offer();
  await apply(answer('oldserver', 1, port));
  await page.waitForFunction(() => pc.iceConnectionState === 'connected');
  await sleep(3000);
  await offer();
  await sleep(1000);
  report('before the answer');
  await apply(answer('newserver', 2, port));
  await sleep(5000);
  seen.clear();
  await sleep(10000);
  report('5 to 15 s after it');
  await page.close();
  socket.close();
}
await browser.close();
END
unshare --net --pid --fork --mount-proc sh -ec '
  ip link set lo up
  ip link add near up type veth peer name far
  ip link set far up
  ip address add 192.0.2.1/24 dev near
  ip route add default via 192.0.2.2
  timeout 120 node main.mjs' | tee seen
cmp - seen <<'END'
answered, before the answer: oldserver:newclient
answered, 5 to 15 s after it: oldserver:newclient
ignored, before the answer: oldserver:newclient
ignored, 5 to 15 s after it: newserver:newclient
END
