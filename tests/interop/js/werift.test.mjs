// A client on werift, a WebRTC stack in TypeScript, with two peer connections and no LiveKit SDK.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { SignalRequest, SignalResponse } from '@livekit/protocol';
import { AccessToken } from 'livekit-server-sdk';
import { MediaStreamTrack, RTCPeerConnection, RtpHeader, RtpPacket } from 'werift';
import WebSocket from 'ws';

const nodes = JSON.parse(process.env.FLOTILLA_NODES);
const OPUS_SILENCE = Buffer.from([0xf8, 0xff, 0xfe]);

/** Joins and publishes audio. `received` counts the RTP packets from other participants. */
async function join(url, room, identity) {
  const token = new AccessToken('devkey', 'secret', { identity });
  token.addGrant({ room, roomJoin: true });
  const socket = new WebSocket(`${url}/rtc?protocol=9&auto_subscribe=1&access_token=${await token.toJwt()}`);
  const send = (name, value) => socket.send(new SignalRequest({ message: { case: name, value } }).toBinary());
  const config = { iceServers: [], iceAdditionalHostAddresses: ['127.0.0.1'], bundlePolicy: 'max-bundle' };
  const [publisher, subscriber] = [new RTCPeerConnection(config), new RTCPeerConnection(config)];
  const track = new MediaStreamTrack({ kind: 'audio' });
  const { sender } = publisher.addTransceiver(track, { direction: 'sendonly' });
  const describe = async (peer, description) => {
    // werift falls back to a public STUN server if `iceServers` is empty.
    for (const { connection } of peer.iceTransports) connection.stunServer = undefined;
    await peer.setLocalDescription(description);
    send(description.type, { type: description.type, sdp: peer.localDescription.sdp });
  };
  const handlers = {
    join: () => send('addTrack', { cid: sender.trackId, name: 'microphone' }),
    trackPublished: async () => describe(publisher, await publisher.createOffer()),
    answer: (answer) => publisher.setRemoteDescription(answer),
    offer: async (offer) => {
      await subscriber.setRemoteDescription(offer);
      await describe(subscriber, await subscriber.createAnswer());
    },
  };
  let queue = Promise.resolve();
  socket.on('message', (bytes) => {
    const { message } = SignalResponse.fromBinary(bytes);
    queue = queue.then(() => handlers[message.case]?.(message.value));
  });
  let sequenceNumber = 0;
  const timer = setInterval(() => {
    sequenceNumber += 1;
    track.writeRtp(new RtpPacket(new RtpHeader({ sequenceNumber, timestamp: sequenceNumber * 960 }), OPUS_SILENCE));
  }, 20);
  const client = {
    received: 0,
    states: () => [publisher.connectionState, subscriber.connectionState],
    async close() {
      clearInterval(timer);
      socket.removeAllListeners('message');
      await queue;
      send('leave', {});
      await Promise.all([publisher.close(), subscriber.close()]);
    },
  };
  subscriber.onTrack.subscribe((remote) => remote.onReceiveRtp.subscribe(() => (client.received += 1)));
  return client;
}

// The longer stalls exceed the node's first DTLS retransmission timeout.
for (const stall of [0, 120, 250]) {
  test(`clients exchange audio while their event loop stalls for ${stall} ms at a time`, async () => {
    const room = `werift-${stall}`;
    const clients = [await join(nodes[0].url, room, 'alice'), await join(nodes[1].url, room, 'bob')];
    const deadline = Date.now() + 40_000;
    while (clients.some(({ received }) => received < 3)) {
      const states = clients.flatMap((client) => client.states());
      assert.ok(Date.now() < deadline && !states.includes('failed'), `connection states: ${states}`);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, stall);
      await sleep(5);
    }
    await Promise.all(clients.map((client) => client.close()));
  });
}
