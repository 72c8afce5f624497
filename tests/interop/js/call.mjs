// Starts Chromium for a test file, and joins, publishes and receives with livekit-client.

import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { after, before } from 'node:test';
import { setTimeout } from 'node:timers/promises';

import { AccessToken } from 'livekit-server-sdk';

import { launch } from './chromium.mjs';
import { FirefoxPage } from './firefox_page.mjs';

export const nodes = JSON.parse(process.env.FLOTILLA_NODES ?? '[]');
assert.equal(nodes.length, 3, 'FLOTILLA_NODES names the three nodes');

let browser;
let server;
const scripts = {};

function serve(request, response) {
  const script = scripts[request.url];
  response.setHeader('content-type', script ? 'text/javascript' : 'text/html');
  response.end(script ?? '<!doctype html><title>codecs</title><pre id="log"></pre>');
}

before(async () => {
  for (const path of ['/livekit-client.esm.mjs', '/livekit-client.e2ee.worker.mjs']) {
    scripts[path] = await readFile(new URL(`node_modules/livekit-client/dist${path}`, import.meta.url));
  }
  server = createServer(serve);
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  browser = await launch();
});
after(async () => {
  await browser?.close();
  server?.close();
});

export async function token(room, identity) {
  const made = new AccessToken('devkey', 'secret', { identity });
  made.addGrant({ roomJoin: true, room });
  return made.toJwt();
}

export async function openChromium(identity) {
  const page = await browser.newPage();
  page.on('pageerror', (error) => console.log(`${identity}: ${error}`));
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  return page;
}

/** Returns a new room's name and a `join` for that room, whose pages close at the end of the test. */
export function newRoom(context) {
  const room = `room-${Date.now()}`;
  const enter = async (node, identity, options = {}) => {
    const page = await join(node, room, identity, options);
    context.after(() => page.close());
    return page;
  };
  return { room, enter };
}

/**
 * Joins from a new page, of Firefox if `firefox` is set.
 * `first` is the preferred video MIME type, and `lacking` a disabled one.
 * With `adaptive`, the page uses adaptive stream and attaches no track.
 * `keyOwners` enables end-to-end encryption, with one key for each of these identities.
 * `extension` is an RTP header extension to negotiate. With `manual`, the page subscribes to nothing by itself.
 */
export async function join(node, room, identity, options) {
  const page = options.firefox ? await FirefoxPage.open(serve) : await openChromium(identity);
  await page.evaluate(
    async ({ url, jwt, single, first, lacking, rsa, adaptive = false, keyOwners, extension, manual }) => {
      const arrange = (connection) => {
        for (const transceiver of connection.getTransceivers()) {
          if (transceiver.receiver.track.kind !== 'video' || transceiver.stopped) continue;
          const { codecs } = RTCRtpReceiver.getCapabilities('video');
          const kept = codecs.filter((codec) => codec.mimeType !== lacking);
          const rank = (codec) => (codec.mimeType === first ? 0 : 1);
          transceiver.setCodecPreferences(kept.sort((one, other) => rank(one) - rank(other)));
        }
      };
      const enableExtension = (transceiver) => {
        const all = transceiver.getHeaderExtensionsToNegotiate();
        for (const one of all) if (one.uri === extension) one.direction = 'sendrecv';
        transceiver.setHeaderExtensionsToNegotiate(all);
      };
      for (const name of ['createOffer', 'createAnswer']) {
        const original = RTCPeerConnection.prototype[name];
        RTCPeerConnection.prototype[name] = function (...options) {
          if (first || lacking) arrange(this);
          if (extension) this.getTransceivers().forEach(enableExtension);
          return original.apply(this, options);
        };
      }
      const sdk = await import('/livekit-client.esm.mjs');
      const e2ee = keyOwners && {
        keyProvider: new sdk.BaseKeyProvider({ sharedKey: false, keyringSize: 256 }),
        worker: new Worker('/livekit-client.e2ee.worker.mjs', { type: 'module' }),
      };
      const room = new sdk.Room({ singlePeerConnection: single, adaptiveStream: adaptive, dynacast: false, e2ee });
      for (const owner of keyOwners ?? []) {
        e2ee.keyProvider.onSetEncryptionKey(await sdk.createKeyMaterialFromString(owner), owner, 0);
      }
      if (e2ee) await room.setE2EEEnabled(true);
      const [failed, encryptionErrors] = [[], []];
      room.on(sdk.RoomEvent.EncryptionError, (error) => encryptionErrors.push(error.message));
      const log = (text) => (document.getElementById('log').innerText += `${text}\n`);
      room.on(sdk.RoomEvent.TrackSubscribed, (track, publication) => {
        log(`subscribed ${publication.trackName} ${publication.mimeType}`);
        if (!adaptive) track.attach();
      });
      room.on(sdk.RoomEvent.TrackSubscriptionFailed, (sid, _participant, reason) => failed.push({ sid, reason }));
      room.on(sdk.RoomEvent.Disconnected, (reason) => log(`disconnected ${reason}`));
      window.call = { sdk, room, failed, encryptionErrors };
      const publicExponent = new Uint8Array([1, 0, 1]);
      const key = { name: 'RSASSA-PKCS1-v1_5', hash: 'SHA-256', modulusLength: 2048, publicExponent };
      const certificates = rsa ? [await RTCPeerConnection.generateCertificate(key)] : undefined;
      await room.connect(url, jwt, { autoSubscribe: !manual, rtcConfig: { certificates } });
    },
    { url: node.url, jwt: await token(room, identity), ...options },
  );
  return page;
}

/** Publishes the browser's fake camera, and returns the track's sid. */
export const publishVideo = (page, name, source, videoCodec) =>
  page.evaluate(
    async ({ name, source, videoCodec }) => {
      const video = { width: 320, height: 180, frameRate: 15 };
      const stream = await navigator.mediaDevices.getUserMedia({ video });
      const options = { name, source, videoCodec, simulcast: false, backupCodec: false };
      const { room } = window.call;
      const publication = await room.localParticipant.publishTrack(stream.getVideoTracks()[0], options);
      return publication.trackSid;
    },
    { name, source, videoCodec },
  );

/** Publishes a tone as the microphone track `tone`. */
export const speak = (page) =>
  page.evaluate(async () => {
    const context = new AudioContext();
    const [tone, output] = [context.createOscillator(), context.createMediaStreamDestination()];
    tone.connect(output);
    tone.start();
    const [track] = output.stream.getAudioTracks();
    Object.assign(window.call, { tone, track });
    await window.call.room.localParticipant.publishTrack(track, { name: 'tone', source: 'microphone' });
  });

/** Waits until a track is decoded. Returns the codec in use and the codec signaled in `TrackInfo`. */
export async function received(page, name) {
  const probe = async (name) => {
    for (const participant of window.call.room.remoteParticipants.values()) {
      for (const publication of participant.trackPublications.values()) {
        if (publication.trackName !== name || !publication.track) continue;
        const report = await publication.track.receiver.getStats();
        for (const entry of report.values()) {
          const isPlaying = entry.framesDecoded > 10 || entry.totalAudioEnergy > 0.001;
          if (entry.type === 'inbound-rtp' && isPlaying) {
            return { used: report.get(entry.codecId)?.mimeType, announced: publication.mimeType };
          }
        }
      }
    }
    return null;
  };
  const end = Date.now() + 30_000;
  for (;;) {
    const found = await page.evaluate(probe, name);
    if (found) return found;
    if (Date.now() > end) {
      const log = await page.evaluate(() => document.getElementById('log').innerText);
      throw new Error(`${name} does not arrive within 30 s\npage log:\n${log}`);
    }
    await setTimeout(100);
  }
}
