// Publishes a clip over WHIP with libdatachannel, set up as in OBS. It stops when its standard input closes.
// usage: node whip_datachannel.mjs URL BEARER CLIP

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

import * as rtc from 'node-datachannel';

const [url, bearer, file] = process.argv.slice(2);
const clip = JSON.parse(readFileSync(file));
const START_CODE = '\0\0\0\x01';
const SEI = 6;

/** Returns an access unit with its SEI before the SPS and PPS. The packetizer sends each in its own packet. */
function withSeiFirst(frame) {
  const units = frame.toString('latin1').split(/\0?\0\0\x01/).slice(1);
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
  return () => {
    const start = performance.now();
    let count = 0;
    setInterval(() => {
      for (; track.isOpen() && count <= ((performance.now() - start) * perSecond) / 1000; count += 1) {
        config.timestamp = (count * clockRate) / perSecond;
        track.sendMessageBinary(frames[count % frames.length]);
      }
    }, 10);
  };
}

const [audio, video] = [new rtc.Audio('0', 'SendOnly'), new rtc.Video('1', 'SendOnly')];
audio.addOpusCodec(111);
video.addH264Codec(96);
const decode = (text) => Buffer.from(text, 'base64');
const h264 = (config) => new rtc.H264RtpPacketizer('StartSequence', config, 1200);
const senders = [
  addTrack(audio, 5000, 111, 48_000, (config) => new rtc.RtpPacketizer(config), clip.audio.map(decode), 50),
  addTrack(video, 5001, 96, 90_000, h264, clip.video.map(decode).map(withSeiFirst), 25),
];
peer.onStateChange((state) => {
  if (state !== 'connecting') console.log(state);
  if (state === 'connected') senders.forEach((start) => start());
});
peer.setLocalDescription('offer');

const authorization = `Bearer ${bearer}`;
const headers = { authorization, 'content-type': 'application/sdp' };
const response = await fetch(url, { method: 'POST', headers, body: peer.localDescription().sdp });
const answer = await response.text();
assert.equal(response.status, 201, answer);
peer.setRemoteDescription(answer, 'answer');

process.stdin.resume().on('end', async () => {
  const deleted = await fetch(new URL(response.headers.get('location'), url), { method: 'DELETE', headers: { authorization } });
  peer.close();
  rtc.cleanup();
  process.exit(deleted.status === 200 ? 0 : 1);
});
