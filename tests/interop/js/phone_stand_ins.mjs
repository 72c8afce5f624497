// Stand-ins for LiveKit's SDKs for Android 2.27.0, Swift 2.16.0 and Flutter 2.11.0. phone_page.mjs and agent_page.mjs run them.
//
// Each drives Chromium's libwebrtc in the order that its SDK uses. If the two differ, the SDK's source is right.
// `Phone` has the shared behaviour, and each subclass has the differences of one SDK.

import {
  DataPacket,
  LeaveRequest_Action as LeaveAction,
  ParticipantInfo_State as ParticipantState,
  ReconnectReason,
  SignalRequest,
  SignalResponse,
  SignalTarget,
} from '@livekit/protocol';

const NORMAL_CLOSURE = 1000;
const NO_CLOSE_FRAME = 1006;

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

async function until(condition, seconds, what) {
  const deadline = Date.now() + seconds * 1000;
  while (!condition()) {
    if (Date.now() > deadline) throw new Error(`timeout:${what}`);
    await sleep(20);
  }
}

/** A peer connection that queues remote candidates until it has their description. */
class Transport {
  queued = [];
  isRestarting = false;

  constructor(configuration) {
    this.connection = new RTCPeerConnection(configuration);
  }

  async addCandidate(candidate) {
    if (this.connection.remoteDescription && !this.isRestarting) await this.connection.addIceCandidate(candidate);
    else this.queued.push(candidate);
  }

  async setRemoteDescription({ type, sdp }) {
    await this.connection.setRemoteDescription({ type, sdp });
    this.isRestarting = false;
    for (const candidate of this.queued.splice(0)) await this.connection.addIceCandidate(candidate);
  }

  connected(seconds) {
    return until(() => this.connection.connectionState === 'connected', seconds, 'ice');
  }
}

/**
 * A subclass defines `query`, `retryDelaysMs` and `resume`.
 * The application gives the `tracks` to publish, says whom it `hears`, and may name the `recipients` of its messages.
 */
class Phone {
  brokenStates = ['disconnected', 'failed'];
  channelLabels = ['_reliable', '_lossy'];
  hasOfferIds = true;
  /** After this many failed attempts, the SDK joins again. */
  resumeAttempts = 1;

  sentPackets = [];
  receivedSequences = new Map();
  remoteTracks = new Map();
  offerId = 0;
  isRecovering = false;
  mustJoin = false;

  constructor(application) {
    this.application = application;
    this.token = application.token;
  }

  async start() {
    await this.join();
    await until(() => this.channels._reliable.readyState === 'open', 20, 'channel');
  }

  leave() {
    this.send('leave', {});
    this.isRecovering = true;
    this.disconnect();
    for (const transport of [this.publisher, this.subscriber]) transport?.connection.close();
  }

  publishData(payload, topic) {
    this.sendPacket('user', { payload, topic });
  }

  setAttributes(attributes) {
    this.send('updateMetadata', { attributes });
  }

  reportEvent(name) {
    this.application.report('event', name);
  }

  // Joining

  async join() {
    this.publisher?.connection.close();
    this.subscriber?.connection.close();
    this.subscription = null;
    this.joined = await this.connect('');
    this.startPings();
    this.updateTracks(this.joined.otherParticipants);

    this.publisher = this.createTransport(SignalTarget.PUBLISHER, ReconnectReason.RR_PUBLISHER_FAILED);
    this.subscriber = this.createTransport(SignalTarget.SUBSCRIBER, ReconnectReason.RR_SUBSCRIBER_FAILED);
    this.subscriber.connection.ontrack = (event) => this.handleTrack(event);
    this.subscriber.connection.ondatachannel = ({ channel }) => {
      channel.onmessage = ({ data }) => this.handlePacket(DataPacket.fromBinary(new Uint8Array(data)));
    };
    this.channels = {};
    for (const label of this.channelLabels) {
      const options = label === '_reliable' ? {} : { ordered: false, maxRetransmits: 0 };
      this.channels[label] = this.publisher.connection.createDataChannel(label, options);
    }

    this.releaseResponses();
    await this.offer();
    await this.subscriber.connected(20);
    this.subscribe();
    this.published = [];
    for (const track of this.application.tracks) await this.publish(track);
  }

  createTransport(target, failureReason) {
    const transport = new Transport(this.configuration(this.joined));
    const { connection } = transport;
    connection.onicecandidate = ({ candidate }) => {
      if (candidate) this.send('trickle', { candidateInit: JSON.stringify(candidate), target });
    };
    connection.onconnectionstatechange = () => {
      const state = connection.connectionState;
      if (this.brokenStates.includes(state) && !this.isRecovering) this.handleBrokenTransport(state, failureReason);
    };
    return transport;
  }

  configuration({ iceServers }) {
    return this.application.isRelayed ? { iceServers, iceTransportPolicy: 'relay' } : {};
  }

  async offer({ iceRestart = false } = {}) {
    const offer = await this.publisher.connection.createOffer({ iceRestart });
    this.publisher.isRestarting = iceRestart;
    await this.publisher.connection.setLocalDescription(offer);
    if (this.hasOfferIds) this.offerId += 1;
    this.send('offer', { type: 'offer', sdp: offer.sdp, id: this.offerId });
  }

  async answer(offer) {
    const { connection } = this.subscriber;
    await this.subscriber.setRemoteDescription(offer);
    await connection.setLocalDescription();
    this.send('answer', { type: 'answer', sdp: connection.localDescription.sdp, id: this.hasOfferIds ? offer.id : 0 });
  }

  // Tracks

  async publish({ track: original, ...info }) {
    const { connection } = this.publisher;
    const track = original.clone();
    this.send('addTrack', { cid: track.id, ...info });
    const isPublished = () => this.published.some(({ cid }) => cid === track.id);
    await until(() => isPublished() && connection.signalingState === 'stable', 10, 'publish');
    connection.addTransceiver(track, { direction: 'sendonly' });
    await this.offer();
  }

  updateTracks(participants) {
    for (const { identity, state, tracks } of participants) {
      if (state === ParticipantState.DISCONNECTED) this.application.handleDeparture?.(identity);
      if (this.application.hears(identity)) this.remoteTracks.set(identity, tracks);
    }
    if (this.subscription) this.subscribe();
  }

  /** Requests each track only once, because a repeated request could hide a lost subscription. */
  subscribe() {
    const trackSids = [...this.remoteTracks.values()].flat().map(({ sid }) => sid);
    const added = trackSids.filter((sid) => !this.subscription?.trackSids.includes(sid));
    this.subscription = { subscribe: true, trackSids };
    if (added.length > 0) this.send('subscription', { subscribe: true, trackSids: added });
  }

  handleTrack({ receiver, track, streams }) {
    for (const [identity, tracks] of this.remoteTracks) {
      const info = tracks.find(({ sid }) => streams[0]?.id.endsWith(sid) || track.id === sid);
      if (info) return this.application.play(receiver, info.name, identity);
    }
    this.reportEvent('unknown-track');
  }

  // Signalling

  /** Opens a socket, and returns its first response. Later responses wait for `releaseResponses`. */
  connect(parameters) {
    this.disconnect();
    const first = Promise.withResolvers();
    let hasResponse = false;
    let queue = new Promise((resolve) => (this.releaseResponses = resolve));

    const receive = (bytes) => {
      if (socket !== this.socket) return;
      const { message } = SignalResponse.fromBinary(bytes);
      if (message.case === 'leave') {
        this.handleLeave(message.value);
        first.reject(new Error('refused'));
      } else if (hasResponse) {
        queue = queue.then(() => this.handleResponse(message)).catch((error) => this.reportEvent(`error:${error.message}`));
      } else {
        first.resolve(message.value);
      }
      hasResponse = true;
    };
    const end = () => {
      if (socket !== this.socket) return;
      first.reject(new Error('closed'));
      this.recover('socket');
    };

    const url = `${this.application.url}/rtc?access_token=${this.token}&auto_subscribe=0&${this.query}${parameters}`;
    const socket = this.openSocket(url, receive, end);
    this.socket = socket;
    setTimeout(() => first.reject(new Error('no-response')), 10_000);
    return first.promise;
  }

  openSocket(url, receive, end) {
    const socket = new WebSocket(url);
    socket.binaryType = 'arraybuffer';
    socket.onmessage = ({ data }) => receive(new Uint8Array(data));
    socket.onclose = ({ code }) => end(code);
    return {
      send(bytes) {
        if (socket.readyState === WebSocket.OPEN) socket.send(bytes);
      },
      close: () => socket.close(NORMAL_CLOSURE),
    };
  }

  disconnect() {
    clearInterval(this.pingTimer);
    this.stopPongTimer();
    this.socket?.close();
    this.socket = null;
  }

  send(name, value) {
    this.socket?.send(new SignalRequest({ message: { case: name, value } }).toBinary());
  }

  async handleResponse({ case: name, value }) {
    switch (name) {
      case 'offer':
        await this.answer(value);
        break;
      case 'answer':
        if (!value.id || value.id === this.offerId) await this.publisher.setRemoteDescription(value);
        break;
      case 'trickle': {
        const transport = value.target === SignalTarget.SUBSCRIBER ? this.subscriber : this.publisher;
        await transport.addCandidate(JSON.parse(value.candidateInit));
        break;
      }
      case 'update':
        this.updateTracks(value.participants);
        break;
      case 'trackPublished':
        this.published.push(value);
        break;
      case 'refreshToken':
        this.token = value;
        break;
      case 'pongResp':
        this.handlePong();
        break;
    }
  }

  startPings() {
    this.pingTimer = setInterval(() => {
      const timestamp = BigInt(Date.now());
      this.send('ping', timestamp);
      this.send('pingReq', { timestamp });
      this.startPongTimer();
    }, this.joined.pingInterval * 1000);
  }

  startPongTimer() {
    this.pongTimer ??= setTimeout(() => this.handlePingTimeout(), this.joined.pingTimeout * 1000);
  }

  stopPongTimer() {
    clearTimeout(this.pongTimer);
    this.pongTimer = null;
  }

  handlePong() {
    this.stopPongTimer();
  }

  // Recovery

  handlePingTimeout() {
    this.recover('ping');
  }

  handleBrokenTransport(state, reason) {
    this.recover(`ice-${state}`, reason);
  }

  handleLeave({ action }) {
    this.reportEvent(`leave-${LeaveAction[action]}`);
    if (action === LeaveAction.DISCONNECT) {
      this.giveUp();
    } else {
      this.mustJoin = action === LeaveAction.RECONNECT;
      this.recoverAfterLeave();
    }
  }

  recoverAfterLeave() {
    this.recover('leave');
  }

  async recover(cause, reason = ReconnectReason.RR_SIGNAL_DISCONNECTED) {
    if (this.isRecovering) return;
    this.isRecovering = true;
    this.reportEvent(cause);
    this.application.handleRecovery?.('reconnecting');
    for (const [attempt, delay] of this.retryDelaysMs.entries()) {
      await sleep(delay);
      try {
        if (this.mustJoin || attempt >= this.resumeAttempts) await this.join();
        else await this.resume(reason);
        this.isRecovering = false;
        this.mustJoin = false;
        this.application.handleRecovery?.('reconnected');
        return;
      } catch (error) {
        this.reportEvent(error.message);
      }
    }
    this.giveUp();
  }

  giveUp() {
    // This prevents any further recovery.
    this.isRecovering = true;
    this.disconnect();
    this.reportEvent('disconnected');
  }

  /** Opens the socket of a resume. Returns the number of the last packet that the server has. */
  async reconnect(parameters = '') {
    const response = await this.connect(`&reconnect=1&sid=${this.joined.participant.sid}${parameters}`);
    for (const { connection } of [this.publisher, this.subscriber]) connection.setConfiguration(this.configuration(response));
    return response.lastMessageSeq;
  }

  /** All three SDKs list only the channels of the publisher connection. */
  sendSyncState() {
    this.send('syncState', {
      answer: this.subscriber.connection.localDescription.toJSON(),
      offer: this.subscriber.connection.remoteDescription.toJSON(),
      subscription: this.subscription,
      publishTracks: this.published,
      dataChannels: ['_reliable', '_lossy'].map((label) => ({ label, id: this.channels[label].id })),
      datachannelReceiveStates: [...this.receivedSequences].map(([publisherSid, lastSeq]) => ({ publisherSid, lastSeq })),
    });
  }

  // Data

  sendPacket(name, value) {
    const sequence = this.sentPackets.length + 1;
    const bytes = new DataPacket({ sequence, destinationIdentities: this.application.recipients, value: { case: name, value } }).toBinary();
    this.sentPackets.push(bytes);
    if (this.channels._reliable.readyState === 'open') this.transmit(bytes);
  }

  transmit(bytes) {
    this.channels._reliable.send(bytes);
  }

  resendAfter(sequence) {
    for (const bytes of this.sentPackets.slice(sequence)) this.channels._reliable.send(bytes);
  }

  handlePacket({ sequence, participantSid, participantIdentity, value: { case: name, value } }) {
    if (sequence) {
      if (sequence <= this.receivedSequences.get(participantSid)) return;
      this.receivedSequences.set(participantSid, sequence);
    }
    if (name === 'user') {
      this.application.receive(value.payload, participantIdentity);
    } else if (name === 'rpcRequest') {
      this.sendPacket('rpcAck', { requestId: value.id });
      this.sendPacket('rpcResponse', { requestId: value.id, value: { case: 'payload', value: 'ok' } });
    }
  }
}

class Android extends Phone {
  query = 'protocol=13&sdk=android&version=2.27.0&os=android';
  retryDelaysMs = [100, 300, 300, 500, 500, 500];
  brokenStates = ['failed'];

  async start() {
    this.okhttp = new WebSocket(`ws://${location.host}/okhttp`);
    await new Promise((resolve) => this.okhttp.addEventListener('message', resolve, { once: true }));
    await super.start();
  }

  /** Uses the real OkHttp, through ../java/Sockets.java. */
  openSocket(url, receive, end) {
    const id = crypto.randomUUID();
    this.okhttp.addEventListener('message', ({ data }) => {
      const [socketId, event, payload] = data.split(' ');
      if (socketId !== id) return;
      if (event === 'end') end();
      else receive(Uint8Array.fromBase64(payload));
    });
    this.okhttp.send(`${id} open ${url}`);
    return {
      send: (bytes) => this.okhttp.send(`${id} send ${bytes.toBase64()}`),
      close: () => this.okhttp.send(`${id} close`),
    };
  }

  setAttributes(attributes) {
    if (!this.isRecovering) super.setAttributes(attributes);
  }

  /** OkHttp waits 60 s for the server's close frame, and only then reports the end. */
  handlePingTimeout() {
    this.socket.close();
  }

  /** The SDK waits for the socket to end. */
  recoverAfterLeave() {}

  /** Only this SDK sends pings after a resume. */
  async resume() {
    const lastSequence = await this.reconnect();
    this.releaseResponses();
    this.startPings();
    this.subscriber.isRestarting = true;
    this.sendSyncState();
    await sleep(20);
    await this.offer({ iceRestart: true });
    await Promise.all([this.publisher.connected(20), this.subscriber.connected(20)]);
    this.resendAfter(lastSequence);
  }
}

class Swift extends Phone {
  query = 'protocol=16&sdk=swift&version=2.16.0&os=iOS';
  retryDelaysMs = [0, 300, 3400, 4500, 5300, 5900, 6300, 6600, 6800, 7000];
  resumeAttempts = 9;
  channelLabels = ['_reliable', '_lossy', '_data_track'];

  join() {
    this.sentPackets = [];
    this.receivedSequences.clear();
    return super.join();
  }

  /** The SDK ignores a close frame. */
  openSocket(url, receive, end) {
    return super.openSocket(url, receive, (code) => {
      if (code === NO_CLOSE_FRAME) end();
    });
  }

  /** The SDK sends its state only once its subscriber connection works. */
  async resume() {
    const lastSequence = await this.reconnect();
    this.releaseResponses();
    this.resendAfter(lastSequence);
    await this.subscriber.connected(10);
    this.sendSyncState();
    this.subscriber.isRestarting = true;
    await this.offer({ iceRestart: true });
    await this.publisher.connected(10);
  }
}

class Flutter extends Phone {
  query = 'protocol=16&sdk=flutter&version=2.11.0&os=android';
  retryDelaysMs = [0, 300, 1200, 2700, 4800];
  channelLabels = ['_lossy', '_reliable'];
  hasOfferIds = false;
  lastTransmitted = 0;

  handlePong() {
    super.handlePong();
    this.startPongTimer();
  }

  handleBrokenTransport(state, reason) {
    if (state === 'failed') this.mustJoin = true;
    super.handleBrokenTransport(state, reason);
  }

  /** Up to version 2.12, the SDK joins again after any `leave`. */
  recoverAfterLeave() {
    this.mustJoin = true;
    super.recoverAfterLeave();
  }

  transmit(bytes) {
    if (this.isRecovering) return;
    super.transmit(bytes);
    this.lastTransmitted = this.sentPackets.length;
  }

  async resume(reason) {
    const lastSequence = await this.reconnect(`&reconnect_reason=${reason}`);
    this.releaseResponses();
    // The SDK keeps no copy of a packet that it has passed to SCTP.
    if (lastSequence) this.resendAfter(Math.max(lastSequence, this.lastTransmitted));
    this.sendSyncState();
    await this.offer({ iceRestart: true });
    await this.subscriber.connected(10);
  }
}

export const STAND_INS = { android: Android, swift: Swift, flutter: Flutter };
