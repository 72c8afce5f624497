// The page of phones.mjs. Each caller plays the agent's tracks, and sends audio, numbered messages and attributes.

import { TrackSource, TrackType } from '@livekit/protocol';
import { Room } from 'livekit-client';

import { STAND_INS } from './phone_stand_ins.mjs';

/** The real JavaScript SDK, with the interface of a stand-in. */
class JavaScript {
  room = new Room();

  constructor(application) {
    this.application = application;
  }

  async start() {
    const { url, token, isRelayed, tracks, play, receive, report } = this.application;
    this.room.on('trackSubscribed', (track, publication) => play(track.receiver, publication.trackName));
    this.room.on('dataReceived', receive);
    this.room.on('reconnected', () => this.subscribe());
    this.room.on('disconnected', () => report('event', 'disconnected'));
    this.room.registerRpcMethod('echo', async () => 'ok');
    const rtcConfig = isRelayed ? { iceTransportPolicy: 'relay' } : { iceServers: [] };
    await this.room.connect(url, token, { autoSubscribe: false, rtcConfig });
    this.subscribe();
    await this.room.localParticipant.publishTrack(tracks[0].track.clone(), { name: 'audio_up', source: 'microphone', dtx: false });
  }

  subscribe() {
    for (const publication of this.room.remoteParticipants.get('agent').trackPublications.values()) {
      if (!publication.track) publication.setSubscribed(true);
    }
  }

  // These two methods ignore errors, because the test measures what arrives.
  publishData(payload) {
    this.room.localParticipant.publishData(payload, { reliable: true, destinationIdentities: ['agent'] }).catch(() => {});
  }

  setAttributes(attributes) {
    this.room.localParticipant.setAttributes(attributes).catch(() => {});
  }
}

/** A peer connection that ignores the server's UDP candidates. */
class TcpPeerConnection extends RTCPeerConnection {
  async addIceCandidate(candidate) {
    if (!/ udp /i.test(candidate.candidate)) await super.addIceCandidate(candidate);
  }

  setRemoteDescription({ type, sdp }) {
    return super.setRemoteDescription({ type, sdp: sdp.replace(/^a=candidate:.* udp .*\r\n/gim, '') });
  }
}

/** Returns a tone of varying volume, because a decoder continues a steady tone as background noise. */
function createTone() {
  const length = 800;
  const sample = (_, index) => 0.4 * Math.sin((index * Math.PI) / 16) * Math.sin((index * Math.PI) / length) ** 2;
  const buffer = new AudioBuffer({ length, sampleRate: 16_000 });
  buffer.copyToChannel(Float32Array.from({ length }, sample), 0);
  const context = new AudioContext({ latencyHint: 'playback' });
  const source = new AudioBufferSourceNode(context, { buffer, loop: true });
  const destination = new MediaStreamAudioDestinationNode(context, { channelCount: 1 });
  source.connect(destination);
  source.start();
  return destination;
}

/** Plays a track, and reports each change of its RTP timestamp. */
function play(receiver, reportProgress) {
  if (receiver.track.kind === 'audio') {
    const element = document.body.appendChild(new Audio());
    element.autoplay = true;
    element.srcObject = new MediaStream([receiver.track]);
  }
  let previous;
  setInterval(() => {
    const timestamp = receiver.getSynchronizationSources()[0]?.rtpTimestamp;
    if (timestamp && timestamp !== previous) reportProgress();
    previous = timestamp;
  }, 100);
}

function every(milliseconds, step) {
  let count = 0;
  setInterval(() => step(String(++count)), milliseconds);
}

const tone = createTone();
const output = new WebSocket(`ws://${location.host}/output`);
await new Promise((resolve) => output.addEventListener('open', resolve));

window.join = async ({ name, sdk, url, token, transport }) => {
  function report(stream, value = '') {
    output.send(JSON.stringify({ kind: 'observation', at: Date.now(), caller: name, stream, value }));
  }

  // All callers of a page have the same transport.
  if (transport === 'tcp') window.RTCPeerConnection = TcpPeerConnection;
  const Caller = STAND_INS[sdk] ?? JavaScript;
  const caller = new Caller({
    url,
    token,
    report,
    isRelayed: transport === 'turn-udp',
    tracks: [{ track: tone.stream.getAudioTracks()[0], name: 'audio_up', type: TrackType.AUDIO, source: TrackSource.MICROPHONE }],
    hears: (identity) => identity === 'agent',
    recipients: ['agent'],
    receive: (payload) => report('data_down', new TextDecoder().decode(payload)),
    play: (receiver, trackName) => play(receiver, () => report(trackName)),
  });
  await caller.start();
  every(200, (count) => caller.publishData(new TextEncoder().encode(count)));
  every(500, (count) => caller.setAttributes({ count }));
};
