// Publishes a picture that is cheap to encode, and checks what a subscriber decodes. Each page has one video track.

import assert from 'node:assert/strict';
import { setTimeout } from 'node:timers/promises';

export const [LOW, MEDIUM, HIGH] = [0, 1, 2];

/**
 * Publishes eight columns, of which a different one is white in each frame. `options` are those of `publishTrack`.
 * The default size is just enough for three spatial layers whose heights Chromium does not round.
 */
export const publishPicture = (page, { height = 576, fps = 8, ...options }) =>
  page.evaluate(
    async ({ height, fps, options }) => {
      const width = (height * 16) / 9;
      const canvas = Object.assign(document.createElement('canvas'), { width, height });
      const pen = canvas.getContext('2d');
      let frame = 0;
      setInterval(() => {
        pen.fillStyle = 'black';
        pen.fillRect(0, 0, width, height);
        pen.fillStyle = 'white';
        pen.fillRect((((frame += 3) % 8) * width) / 8, 0, width / 8, height);
      }, 1000 / fps);
      const [track] = canvas.captureStream().getVideoTracks();
      const usual = { name: 'picture', source: 'camera', backupCodec: false, degradationPreference: 'maintain-resolution' };
      await window.call.room.localParticipant.publishTrack(track, { ...usual, ...options });
    },
    { height, fps, options },
  );

/** Returns the publisher's `outbound-rtp` statistics, each with its `mimeType`. */
export const sent = (page) =>
  page.evaluate(async () => {
    const report = await window.call.room.engine.pcManager.publisher.getStats();
    const streams = [...report.values()].filter((entry) => entry.type === 'outbound-rtp' && entry.kind === 'video');
    return streams.map((entry) => ({ ...entry, mimeType: report.get(entry.codecId)?.mimeType }));
  });

/** Returns the subscriber's `inbound-rtp` statistics, with the `mimeType` and the number of `whiteColumns` shown. */
export const seen = (page) =>
  page.evaluate(async () => {
    const track = window.call.room.remoteParticipants.get('publisher')?.getTrackPublicationByName('picture')?.track;
    const report = await track?.receiver.getStats();
    const entry = [...(report?.values() ?? [])].find((one) => one.type === 'inbound-rtp');
    if (!entry) return {};
    const pen = new OffscreenCanvas(64, 8).getContext('2d', { willReadFrequently: true });
    pen.drawImage(track.attachedElements[0], 0, 0, 64, 8);
    const levels = Array.from({ length: 8 }, (_, column) => pen.getImageData(column * 8 + 4, 4, 1, 1).data[1]);
    const whiteColumns = levels.filter((level) => level > 64).length;
    return { ...entry, mimeType: report.get(entry.codecId)?.mimeType, whiteColumns };
  });

/** Calls a method of the subscriber's publication, such as `setVideoQuality`. */
export const request = (page, method, value) =>
  page.evaluate(
    ([method, value]) => window.call.room.remoteParticipants.get('publisher').getTrackPublicationByName('picture')[method](value),
    [method, value],
  );

/** Polls `read` until its result satisfies `holds`, and returns that result. */
export async function eventually(what, read, holds, seconds = 20) {
  for (const end = Date.now() + seconds * 1000; ; await setTimeout(100)) {
    const value = await read();
    if (holds(value)) return value;
    assert.ok(Date.now() < end, `timed out after ${seconds} s: ${what}\n${JSON.stringify(value)}`);
  }
}

/** Waits until the page has decoded `frames` more frames of this codec and height, and shows an intact picture. */
export async function decodes(page, codec, height, frames = 5) {
  const what = `${codec} is decoded with ${height} lines`;
  const fits = (now) => now.frameHeight === height && now.mimeType === `video/${codec.toUpperCase()}`;
  const first = await eventually(what, () => seen(page), fits);
  const continues = (now) => fits(now) && now.framesDecoded >= first.framesDecoded + frames && now.whiteColumns === 1;
  return eventually(`${what}, after frame ${first.framesDecoded}`, () => seen(page), continues);
}

/** Requests each quality in turn. `heights` has the height of each quality. */
export async function switches(page, codec, heights, qualities) {
  const before = await decodes(page, codec, heights[HIGH]);
  for (const quality of qualities) {
    await request(page, 'setVideoQuality', quality);
    const after = await decodes(page, codec, heights[quality]);
    assert.equal(after.pliCount, before.pliCount, `the decoder needs no repair on its way to ${heights[quality]} lines`);
  }
}
