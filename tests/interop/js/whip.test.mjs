// WHIP and WHEP in Chromium. The player is the page in docs/streaming.md, on another origin than the nodes.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';

import { ParticipantInfo_State, RoomServiceClient } from 'livekit-server-sdk';

import { newRoom, nodes, openChromium, token } from './call.mjs';
import { until } from './chromium.mjs';
import { eventually, publishPicture } from './picture.mjs';

const guide = await readFile(new URL('../../../docs/streaming.md', import.meta.url), 'utf8');
const [, PLAYER] = guide.match(/```html\n(.*?)```/s);
const service = new RoomServiceClient(nodes[2].url, 'devkey', 'secret');

/** Opens the player. `window.peers` lists its peer connections. */
async function play(context, node, room) {
  const page = await openChromium('player');
  context.after(() => page.close());
  await page.evaluate(() => {
    window.peers = [];
    window.RTCPeerConnection = class extends RTCPeerConnection {
      constructor(...options) {
        super(...options);
        window.peers.push(this);
      }
    };
  });
  await page.setContent(PLAYER.replace('https://flotilla.example.com', node.url).replace('TOKEN', await token(room, 'player')));
  await page.evaluate(() => (document.querySelector('video').muted = false));
  return page;
}

/** Returns the player's `inbound-rtp` statistics of one kind, with the `mimeType` and the height that it shows. */
const inbound = (page, kind) =>
  page.evaluate(async (kind) => {
    const report = await window.peers.at(-1)?.getStats();
    const entry = [...(report?.values() ?? [])].find((one) => one.type === 'inbound-rtp' && one.kind === kind);
    const shown = document.querySelector('video').videoHeight;
    return { ...entry, mimeType: report?.get(entry?.codecId)?.mimeType, shown };
  }, kind);

/** Waits until the player has decoded `frames` more frames, and shows this height. */
async function shows(page, height, frames = 10) {
  const read = () => inbound(page, 'video');
  const first = await eventually(`the player shows ${height} lines`, read, (now) => now.shown === height && now.framesDecoded);
  return eventually('the video continues', read, (now) => now.shown === height && now.framesDecoded >= first.framesDecoded + frames);
}

/** Starts FFmpeg through the first node, with a key frame every 40 s. */
async function startEncoder(context, room, ...more) {
  const [program, script] = JSON.parse(process.env.FLOTILLA_ENCODER);
  const options = [`${nodes[0].url}/whip/v1`, await token(room, 'ffmpeg'), '--gop=1000', '--kbps=1500', ...more];
  const encoder = spawn(program, [script, ...options], { stdio: ['pipe', 'pipe', 'inherit'] });
  context.after(() => encoder.kill('SIGKILL'));
  await once(encoder.stdout, 'data');
  return encoder;
}

test('a late player starts from the cached key frame, and closes with its room', { timeout: 90_000 }, async (context) => {
  const { room } = newRoom(context);
  await startEncoder(context, room);
  await setTimeout(4000);
  const page = await play(context, nodes[1], room);
  const start = Date.now();
  assert.equal((await shows(page, 180, 0)).mimeType, 'video/H264');
  const waited = Date.now() - start;
  await eventually('the player has audio', () => inbound(page, 'audio'), (now) => now.totalAudioEnergy > 0.01);
  const { keyFramesDecoded, totalFreezesDuration } = await shows(page, 180, 175);
  context.diagnostic(`first picture after ${waited} ms, frozen for ${totalFreezesDuration} s`);
  assert.equal(keyFramesDecoded, 1);
  await service.deleteRoom(room);
  await until(page, () => window.peers[0].connectionState === 'closed', null, 4, 'the connection closes');
});

test('a late viewer with adaptive stream continues from the cache after its first pause', { timeout: 90_000 }, async (context) => {
  const { room, enter } = newRoom(context);
  await startEncoder(context, room);
  await setTimeout(3000);
  const page = await enter(nodes[1], 'viewer', { adaptive: true });
  const read = () =>
    page.evaluate(async () => {
      const [track] = [...window.call.room.remoteParticipants.values()].flatMap((one) => [...one.videoTrackPublications.values()].map((publication) => publication.track));
      if (track?.attachedElements.length === 0) document.body.append(track.attach());
      return (await track?.getReceiverStats())?.framesDecoded;
    });
  // The next key frame is over 30 s away.
  await eventually('the viewer catches up', read, (frames) => frames > 125, 15);
});

/** Runs in a page. Plays with one session, and sends its token only with the offer, as MediaMTX's player does. */
async function playOnce({ url, jwt }) {
  const video = document.body.appendChild(Object.assign(document.createElement('video'), { autoplay: true }));
  const peer = new RTCPeerConnection();
  window.peers = [peer];
  for (const kind of ['video', 'audio']) peer.addTransceiver(kind, { direction: 'recvonly' });
  peer.createDataChannel('');
  peer.ontrack = ({ streams }) => (video.srcObject = streams[0]);
  const gathered = new Promise((resolve) => (peer.onicecandidate = resolve));
  await peer.setLocalDescription();
  const { sdp } = peer.localDescription;
  const created = await fetch(url, { method: 'POST', headers: { authorization: `Bearer ${jwt}`, 'content-type': 'application/sdp' }, body: sdp });
  await peer.setRemoteDescription({ type: 'answer', sdp: await created.text() });
  const lines = [/a=ice-ufrag:.*/, /a=ice-pwd:.*/, /m=video.*/, /a=mid:.*/].map((line) => sdp.match(line)[0]);
  const fragment = [...lines, `a=${(await gathered).candidate.candidate}`, ''].join('\r\n');
  const headers = { 'content-type': 'application/trickle-ice-sdpfrag', 'if-match': '*' };
  const send = async (method, body) => (await fetch(new URL(created.headers.get('location'), url), { method, headers, body })).status;
  return {
    trickle: await send('PATCH', fragment),
    restart: await send('PATCH', fragment.replace(/a=ice-\w+:/g, '$&next')),
    end: await send('DELETE'),
  };
}

test('a player trickles without a token, and its session outlasts the encoder', { timeout: 90_000 }, async (context) => {
  const { room } = newRoom(context);
  const encoder = await startEncoder(context, room);
  const page = await openChromium('player');
  context.after(() => page.close());
  await eventually('the encoder is active', () => service.getParticipant(room, 'ffmpeg'), ({ state }) => state === ParticipantInfo_State.ACTIVE);
  const statuses = await page.evaluate(playOnce, { url: `${nodes[1].url}/whep/v1`, jwt: await token(room, 'player') });
  context.diagnostic(JSON.stringify(statuses));
  await shows(page, 180);
  encoder.stdin.end();
  await once(encoder, 'exit');
  // The first restart follows a DELETE, and the second a crash.
  for (const height of [270, 90]) {
    const next = await startEncoder(context, room, `--width=${(height * 16) / 9}`);
    await shows(page, height);
    const before = await inbound(page, 'audio');
    await eventually('the audio continues', () => inbound(page, 'audio'), (now) => now.totalAudioEnergy > before.totalAudioEnergy + 0.01);
    next.kill('SIGKILL');
  }
  assert.deepEqual(statuses, { trickle: 204, restart: 401, end: 401 });
});

for (const videoCodec of ['av1', 'vp9']) {
  test(`a player waits for a stream, and decodes all spatial layers of ${videoCodec}`, { timeout: 90_000 }, async (context) => {
    const { room, enter } = newRoom(context);
    const page = await play(context, nodes[1], room);
    await publishPicture(await enter(nodes[0], 'publisher'), { videoCodec, scalabilityMode: 'L3T3_KEY' });
    assert.equal((await shows(page, 576)).mimeType, `video/${videoCodec.toUpperCase()}`);
  });
}

/** Runs in a page. Publishes three simulcast layers at `urls[0]`, and defines the later requests. */
async function publishSimulcast({ urls, jwt }) {
  const canvas = Object.assign(document.createElement('canvas'), { width: 960, height: 540 });
  const pen = canvas.getContext('2d');
  setInterval(() => {
    pen.fillStyle = `hsl(${Date.now() % 360} 50% 50%)`;
    pen.fillRect(0, 0, 100, 100);
  }, 125);
  const [track] = canvas.captureStream().getVideoTracks();
  track.contentHint = 'motion';
  const peer = new RTCPeerConnection({ bundlePolicy: 'max-bundle' });
  const sendEncodings = ['f', 'h', 'q'].map((rid, at) => ({ rid, scaleResolutionDownBy: 2 ** at, maxBitrate: 100_000 }));
  peer.addTransceiver(track, { direction: 'sendonly', sendEncodings });
  const send = (method, url, type, body, headers) =>
    fetch(url, { method, body, headers: { authorization: `Bearer ${jwt}`, 'content-type': type, ...headers } });
  const offer = await peer.createOffer();
  const created = await send('POST', `${urls[0]}/whip/v1`, 'application/sdp', offer.sdp);
  let [answer, etag] = [await created.text(), created.headers.get('etag')];
  if (created.status !== 201) throw new Error(answer);
  const candidate = new Promise((resolve) => (peer.onicecandidate = resolve));
  await peer.setLocalDescription(offer);
  await peer.setRemoteDescription({ type: 'answer', sdp: answer });
  const resource = (node) => urls[node] + created.headers.get('location');
  const patch = (node, tag) => {
    const lines = peer.localDescription.sdp.match(/^(m=|a=(mid|ice-ufrag|ice-pwd|candidate):).*\r\n/gm);
    return send('PATCH', resource(node), 'application/trickle-ice-sdpfrag', lines.join(''), { 'if-match': tag });
  };
  window.whip = {
    trickle: async (node) => candidate.then(async () => (await patch(node, etag)).status),
    async restart(node) {
      await peer.setLocalDescription(await peer.createOffer({ iceRestart: true }));
      const response = await patch(node, '*');
      const fragment = await response.text();
      for (const line of [/a=ice-ufrag:.*/g, /a=ice-pwd:.*/g]) answer = answer.replace(line, fragment.match(line)?.[0]);
      await peer.setRemoteDescription({ type: 'answer', sdp: answer });
      const isNew = response.headers.get('etag') !== etag;
      etag = response.headers.get('etag');
      return [response.status, isNew];
    },
    async usesNewCredentials() {
      const report = await peer.getStats();
      const transport = [...report.values()].find((one) => one.type === 'transport');
      const pair = report.get(transport.selectedCandidatePairId);
      const ufrag = report.get(pair?.localCandidateId)?.usernameFragment;
      return pair?.responsesReceived > 0 && peer.localDescription.sdp.includes(`a=ice-ufrag:${ufrag}`);
    },
    end: async (node) => (await send('DELETE', resource(node))).status,
  };
}

test('a page publishes simulcast, and trickles, restarts ICE and leaves through other nodes', { timeout: 90_000 }, async (context) => {
  const { room } = newRoom(context);
  const publisher = await openChromium('publisher');
  context.after(() => publisher.close());
  await publisher.evaluate(publishSimulcast, { urls: nodes.map(({ url }) => url), jwt: await token(room, 'publisher') });
  const call = (name, node) => publisher.evaluate(([name, node]) => window.whip[name](node), [name, node]);
  assert.equal(await call('trickle', 1), 204);
  const player = await play(context, nodes[1], room);
  await shows(player, 540);
  const { tracks } = await service.getParticipant(room, 'publisher');
  assert.deepEqual(tracks[0].layers.map(({ rid }) => rid), ['q', 'h', 'f']);
  assert.deepEqual(await call('restart', 2), [200, true]);
  await eventually('ICE restarts', () => call('usesNewCredentials'), Boolean);
  assert.equal(await call('trickle', 1), 204);
  await shows(player, 540);
  assert.equal(await call('end', 2), 200);
  await assert.rejects(service.getParticipant(room, 'publisher'), { status: 404 });
});
