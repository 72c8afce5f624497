// Tests audio, video, data and metadata between @livekit/rtc-node clients on two nodes.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import {
  AudioFrame,
  AudioSource,
  AudioStream,
  LocalAudioTrack,
  LocalVideoTrack,
  Room,
  RoomEvent,
  TrackKind,
  TrackPublishOptions,
  TrackSource,
  VideoBufferType,
  VideoFrame,
  VideoRotation,
  VideoSource,
  VideoStream,
  dispose,
} from '@livekit/rtc-node';
import { AccessToken, RoomServiceClient } from 'livekit-server-sdk';

const nodes = JSON.parse(process.env.FLOTILLA_NODES ?? '[]');
assert.equal(nodes.length, 3, 'FLOTILLA_NODES names the three nodes');
const [key, secret] = ['devkey', 'secret'];

after(async () => dispose());

async function token(room, identity) {
  const made = new AccessToken(key, secret, { identity });
  made.addGrant({ roomJoin: true, room, canUpdateOwnMetadata: true });
  return made.toJwt();
}

async function until(condition, seconds, what) {
  const deadline = Date.now() + seconds * 1000;
  while (Date.now() < deadline) {
    const value = condition();
    if (value) return value;
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
  throw new Error(`timed out after ${seconds} s: ${what}`);
}

async function join(node, name, identity) {
  const seen = { loud: 0, frames: 0, size: null, data: [] };
  const room = new Room();
  room.on(RoomEvent.TrackSubscribed, async (track) => {
    if (track.kind === TrackKind.KIND_AUDIO) {
      for await (const frame of new AudioStream(track, 48000, 1)) {
        if (frame.data.some((sample) => Math.abs(sample) > 2000)) seen.loud += 1;
      }
    } else {
      for await (const { frame, rotation } of new VideoStream(track)) {
        seen.frames += 1;
        seen.size = [frame.width, frame.height];
        seen.rotation = rotation;
      }
    }
  });
  room.on(RoomEvent.DataReceived, (payload, participant, _kind, topic) => {
    seen.data.push([new TextDecoder().decode(payload), participant?.identity, topic]);
  });
  await room.connect(node.url, await token(name, identity), { autoSubscribe: true, dynacast: true });
  return { room, seen };
}

async function publish(room, stop, rotation = VideoRotation.VIDEO_ROTATION_0) {
  const audio = new AudioSource(48000, 1);
  const video = new VideoSource(320, 180);
  const options = (source) => new TrackPublishOptions({ source, simulcast: false });
  const local = room.localParticipant;
  await local.publishTrack(
    LocalAudioTrack.createAudioTrack('tone', audio),
    options(TrackSource.SOURCE_MICROPHONE),
  );
  await local.publishTrack(
    LocalVideoTrack.createVideoTrack('grey', video),
    options(TrackSource.SOURCE_CAMERA),
  );
  const samples = new Int16Array(480).map((_, n) => 12000 * Math.sin((2 * Math.PI * 500 * n) / 48000));
  // The audio loop runs detached, so `publish` returns once the tracks are published.
  void (async () => {
    while (!stop.aborted) await audio.captureFrame(new AudioFrame(samples, 48000, 1, 480));
  })();
  let count = 0;
  const timer = setInterval(() => {
    const data = new Uint8Array((320 * 180 * 3) / 2).fill(128);
    data.fill((count += 7) % 256, 0, 320 * 90);
    video.captureFrame(new VideoFrame(data, 320, 180, VideoBufferType.I420), 0n, rotation);
  }, 66);
  stop.addEventListener('abort', () => clearInterval(timer));
}

test('two rtc-node clients exchange media, data and metadata across nodes', { timeout: 90_000 }, async () => {
  const name = `rtc-node-${Date.now()}`;
  const stop = new AbortController();
  const one = await join(nodes[0], name, 'one');
  const two = await join(nodes[2], name, 'two');
  try {
    await publish(one.room, stop.signal);
    await publish(two.room, stop.signal);
    for (const { seen } of [one, two]) {
      await until(() => seen.loud >= 20, 20, 'audio arrives');
      await until(() => seen.frames >= 20, 20, 'frames arrive');
      assert.deepEqual(seen.size, [320, 180]);
    }

    const bytes = new TextEncoder();
    for (let count = 0; count < 500; count += 1) {
      await one.room.localParticipant.publishData(bytes.encode(String(count)), {
        reliable: true,
        topic: 'count',
      });
    }
    await until(() => two.seen.data.length >= 500, 30, 'all data arrives');
    assert.deepEqual(
      two.seen.data,
      Array.from({ length: 500 }, (_, count) => [String(count), 'one', 'count']),
    );

    await one.room.localParticipant.updateMetadata('captain');
    await until(
      () => two.room.remoteParticipants.get('one')?.metadata === 'captain',
      5,
      'metadata arrives',
    );
  } finally {
    stop.abort();
    await one.room.disconnect();
    await two.room.disconnect();
  }
});

// Firefox and recorders ignore the rotation in an RTP header extension, so the publisher must rotate its frames.
test('the coded picture of an upright phone is upright', { timeout: 60_000 }, async () => {
  const name = `rotation-${Date.now()}`;
  const stop = new AbortController();
  const phone = await join(nodes[0], name, 'phone');
  const { room, seen } = await join(nodes[1], name, 'viewer');
  try {
    await publish(phone.room, stop.signal, VideoRotation.VIDEO_ROTATION_90);
    await until(() => seen.frames >= 5, 20, 'frames arrive');
    assert.deepEqual([seen.size, seen.rotation], [[180, 320], VideoRotation.VIDEO_ROTATION_0]);
  } finally {
    stop.abort();
    await phone.room.disconnect();
    await room.disconnect();
  }
});

test('livekit-server-sdk sees and changes rooms through any node', { timeout: 30_000 }, async () => {
  const name = `server-sdk-${Date.now()}`;
  const first = new RoomServiceClient(nodes[0].url, key, secret);
  const third = new RoomServiceClient(nodes[2].url, key, secret);
  const made = await first.createRoom({ name, emptyTimeout: 60, metadata: 'a' });
  assert.match(made.sid, /^RM_/);
  assert.deepEqual((await third.listRooms([name])).map((room) => room.sid), [made.sid]);
  await third.updateRoomMetadata(name, 'b');
  assert.equal((await first.listRooms([name]))[0]?.metadata, 'b');
  await third.deleteRoom(name);
  assert.deepEqual(await first.listRooms([name]), []);
});
