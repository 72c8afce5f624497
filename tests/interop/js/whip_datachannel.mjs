// Publishes a clip over WHIP with libdatachannel, set up as in OBS. It stops when its standard input closes.
// Several clips are simulcast layers with the RIDs 0, 1 and so on.
// Without a clip, it plays VP8 over WHEP, and prints a line for each frame.
// usage: node whip_datachannel.mjs URL BEARER [CLIP...]

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { request } from 'node:http';
import { text } from 'node:stream/consumers';

import * as rtc from 'node-datachannel';

const [url, bearer, ...files] = process.argv.slice(2);
const START_CODE = '\0\0\0\x01';
const SEI = 6;
const MARKER = 0x80;
const FU_A = 28;
const FRAGMENT_BYTES = 1200;

const decode = (encoded) => Buffer.from(encoded, 'base64');
const unitsOf = (frame) => frame.toString('latin1').split(/\0?\0\0\x01/).slice(1);

/** Returns an access unit with its SEI before the SPS and PPS. The packetizer sends each in its own packet. */
function withSeiFirst(frame) {
  const units = unitsOf(frame);
  const isSei = (unit) => (unit.charCodeAt(0) & 0x1f) === SEI;
  units.sort((one, other) => isSei(other) - isSei(one));
  return Buffer.from(units.map((unit) => START_CODE + unit).join(''), 'latin1');
}

const peer = new rtc.PeerConnection('encoder', { iceServers: [], bindAddress: '127.0.0.1', disableAutoNegotiation: true });

/** Adds a track, and returns a function that starts to send `frames` in a loop. */
function addTrack(media, ssrc, payloadType, clockRate, packetizerOf, frames, perSecond) {
  media.addSSRC(ssrc, 'encoder', 'stream', `stream-${media.mid()}`);
  const track = peer.addTrack(media);
  const config = new rtc.RtpPacketizationConfig(ssrc, 'encoder', payloadType, clockRate);
  const packetizer = packetizerOf(config);
  packetizer.addToChain(new rtc.RtcpSrReporter(config));
  packetizer.addToChain(new rtc.RtcpNackResponder());
  track.setMediaHandler(packetizer);
  return paced(track, perSecond, (count) => {
    config.timestamp = (count * clockRate) / perSecond;
    track.sendMessageBinary(frames[count % frames.length]);
  });
}

/** Like `addTrack`, with a layer for each clip and no sender reports. The binding's packetizer cannot write RIDs. */
function addSimulcast(media, clips) {
  const rids = [...clips.keys()];
  media.parseSdpLine('a=extmap:1 urn:ietf:params:rtp-hdrext:sdes:mid');
  media.parseSdpLine('a=extmap:2 urn:ietf:params:rtp-hdrext:sdes:rtp-stream-id');
  media.parseSdpLine('a=msid:stream stream-1');
  for (const rid of rids) media.parseSdpLine(`a=rid:${rid} send`);
  media.parseSdpLine(`a=simulcast:send ${rids.join(';')}`);
  const track = peer.addTrack(media);
  const sequences = rids.map(() => 0);
  return paced(track, 25, (count) => {
    for (const [rid, { video }] of clips.entries()) {
      const extensions = Buffer.from(`\xbe\xde\0\x01\x10${media.mid()}\x20${rid}`, 'latin1');
      const payloads = unitsOf(withSeiFirst(decode(video[count % video.length]))).flatMap(fragments);
      for (const payload of payloads) {
        const header = Buffer.concat([Buffer.of(0x90, payload === payloads.at(-1) ? MARKER | 96 : 96)], 12);
        header.writeUInt16BE(sequences[rid]++ % 65536, 2);
        header.writeUInt32BE(count * 3600, 4);
        header.writeUInt32BE(5001 + rid, 8);
        track.sendMessageBinary(Buffer.concat([header, extensions, payload]));
      }
    }
  });
}

/** Returns the RTP payloads of a NAL unit (RFC 6184 §5.8). */
function fragments(characters) {
  const unit = Buffer.from(characters, 'latin1');
  const length = Math.ceil((unit.length - 1) / FRAGMENT_BYTES);
  if (length <= 1) return [unit];
  return Array.from({ length }, (_, at) => {
    const header = Buffer.of((unit[0] & 0xe0) | FU_A, ((at === 0) << 7) | ((at === length - 1) << 6) | (unit[0] & 0x1f));
    return Buffer.concat([header, unit.subarray(1 + at * FRAGMENT_BYTES, 1 + (at + 1) * FRAGMENT_BYTES)]);
  });
}

function paced(track, perSecond, sendFrame) {
  return () => {
    const start = performance.now();
    let count = 0;
    setInterval(() => {
      for (; track.isOpen() && count <= ((performance.now() - start) * perSecond) / 1000; count += 1) sendFrame(count);
    }, 10);
  };
}

function addSenders(clips) {
  const [clip] = clips;
  const [audio, video] = [new rtc.Audio('0', 'SendOnly'), new rtc.Video('1', 'SendOnly')];
  audio.addOpusCodec(111);
  video.addH264Codec(96);
  const h264 = (config) => new rtc.H264RtpPacketizer('StartSequence', config, 1200);
  return [
    addTrack(audio, 5000, 111, 48_000, (config) => new rtc.RtpPacketizer(config), clip.audio.map(decode), 50),
    clips.length > 1 ? addSimulcast(video, clips) : addTrack(video, 5001, 96, 90_000, h264, clip.video.map(decode).map(withSeiFirst), 25),
  ];
}

function addReceiver() {
  const video = new rtc.Video('0', 'RecvOnly');
  video.addVP8Codec(96);
  // The track would close if it were garbage collected.
  globalThis.track = peer.addTrack(video);
  globalThis.track.onMessage((packet) => packet[1] === (MARKER | 96) && console.log('frame'));
}

const senders = files.length ? addSenders(files.map((file) => JSON.parse(readFileSync(file)))) : [];
if (!files.length) addReceiver();
peer.onStateChange((state) => {
  if (state !== 'connecting') console.log(state);
  if (state === 'connected') senders.forEach((start) => start());
});
peer.setLocalDescription('offer');

/** Sends one request. Loading `fetch` would double the CPU time of a short session. */
function send(method, target, body) {
  const headers = { authorization: `Bearer ${bearer}`, ...(body && { 'content-type': 'application/sdp' }) };
  return new Promise((resolve) => request(target, { method, headers, agent: false }, resolve).end(body));
}

const response = await send('POST', url, peer.localDescription().sdp);
const answer = await text(response);
assert.equal(response.statusCode, 201, answer);
if (files.length > 1) assert.equal(answer.match(/a=simulcast:recv (.*)/)[1].split(';').length, files.length, 'OBS needs all layers');
peer.setRemoteDescription(answer, 'answer');

process.stdin.resume().on('end', async () => {
  const deleted = await send('DELETE', new URL(response.headers.location, url));
  peer.close();
  rtc.cleanup();
  process.exit(deleted.statusCode === 200 ? 0 : 1);
});
