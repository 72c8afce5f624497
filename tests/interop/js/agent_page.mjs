// The browser side of agent_chromium.mjs: a test participant that uses livekit-client.

import { LocalAudioTrack, Room, RoomEvent, Track, version } from './livekit-client.esm.mjs';

import { ToneTracker, FPS, HEIGHT, RATE, Reporter, WIDTH, cycle, drawCounter, numberMessages, readCounter } from './agent_code.mjs';

const elements = window.MediaStreamTrackGenerator ? null : await import('./agent_elements.mjs');

/** Pending output lines. They are sent in batches, because each call to Playwright costs two round trips. */
const lines = [];
function emit(line) {
  if (lines.push(line) === 1) queueMicrotask(() => window.report(lines.splice(0)));
}
const reporter = new Reporter(emit, () => performance.now());
const counter = { next: 0 };
const events = {
  participant_connected: RoomEvent.ParticipantConnected,
  participant_disconnected: RoomEvent.ParticipantDisconnected,
  track_published: RoomEvent.TrackPublished,
  track_unpublished: RoomEvent.TrackUnpublished,
  track_subscribed: RoomEvent.TrackSubscribed,
  track_unsubscribed: RoomEvent.TrackUnsubscribed,
  signal_reconnecting: RoomEvent.SignalReconnecting,
  reconnecting: RoomEvent.Reconnecting,
  reconnected: RoomEvent.Reconnected,
  disconnected: RoomEvent.Disconnected,
  connection_state_changed: RoomEvent.ConnectionStateChanged,
};
let session = null;

/** The data channels that the SDK created. `publisher` is their peer connection. */
const channels = [];
let publisher = null;
const createDataChannel = RTCPeerConnection.prototype.createDataChannel;
RTCPeerConnection.prototype.createDataChannel = function create(...options) {
  const channel = createDataChannel.apply(this, options);
  channels.push(channel);
  publisher = this;
  return channel;
};

const video = {
  name: 'counter',
  source: Track.Source.Camera,
  simulcast: false,
  videoCodec: 'vp8',
  videoEncoding: { maxBitrate: 150_000, maxFramerate: FPS },
};

async function listen(track, sender) {
  const tracker = new ToneTracker();
  const reader = new MediaStreamTrackProcessor({ track }).readable.getReader();
  for (let next = await reader.read(); !next.done; next = await reader.read()) {
    const at = performance.now();
    const audio = next.value;
    const samples = new Float32Array(audio.numberOfFrames);
    audio.copyTo(samples, { planeIndex: 0, format: 'f32-planar' });
    audio.close();
    reporter.stamps('audio', sender, tracker.advances(samples, at));
  }
}

async function watch(track, sender) {
  let last = null;
  let buffer = new Uint8Array(0);
  const reader = new MediaStreamTrackProcessor({ track }).readable.getReader();
  for (let next = await reader.read(); !next.done; next = await reader.read()) {
    const at = reporter.now();
    const frame = next.value;
    if (buffer.length < frame.allocationSize()) buffer = new Uint8Array(frame.allocationSize());
    const [luma] = await frame.copyTo(buffer);
    const { width, height } = frame.visibleRect;
    const count = readCounter(buffer.subarray(luma.offset), width, height, luma.stride);
    frame.close();
    if (count !== null && count !== last) reporter.stamps('video', sender, [at]);
    if (count !== null) last = count;
  }
}

function makeAudio() {
  const context = new AudioContext({ sampleRate: RATE });
  const turn = context.createBuffer(1, cycle().length, RATE);
  turn.copyToChannel(cycle(), 0);
  const source = new AudioBufferSourceNode(context, { buffer: turn, loop: true });
  const out = context.createMediaStreamDestination();
  source.connect(out);
  source.start();
  return { track: out.stream.getAudioTracks()[0], close: () => context.close() };
}

function makeVideo(stop) {
  const generator = new MediaStreamTrackGenerator({ kind: 'video' });
  const writer = generator.writable.getWriter();
  let count = 0;
  const begun = performance.now();
  const paint = () => {
    if (stop.aborted) return;
    const data = new Uint8Array((WIDTH * HEIGHT * 3) / 2).fill(128);
    drawCounter(data, count++ % 65536);
    const timestamp = Math.round(performance.now() * 1000);
    const frame = new VideoFrame(data, { format: 'I420', codedWidth: WIDTH, codedHeight: HEIGHT, timestamp });
    writer.write(frame).catch(() => {});
    setTimeout(paint, Math.max(0, begun + (count * 1000) / FPS - performance.now()));
  };
  paint();
  return generator;
}

async function sha256(bytes) {
  const digest = new Uint8Array(await crypto.subtle.digest('SHA-256', bytes));
  return Array.from(digest, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** Sends random bytes as a stream whose name is their SHA-256. */
async function stream(count) {
  const content = new Uint8Array(count).map(() => Math.random() * 256);
  const writer = await session.room.localParticipant.streamBytes({ name: await sha256(content), topic: 'file' });
  await writer.write(content);
  await writer.close();
}

async function readStream(reader) {
  reporter.event('stream_began');
  const content = await new Blob(await reader.readAll()).arrayBuffer();
  reporter.event('stream_ended', { bytes: content.byteLength, whole: (await sha256(content)) === reader.info.name });
}

async function join({ url, token, hears, pause }) {
  const room = new Room({ adaptiveStream: false, dynacast: false });
  const abort = new AbortController();
  session = { room, abort, elements: new Set() };
  // The oldest SDK has no streams.
  room.registerByteStreamHandler?.('file', readStream);
  for (const [name, event] of Object.entries(events)) {
    room.on(event, (...args) => {
      const subject = args.find((arg) => arg?.identity !== undefined && arg !== room.localParticipant)?.identity;
      const text = args.find((arg) => ['string', 'number'].includes(typeof arg));
      const sid = name === 'reconnected' ? room.localParticipant.sid : undefined;
      reporter.event(name, { subject, text: text === undefined ? undefined : String(text), sid });
    });
  }
  room.on(RoomEvent.TrackSubscribed, (track, _publication, participant) => {
    // The light clients of tests/scale send no tones, and analysing a hundred streams saturates the machine.
    if (participant.identity.startsWith('light-')) return;
    // Attach the track, because Chromium decodes remote audio only while a media element plays it.
    if (track.kind === Track.Kind.Audio) track.attach();
    if (elements) {
      const stamp = () => reporter.stamps(track.kind, participant.identity, [reporter.now()]);
      const report = (text) => reporter.event('stream_stalled', { subject: participant.identity, text });
      return (track.kind === Track.Kind.Audio ? elements.listen : elements.watch)(track, stamp, report);
    }
    const follow = track.kind === Track.Kind.Audio ? listen : watch;
    follow(track.mediaStreamTrack, participant.identity).catch((failure) =>
      reporter.event('stream_failed', { subject: participant.identity, text: String(failure) }),
    );
  });
  room.on(RoomEvent.TrackUnsubscribed, (track) => track.detach());
  room.on(RoomEvent.ConnectionQualityChanged, (quality, participant) => {
    // Report when the connection quality becomes `lost`. After ten seconds in that state, the SDK does a full
    // reconnect.
    if (participant === room.localParticipant && quality === 'lost') reporter.event('quality_lost');
  });
  const choose = (publication, participant) => {
    if (hears?.includes(participant.identity)) publication.setSubscribed(true);
  };
  room.on(RoomEvent.TrackPublished, choose);
  room.on(RoomEvent.DataReceived, (payload, participant, _kind, topic) => {
    // A sender that the SDK cannot name puts its name into the topic.
    const [kind, sender = participant?.identity] = (topic ?? '').split(':');
    if (kind === 'count' && sender) {
      reporter.data(sender, Number(new TextDecoder().decode(payload)));
    }
  });
  try {
    await room.connect(url, token, { autoSubscribe: !hears });
    for (const participant of room.remoteParticipants.values()) {
      for (const publication of participant.trackPublications.values()) choose(publication, participant);
    }
    session.audio = await (elements?.makeAudio ?? makeAudio)();
    await room.localParticipant.publishTrack(session.audio.track, {
      name: 'code',
      source: Track.Source.Microphone,
      dtx: false,
      red: false,
    });
    await room.localParticipant.publishTrack((elements?.makeVideo ?? makeVideo)(abort.signal), video);
  } catch (failure) {
    reporter.event('join_failed', { text: String(failure) });
    return;
  }
  void numberMessages(orderedSender(room), counter, pause, reporter, abort.signal);
  const open = channels.filter((channel) => !['closing', 'closed'].includes(channel.readyState));
  reporter.event('joined', {
    sid: room.localParticipant.sid,
    channels: Object.fromEntries(open.map((channel) => [channel.label, channel.id])),
  });
}

/** Joins with the stand-in for the mobile SDK `name`, instead of livekit-client. */
async function joinWithStandIn(name, { url, token, hears, pause }) {
  const [{ STAND_INS }, { TrackSource, TrackType }] = await Promise.all([import('./phone_stand_ins.mjs'), import('@livekit/protocol')]);
  const abort = new AbortController();
  const audio = makeAudio();
  const phone = new STAND_INS[name]({
    url: url.replace('http', 'ws'),
    token,
    tracks: [
      { track: audio.track, name: 'code', type: TrackType.AUDIO, source: TrackSource.MICROPHONE, disableDtx: true, disableRed: true },
      { track: makeVideo(abort.signal), name: video.name, type: TrackType.VIDEO, source: TrackSource.CAMERA, width: WIDTH, height: HEIGHT },
    ],
    hears: (identity) => identity !== phone.joined.participant.identity && (!hears || hears.includes(identity)),
    play({ track }, _name, identity) {
      if (track.kind === 'video') return watch(track, identity);
      document.body.appendChild(Object.assign(new Audio(), { autoplay: true, srcObject: new MediaStream([track]) }));
      return listen(track, identity);
    },
    receive: (payload, identity) => reporter.data(identity, Number(new TextDecoder().decode(payload))),
    report: (_stream, event) => reporter.event(event),
    handleRecovery: (event) => reporter.event(event),
    handleDeparture: (subject) => reporter.event('participant_disconnected', { subject }),
  });
  session = { abort, audio, room: { disconnect: async () => phone.leave() } };
  try {
    await phone.start();
  } catch (failure) {
    reporter.event('join_failed', { text: String(failure) });
    return;
  }
  void numberMessages((bytes) => phone.publishData(bytes, 'count'), counter, pause, reporter, abort.signal);
  reporter.event('joined', { sid: phone.joined.participant.sid });
}

/**
 * Returns a send function that keeps messages in order during a reconnect. livekit-client 2.25 queues a message
 * that is sent during a resume attempt. If the attempt fails, later messages could overtake the queued one, so the
 * function delays them.
 */
function orderedSender(room) {
  let hasQueued = false;
  const isResuming = () => room.state.toLowerCase().endsWith('reconnecting');
  return async (bytes) => {
    while (hasQueued && isResuming() && !room.engine.attemptingReconnect) {
      await new Promise((resolve) => setTimeout(resolve, 10));
    }
    hasQueued = room.engine.attemptingReconnect;
    await room.localParticipant.publishData(bytes, { reliable: true, topic: 'count' });
  };
}

/**
 * Republishes the video twice. The SDK stops each previous transceiver, so the browser reuses its media section with a new mid.
 */
async function republish() {
  const { localParticipant: me } = session.room;
  for (let turn = 0; turn < 2; turn += 1) {
    const { track } = [...me.trackPublications.values()].find(({ kind }) => kind === Track.Kind.Video);
    const { mediaStreamTrack } = track;
    await me.unpublishTrack(track, false);
    await me.publishTrack(mediaStreamTrack, video);
  }
  const sections = publisher.localDescription.sdp.matchAll(/^a=mid:(.*?)\r?$/gm);
  reporter.event('republished', { text: Array.from(sections, ([, mid]) => mid).join(' ') });
}

/**
 * Calls a voice agent, and starts to speak before it connects, into the SDK's pre-connect buffer.
 * `speech` and the text of the event `heard` are 16-bit samples in Base64.
 */
async function talk({ url, token, speech }) {
  const [room, context, heard] = [new Room(), new AudioContext({ sampleRate: RATE }), []];
  const samples = new Int16Array(Uint8Array.fromBase64(speech).buffer);
  const buffer = context.createBuffer(1, samples.length, RATE);
  buffer.copyToChannel(Float32Array.from(samples, (sample) => sample / 32768), 0);
  const voice = new AudioBufferSourceNode(context, { buffer });
  const { stream } = voice.connect(new MediaStreamAudioDestinationNode(context, { channelCount: 1 }));
  const microphone = new LocalAudioTrack(stream.getAudioTracks()[0]);
  const record = async (track) => {
    track.attach();
    for await (const audio of new MediaStreamTrackProcessor({ track: track.mediaStreamTrack, maxBufferSize: 500 }).readable) {
      const part = new Float32Array(audio.numberOfFrames);
      audio.copyTo(part, { planeIndex: 0, format: 'f32-planar' });
      audio.close();
      if (heard.push(...part) > 3 * RATE) return;
    }
  };
  const greeted = new Promise((resolve) => room.once(RoomEvent.TrackSubscribed, resolve)).then(record);
  const spoken = new Promise((resolve) => (voice.onended = () => setTimeout(resolve, 1000)));
  await context.resume();
  microphone.startPreConnectBuffer();
  voice.start(context.currentTime + 0.2);
  await room.connect(url, token);
  await room.localParticipant.publishTrack(microphone, { source: Track.Source.Microphone });
  await Promise.all([greeted, spoken]);
  await Promise.all([room.disconnect(), context.close()]);
  reporter.event('heard', { text: new Uint8Array(Int16Array.from(heard, (sample) => sample * 32767).buffer).toBase64() });
}

async function leave() {
  if (session) {
    session.abort.abort();
    const limit = new Promise((resolve) => setTimeout(resolve, 5000));
    await Promise.race([session.room.disconnect().catch(() => {}), limit]);
    await session.audio?.close();
  }
  session = null;
  reporter.event('left');
}

window.addEventListener('unhandledrejection', ({ reason }) =>
  reporter.event('rejection', { text: String(reason) }),
);
const simulate = (scenario) => session.room.simulateScenario(scenario);
window.agent = { version, join, joinWithStandIn, leave, republish, talk, simulate, stream, flush: () => reporter.flush(), now: () => performance.now() };
