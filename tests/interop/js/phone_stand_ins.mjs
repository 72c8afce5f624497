// Stand-ins for LiveKit's SDKs for Android 2.32.0, Swift 2.21.0 and Flutter 2.16.0. phone_page.mjs and agent_page.mjs run them.
//
// Each drives Chromium's libwebrtc in the order that its SDK uses. If the two differ, the SDK's source is right.
// `Phone` has the shared behaviour, and each subclass has the differences of one SDK.
// The token is in the URL, because a page cannot set the header that the SDKs use.

import {
  ClientInfo_Capability as Capability,
  ClientInfo_SDK as Sdk,
  DataPacket,
  JoinRequest,
  LeaveRequest_Action as LeaveAction,
  ParticipantInfo_State as ParticipantState,
  ReconnectReason,
  SignalRequest,
  SignalResponse,
  SignalTarget,
  WrappedJoinRequest,
  WrappedJoinRequest_Compression as Compression,
} from '@livekit/protocol';

const NORMAL_CLOSURE = 1000;
const DIAL_TIMEOUT_MS = 10_000;
const NEGOTIATION_DELAY_MS = 20;
/** The SDKs report 2. Peers would then send RPC as data streams, which the stand-ins do not read and the server only forwards. */
const CLIENT_PROTOCOL = 0;
const DOWN_STATES = ['disconnected', 'failed'];

/** A failure of the signal connection, which leaves the peer connections usable. */
class SignalError extends Error {}

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

async function until(condition, seconds, what) {
  const deadline = Date.now() + seconds * 1000;
  while (!condition()) {
    if (Date.now() > deadline) throw new Error(`timeout:${what}`);
    await sleep(20);
  }
}

const randomBetween = (low, high) => low + Math.random() * (high - low);

const gzip = (bytes) => new Response(new Blob([bytes]).stream().pipeThrough(new CompressionStream('gzip'))).bytes();

const iceUsername = ({ sdp }) => sdp.match(/^a=ice-ufrag:(\S+)/m)[1];

/** A peer connection that queues remote candidates until it has their description. */
class Transport {
  queued = [];
  isRestarting = false;
  offerId = 0;
  /** The offer in the join request. It becomes the local description only when its answer arrives. */
  earlyOffer = null;
  /** Whether another offer must follow the next answer. */
  owesOffer = false;
  /** Whether the state `connected` is more recent than any of `DOWN_STATES`. */
  isUp = false;
  downCount = 0;
  turn = Promise.resolve();

  constructor(configuration) {
    this.connection = new RTCPeerConnection(configuration);
    this.connection.addEventListener('connectionstatechange', () => {
      if (this.isConnected) {
        this.isUp = true;
      } else if (DOWN_STATES.includes(this.connection.connectionState)) {
        this.isUp = false;
        this.downCount += 1;
      }
    });
  }

  get isConnected() {
    return this.connection.connectionState === 'connected';
  }

  /** Runs the steps of negotiations one at a time. */
  inTurn(step) {
    const result = this.turn.then(step);
    this.turn = result.catch(() => {});
    return result;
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
    return until(() => this.isConnected, seconds, 'ice');
  }

  /** Whether the connection runs on a candidate pair with the credentials of its latest, answered offer. */
  usesNewestCredentials() {
    const { signalingState, sctp, localDescription, remoteDescription } = this.connection;
    const pair = sctp.transport.iceTransport.getSelectedCandidatePair();
    return (
      this.isConnected &&
      signalingState === 'stable' &&
      pair?.local.usernameFragment === iceUsername(localDescription) &&
      (!pair.remote.usernameFragment || pair.remote.usernameFragment === iceUsername(remoteDescription))
    );
  }
}

/**
 * A subclass defines `clientInfo`, `attempts`, `retryDelayMs`, `mayResumeAfter` and `resume`.
 * The application gives the `tracks` to publish, says whom it `hears`, and may name the `recipients` of its messages.
 */
class Phone {
  /** With one peer connection, the path is /rtc/v1, and there is no `subscriber`. */
  hasOneConnection = true;
  offersInJoinRequest = true;
  compressesJoinRequest = true;
  reportsReconnectReason = false;
  brokenStates = DOWN_STATES;
  channelLabels = ['_reliable', '_lossy', '_data_track'];
  /** How long the first response may take once the socket is open. */
  responseTimeoutMs = 10_000;

  sentPackets = [];
  receivedSequences = new Map();
  remoteTracks = new Map();
  hasSignalling = false;
  isRecovering = false;
  mustJoin = false;
  hasEnded = false;

  constructor(application) {
    this.application = application;
    this.token = application.token;
  }

  get primary() {
    return this.subscriber ?? this.publisher;
  }

  get transports() {
    return [this.publisher, this.subscriber].filter(Boolean);
  }

  async start() {
    await this.join();
    await until(() => this.channels._reliable.readyState === 'open', 20, 'channel');
  }

  leave() {
    this.send('leave', {});
    this.hasEnded = true;
    this.disconnect();
    for (const { connection } of this.transports) connection.close();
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

  reportError(error) {
    this.reportEvent(`error:${error.message}`);
  }

  // Joining

  async join() {
    clearTimeout(this.negotiationTimer);
    for (const { connection } of this.transports) connection.close();
    this.subscription = null;
    this.publisher = this.createTransport(SignalTarget.PUBLISHER, ReconnectReason.RR_PUBLISHER_FAILED);
    this.subscriber = this.hasOneConnection ? null : this.createTransport(SignalTarget.SUBSCRIBER, ReconnectReason.RR_SUBSCRIBER_FAILED);
    this.primary.connection.ontrack = (event) => this.handleTrack(event);
    this.primary.connection.ondatachannel = ({ channel }) => this.acceptChannel(channel);
    this.channels = {};
    for (const label of this.channelLabels) {
      const options = label === '_reliable' ? {} : { ordered: false, maxRetransmits: 0 };
      this.channels[label] = this.publisher.connection.createDataChannel(label, options);
      this.readOwnChannel(this.channels[label]);
    }

    let publisherOffer;
    if (this.hasOneConnection && this.offersInJoinRequest) {
      this.publisher.earlyOffer = await this.publisher.connection.createOffer();
      publisherOffer = { type: 'offer', sdp: this.publisher.earlyOffer.sdp, id: ++this.publisher.offerId };
    }
    this.joined = await this.connect({ publisherOffer });
    this.configure(this.joined);
    this.startPings();
    this.updateTracks(this.joined.otherParticipants);

    this.releaseResponses();
    if (!publisherOffer) await this.offer();
    await this.primary.connected(20);
    this.subscribe();
    this.published = [];
    for (const track of this.application.tracks) await this.publish(track);
  }

  createTransport(target, failureReason) {
    const transport = new Transport({});
    const { connection } = transport;
    connection.onicecandidate = ({ candidate }) => {
      if (candidate) this.send('trickle', { candidateInit: JSON.stringify(candidate), target });
    };
    connection.onconnectionstatechange = () => this.handleState(transport, connection.connectionState, failureReason);
    return transport;
  }

  configure({ iceServers }) {
    if (!this.application.isRelayed) return;
    for (const { connection } of this.transports) connection.setConfiguration({ iceServers, iceTransportPolicy: 'relay' });
  }

  // Negotiation

  /** Makes an offer shortly. A later call replaces this one, including its options. */
  negotiate(options) {
    clearTimeout(this.negotiationTimer);
    this.negotiationTimer = setTimeout(() => this.offer(options).catch((error) => this.handleFailedOffer(error)), NEGOTIATION_DELAY_MS);
  }

  offer({ iceRestart = false } = {}) {
    const { publisher } = this;
    const { connection } = publisher;
    return publisher.inTurn(async () => {
      if (iceRestart) publisher.isRestarting = true;
      if (publisher.earlyOffer || connection.signalingState === 'have-local-offer') {
        if (!iceRestart || !connection.remoteDescription) {
          publisher.owesOffer = true;
          return;
        }
        await this.abandonOffer();
      }
      const offer = await connection.createOffer({ iceRestart });
      await connection.setLocalDescription(offer);
      this.send('offer', { type: 'offer', sdp: offer.sdp, id: ++publisher.offerId });
    });
  }

  /** The SDKs apply the previous answer instead of a rollback. That fails if the pending offer adds a section. */
  async abandonOffer() {
    const { connection } = this.publisher;
    await connection.setRemoteDescription(connection.remoteDescription);
  }

  handleFailedOffer(error) {
    this.reportError(error);
  }

  async handleAnswer(answer) {
    const { publisher } = this;
    const owesOffer = await publisher.inTurn(async () => {
      if (answer.id && answer.id !== publisher.offerId) return false;
      if (publisher.earlyOffer) await publisher.connection.setLocalDescription(publisher.earlyOffer);
      publisher.earlyOffer = null;
      await publisher.setRemoteDescription(answer);
      const isOwed = publisher.owesOffer;
      publisher.owesOffer = false;
      return isOwed;
    });
    if (owesOffer) await this.offer();
  }

  async handleOffer(offer) {
    const { connection } = this.subscriber;
    await this.subscriber.setRemoteDescription(offer);
    await connection.setLocalDescription();
    this.send('answer', { type: 'answer', sdp: connection.localDescription.sdp, id: offer.id });
  }

  addSections({ numAudios, numVideos }) {
    for (const kind of [...Array(numAudios).fill('audio'), ...Array(numVideos).fill('video')]) {
      this.publisher.connection.addTransceiver(kind, { direction: 'recvonly' });
    }
    this.negotiate();
  }

  // Tracks

  async publish({ track: original, ...info }) {
    const { connection } = this.publisher;
    const track = original.clone();
    this.send('addTrack', { cid: track.id, ...info });
    await until(() => this.published.some(({ cid }) => cid === track.id), 10, 'publish');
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

  /** Returns the path and query for the fields of a `JoinRequest`. */
  async target(fields) {
    const { sdk, capabilities, clientProtocol, ...info } = this.clientInfo;
    if (!this.hasOneConnection) {
      const query = new URLSearchParams({
        ...info,
        sdk: Sdk[sdk].toLowerCase(),
        client_protocol: clientProtocol,
        capabilities: capabilities.map((capability) => Capability[capability]).join(),
        auto_subscribe: 0,
        ...(fields.reconnect && { reconnect: 1, sid: fields.participantSid }),
        ...(fields.reconnect && this.reportsReconnectReason && { reconnect_reason: fields.reconnectReason }),
      });
      return `/rtc?${query}`;
    }
    const plain = new JoinRequest({ ...fields, clientInfo: this.clientInfo, connectionSettings: { autoSubscribe: false } }).toBinary();
    const packed = this.compressesJoinRequest ? await gzip(plain) : plain;
    const wrapped = packed.length < plain.length ? { joinRequest: packed, compression: Compression.GZIP } : { joinRequest: plain };
    return `/rtc/v1?join_request=${new WrappedJoinRequest(wrapped).toBinary().toBase64({ alphabet: 'base64url' })}`;
  }

  /** Opens a socket, and returns its join or reconnect response. Later responses wait for `releaseResponses`. */
  async connect(fields) {
    this.disconnect();
    const url = `${this.application.url}${await this.target(fields)}&access_token=${this.token}`;
    const first = Promise.withResolvers();
    let queue = new Promise((resolve) => (this.releaseResponses = resolve));
    let isOpen = false;
    let timer;

    const giveUpAfter = (milliseconds) => {
      clearTimeout(timer);
      timer = setTimeout(() => {
        if (socket === this.socket) this.disconnect();
        first.reject(new SignalError('no-response'));
      }, milliseconds);
    };
    const open = () => {
      isOpen = true;
      giveUpAfter(this.responseTimeoutMs);
    };
    const receive = (bytes) => {
      if (socket !== this.socket) return;
      const { message } = SignalResponse.fromBinary(bytes);
      if (message.case === 'leave') {
        this.handleLeave(message.value);
        first.reject(new SignalError('refused'));
      } else if (this.hasSignalling) {
        queue = queue.then(() => this.handleResponse(message)).catch((error) => this.reportError(error));
      } else if (message.case === 'join' || message.case === 'reconnect') {
        this.hasSignalling = true;
        first.resolve(message.value);
      }
    };
    const end = () => {
      if (socket !== this.socket) return;
      this.hasSignalling = false;
      first.reject(new SignalError(isOpen ? 'closed' : 'unreachable'));
      this.recover('socket');
    };

    const socket = this.openSocket(url, { open, receive, end });
    this.socket = socket;
    giveUpAfter(DIAL_TIMEOUT_MS);
    return first.promise.finally(() => clearTimeout(timer));
  }

  openSocket(url, { open, receive, end }) {
    const socket = new WebSocket(url);
    socket.binaryType = 'arraybuffer';
    socket.onopen = open;
    socket.onmessage = ({ data }) => receive(new Uint8Array(data));
    socket.onclose = end;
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
    this.hasSignalling = false;
  }

  requireSignalling() {
    if (!this.hasSignalling) throw new SignalError('closed');
  }

  send(name, value) {
    if (this.hasSignalling) this.socket.send(new SignalRequest({ message: { case: name, value } }).toBinary());
  }

  async handleResponse({ case: name, value }) {
    switch (name) {
      case 'offer':
        if (this.subscriber) await this.handleOffer(value);
        break;
      case 'answer':
        await this.handleAnswer(value);
        break;
      case 'mediaSectionsRequirement':
        if (this.hasOneConnection) this.addSections(value);
        break;
      case 'trickle': {
        const transport = value.target === SignalTarget.SUBSCRIBER ? this.primary : this.publisher;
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
    this.disconnect();
    this.recover('ping');
  }

  handleState(_transport, state, reason) {
    if (this.brokenStates.includes(state)) this.recover(`ice-${state}`, reason);
  }

  handleLeave({ action }) {
    this.reportEvent(`leave-${LeaveAction[action]}`);
    if (action === LeaveAction.DISCONNECT) {
      this.giveUp();
    } else {
      this.mustJoin ||= action === LeaveAction.RECONNECT;
      this.recoverAfterLeave();
    }
  }

  recoverAfterLeave() {
    this.recover('leave');
  }

  async recover(cause, reason = ReconnectReason.RR_SIGNAL_DISCONNECTED) {
    if (this.isRecovering || this.hasEnded) return;
    this.isRecovering = true;
    this.reportEvent(cause);
    this.application.handleRecovery?.('reconnecting');
    const start = Date.now();
    let failure = null;
    for (let attempt = 0; attempt < this.attempts; attempt += 1) {
      await sleep(this.retryDelayMs(attempt));
      if (this.hasEnded) return;
      if (failure && !this.mayResumeAfter(failure, Date.now() - start)) this.mustJoin = true;
      try {
        if (this.mustJoin) await this.join();
        else await this.resume(reason);
        this.isRecovering = false;
        this.mustJoin = false;
        this.handleRecovered();
        return;
      } catch (error) {
        failure = error;
        this.reportEvent(error.message);
      }
    }
    this.giveUp();
  }

  handleRecovered() {
    this.application.handleRecovery?.('reconnected');
  }

  giveUp() {
    this.hasEnded = true;
    this.disconnect();
    this.reportEvent('disconnected');
  }

  /** Opens the socket of a resume. Returns the number of the last packet that the server has. */
  async reconnect(reconnectReason = ReconnectReason.RR_SIGNAL_DISCONNECTED) {
    const response = await this.connect({ reconnect: true, participantSid: this.joined.participant.sid, reconnectReason });
    this.configure(response);
    return response.lastMessageSeq;
  }

  /** All three SDKs list only two channels, both of the publisher connection. */
  sendSyncState() {
    const { localDescription, remoteDescription } = this.primary.connection;
    const [offer, answer] = this.hasOneConnection ? [localDescription, remoteDescription] : [remoteDescription, localDescription];
    this.send('syncState', {
      offer: offer.toJSON(),
      answer: answer.toJSON(),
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

  /** With two connections, each message makes the SDK negotiate if the publisher connection is down. */
  transmit(bytes) {
    if (this.subscriber && DOWN_STATES.includes(this.publisher.connection.connectionState)) this.negotiate();
    this.channels._reliable.send(bytes);
  }

  resendAfter(sequence) {
    for (const bytes of this.sentPackets.slice(sequence)) this.channels._reliable.send(bytes);
  }

  readOwnChannel(channel) {
    this.readChannel(channel, this.receivedSequences);
  }

  /** Handles a channel that the server has opened. */
  acceptChannel(channel) {
    if (this.subscriber) this.readChannel(channel, this.receivedSequences);
  }

  readChannel(channel, sequences) {
    if (channel.label === '_data_track') return;
    channel.onmessage = ({ data }) => this.handlePacket(DataPacket.fromBinary(new Uint8Array(data)), sequences);
  }

  handlePacket({ sequence, participantSid, participantIdentity, value: { case: name, value } }, sequences) {
    if (sequence && participantSid) {
      if (sequence <= sequences.get(participantSid)) return;
      sequences.set(participantSid, sequence);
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
  static RETRY_DELAYS_MS = [100, 300, 300, 500, 500, 500, 1200, 2700, 4800, ...Array(8).fill(5000)];
  static RESUME_WINDOW_MS = 10_000;

  clientInfo = {
    sdk: Sdk.ANDROID,
    version: '2.32.0',
    os: 'android',
    protocol: 13,
    clientProtocol: CLIENT_PROTOCOL,
    capabilities: [Capability.CAP_PACKET_TRAILER, Capability.CAP_COMPRESSION_DEFLATE_RAW],
  };
  attempts = Android.RETRY_DELAYS_MS.length;
  brokenStates = ['failed'];

  async start() {
    this.okhttp = new WebSocket(`ws://${location.host}/okhttp`);
    await new Promise((resolve) => this.okhttp.addEventListener('message', resolve, { once: true }));
    await super.start();
  }

  /** Uses the real OkHttp, through ../java/Sockets.java. One timeout covers the connection and its first response. */
  openSocket(url, { receive, end }) {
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

  negotiate() {
    if (this.hasSignalling) super.negotiate({ iceRestart: this.isRecovering && this.restartsIce });
  }

  /** Every offer of a resume restarts ICE, until the primary connection reports `connected` or `failed`. */
  handleState(transport, state, reason) {
    if (transport === this.primary && ['connected', 'failed'].includes(state)) this.restartsIce = false;
    super.handleState(transport, state, reason);
  }

  /** The SDK makes its new offer even if the previous answer no longer fits. */
  async abandonOffer() {
    await super.abandonOffer().catch(() => {});
  }

  retryDelayMs(attempt) {
    return Android.RETRY_DELAYS_MS[attempt] * randomBetween(0.5, 1.5);
  }

  mayResumeAfter(failure, elapsedMs) {
    return failure instanceof SignalError && elapsedMs <= Android.RESUME_WINDOW_MS;
  }

  /** A connection that still seems to work ends the resume, even before its offer is out. */
  async resume() {
    this.restartsIce = true;
    if (this.subscriber) this.subscriber.isRestarting = true;
    const lastSequence = await this.reconnect();
    this.releaseResponses();
    this.startPings();
    this.sendSyncState();
    this.negotiate();
    await until(() => this.transports.every((transport) => transport.isConnected), 20, 'ice');
    this.requireSignalling();
    this.resendAfter(lastSequence);
  }
}

class Swift extends Phone {
  clientInfo = {
    sdk: Sdk.SWIFT,
    version: '2.21.0',
    os: 'iOS',
    protocol: 16,
    clientProtocol: CLIENT_PROTOCOL,
    capabilities: [Capability.CAP_COMPRESSION_DEFLATE_RAW],
  };
  attempts = 10;
  responseTimeoutMs = 7000;

  join() {
    this.sentPackets = [];
    this.receivedSequences.clear();
    this.ownChannelSequences = new Map();
    return super.join();
  }

  /** The SDK numbers what arrives on its own channels separately, and leaves those numbers out of its state. */
  readOwnChannel(channel) {
    this.readChannel(channel, this.ownChannelSequences);
  }

  acceptChannel(channel) {
    this.readChannel(channel, this.receivedSequences);
  }

  /** The SDK treats the previous answer like a new one, so it stops queueing candidates. */
  async abandonOffer() {
    this.publisher.owesOffer = false;
    await this.publisher.setRemoteDescription(this.publisher.connection.remoteDescription);
  }

  recoverAfterLeave() {
    this.disconnect();
    super.recoverAfterLeave();
  }

  retryDelayMs(attempt) {
    return Math.min(300 * attempt ** 2, 7000) * randomBetween(0.9, 1);
  }

  mayResumeAfter() {
    return false;
  }

  /** The wait fails as soon as the state changes to `disconnected` or `failed`. */
  waitUntilUp(transport) {
    const { downCount } = transport;
    const isUp = () => {
      if (transport.downCount > downCount) throw new Error(`ice-${transport.connection.connectionState}`);
      return transport.isUp;
    };
    return until(isUp, 10, 'ice');
  }

  /** The SDK sends its state and restarts ICE only once its primary connection works. It sends no more pings. */
  async resume() {
    const lastSequence = await this.reconnect();
    this.resendAfter(lastSequence);
    this.releaseResponses();
    await this.waitUntilUp(this.primary);
    this.requireSignalling();
    this.sendSyncState();
    if (this.subscriber) this.subscriber.isRestarting = true;
    await this.offer({ iceRestart: true });
    this.requireSignalling();
    await this.waitUntilUp(this.publisher);
  }
}

class Flutter extends Phone {
  static RETRY_DELAYS_MS = [0, 300, 1200, 2700, 4800, ...Array(5).fill(7000)];

  clientInfo = {
    sdk: Sdk.FLUTTER,
    version: '2.16.0',
    os: 'android',
    protocol: 16,
    clientProtocol: CLIENT_PROTOCOL,
    capabilities: [Capability.CAP_COMPRESSION_DEFLATE_RAW],
  };
  attempts = Flutter.RETRY_DELAYS_MS.length;
  offersInJoinRequest = false;
  compressesJoinRequest = false;
  reportsReconnectReason = true;
  channelLabels = ['_lossy', '_reliable'];
  heldPackets = [];

  join() {
    this.sentPackets = [];
    return super.join();
  }

  /** The timeout counts from the last pong, instead of from the first unanswered ping. */
  startPings() {
    super.startPings();
    this.startPongTimer();
  }

  handlePong() {
    super.handlePong();
    this.startPongTimer();
  }

  handleState(transport, state, reason) {
    if (state === 'failed') this.mustJoin = true;
    super.handleState(transport, state, reason);
  }

  handleFailedOffer(error) {
    super.handleFailedOffer(error);
    this.mustJoin = true;
    this.recover('negotiation');
  }

  /** Messages wait for the end of a recovery. None is sent again, because the SDK keeps no copy of what SCTP has taken. */
  sendPacket(name, value) {
    if (this.isRecovering) this.heldPackets.push([name, value]);
    else super.sendPacket(name, value);
  }

  handleRecovered() {
    for (const packet of this.heldPackets.splice(0)) this.sendPacket(...packet);
    super.handleRecovered();
  }

  retryDelayMs(attempt) {
    return attempt === 0 ? randomBetween(0, 150) : Flutter.RETRY_DELAYS_MS[attempt] * randomBetween(0.5, 1.5);
  }

  /** A timeout or a closed socket allows another resume, but a failed handshake does not. */
  mayResumeAfter(failure) {
    return failure instanceof SignalError && failure.message !== 'unreachable';
  }

  /** The resume ends only when the publisher connection has moved to a pair of its ICE restart. */
  async resume(reason) {
    await this.reconnect(reason);
    this.startPings();
    if (this.hasOneConnection) this.negotiate();
    this.releaseResponses();
    this.sendSyncState();
    await this.offer({ iceRestart: true });
    const isDone = () => {
      if (this.mustJoin) throw new Error('aborted');
      this.requireSignalling();
      return this.primary.isConnected && this.publisher.usesNewestCredentials();
    };
    await until(isDone, 10, 'ice');
  }
}

const withTwoConnections = (StandIn) =>
  class extends StandIn {
    hasOneConnection = false;
  };

/** A final 2 selects two peer connections, which the SDKs offer as an option. */
export const STAND_INS = {
  android: Android,
  swift: Swift,
  flutter: Flutter,
  android2: withTwoConnections(Android),
  swift2: withTwoConnections(Swift),
  flutter2: withTwoConnections(Flutter),
};
