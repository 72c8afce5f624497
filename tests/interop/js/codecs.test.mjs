// Codec negotiation with livekit-client in Chromium, using other browsers' codec orders, with one and two peer
// connections. Publisher and subscriber are on different nodes.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { RoomServiceClient } from 'livekit-server-sdk';

import { join, nodes, publishVideo, received } from './call.mjs';
import { until } from './chromium.mjs';

for (const single of [true, false]) {
  const mode = single ? 'one connection' : 'two connections';

  for (const first of ['video/H264', 'video/VP8']) {
    test(`${first} first in the offer keeps each track's codec, ${mode}`, { timeout: 90_000 }, async () => {
      const room = `codecs-${Date.now()}`;
      const publisher = await join(nodes[0], room, 'publisher', { single, first });
      const subscriber = await join(nodes[1], room, 'subscriber', { single });
      await publishVideo(publisher, 'one', 'camera', 'h264');
      await publishVideo(publisher, 'two', 'screen_share', 'vp8');
      assert.deepEqual(await received(subscriber, 'one'), { used: 'video/H264', announced: 'video/H264' });
      assert.deepEqual(await received(subscriber, 'two'), { used: 'video/VP8', announced: 'video/VP8' });
      await publisher.close();
      await subscriber.close();
    });
  }

  test(`a subscriber without the codec gets one subscription error, ${mode}`, { timeout: 90_000 }, async () => {
    const room = `codecs-${Date.now()}`;
    const publisher = await join(nodes[0], room, 'publisher', { single });
    const subscriber = await join(nodes[1], room, 'subscriber', { single, lacking: 'video/H264' });
    const sid = await publishVideo(publisher, 'one', 'camera', 'h264');
    const failed = await until(subscriber, () => window.call.failed[0], null, 20, 'the subscription fails');
    const unsupported = 1; // SE_CODEC_UNSUPPORTED
    assert.deepEqual(failed, { sid, reason: unsupported });
    await publishVideo(publisher, 'two', 'screen_share', 'vp8');
    assert.equal((await received(subscriber, 'two')).used, 'video/VP8');
    assert.equal(await subscriber.evaluate(() => window.call.failed.length), 1, 'the error is reported once');
    await publisher.close();
    await subscriber.close();
  });

  test(`a data track crosses nodes, and a moved page publishes in its new room, ${mode}`, { timeout: 90_000 }, async () => {
    const [from, to] = [`from-${Date.now()}`, `to-${Date.now()}`];
    const mover = await join(nodes[0], from, 'mover', { single });
    const host = await join(nodes[1], to, 'host', { single });
    await publishVideo(mover, 'one', 'camera', 'vp8');
    await mover.evaluate(() => {
      const { call } = window;
      call.room.on(call.sdk.RoomEvent.DataTrackPublished, async (track) => {
        for await (const frame of track.subscribe()) call.frame = [track.info.name, ...frame.payload];
      });
    });
    await host.evaluate(async () => {
      const track = await window.call.room.localParticipant.publishDataTrack({ name: 'pose' });
      setInterval(() => track.tryPush({ payload: Uint8Array.of(1, 2, 3) }), 50);
    });
    await new RoomServiceClient(nodes[2].url.replace('ws', 'http'), 'devkey', 'secret').moveParticipant(from, 'mover', to);
    await received(host, 'one');
    assert.deepEqual(await until(mover, () => window.call.frame, null, 20, 'a frame arrives'), ['pose', 1, 2, 3]);
    assert.equal(await mover.evaluate(() => window.call.room.name), to);
    await host.evaluate(() => {
      const { call } = window;
      call.room.on(call.sdk.RoomEvent.DataReceived, (bytes) => (call.text = new TextDecoder().decode(bytes)));
    });
    await mover.evaluate(() => {
      const channel = window.call.room.engine.pcManager.createPublisherDataChannel('own-label', {});
      channel.onopen = () => channel.send('raw');
    });
    assert.equal(await until(host, () => window.call.text, null, 20, 'a message of a custom channel'), 'raw');
    await mover.close();
    await host.close();
  });

  test(`music arrives in stereo beside speech, ${mode}`, { timeout: 90_000 }, async () => {
    const room = `audio-${Date.now()}`;
    const publisher = await join(nodes[0], room, 'publisher', { single });
    const subscriber = await join(nodes[1], room, 'subscriber', { single });
    await publisher.evaluate(async () => {
      const context = new AudioContext({ sampleRate: 48000 });
      /** Creates an audio track with one tone per channel. */
      const play = (...tones) => {
        const out = new MediaStreamAudioDestinationNode(context, { channelCount: tones.length });
        const merger = new ChannelMergerNode(context, { numberOfInputs: tones.length });
        tones.forEach((frequency, channel) => {
          const tone = new OscillatorNode(context, { frequency });
          tone.connect(new GainNode(context, { gain: 0.3 })).connect(merger, 0, channel);
          tone.start();
        });
        merger.connect(out);
        return out.stream.getAudioTracks()[0];
      };
      const { room } = window.call;
      const speech = { name: 'speech', source: 'microphone', red: false };
      await room.localParticipant.publishTrack(play(600), speech);
      const music = { name: 'music', source: 'screen_share_audio', forceStereo: true };
      await room.localParticipant.publishTrack(play(440, 880), music);
    });
    // The SDK sends audio with RED by default.
    assert.deepEqual(await received(subscriber, 'speech'), { used: 'audio/opus', announced: 'audio/opus' });
    assert.equal((await received(subscriber, 'music')).announced, 'audio/red');
    const heard = await until(
      subscriber,
      () => {
        const { call } = window;
        if (!call.analysers) {
          const [participant] = call.room.remoteParticipants.values();
          const { track } = [...participant.trackPublications.values()].find((one) => one.trackName === 'music');
          const context = new AudioContext({ sampleRate: 48000 });
          const source = context.createMediaStreamSource(new MediaStream([track.mediaStreamTrack]));
          const splitter = new ChannelSplitterNode(context, { numberOfOutputs: 2 });
          source.connect(splitter);
          call.analysers = [0, 1].map((channel) => {
            const analyser = new AnalyserNode(context, { fftSize: 8192 });
            splitter.connect(analyser, channel);
            return analyser;
          });
        }
        const pitches = call.analysers.map((analyser) => {
          const levels = new Float32Array(analyser.frequencyBinCount);
          analyser.getFloatFrequencyData(levels);
          const loudest = levels.reduce((best, level, index) => (level > levels[best] ? index : best), 0);
          return levels[loudest] > -60 ? Math.round((loudest * 48000) / analyser.fftSize) : 0;
        });
        const isNear = (pitch, tone) => Math.abs(pitch - tone) < 15;
        return isNear(pitches[0], 440) && isNear(pitches[1], 880) ? pitches : null;
      },
      null,
      20,
      'each channel has its own tone',
    );
    assert.equal(heard.length, 2);
    await publisher.close();
    await subscriber.close();
  });
}
