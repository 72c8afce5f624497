// Generates the files that Chromium plays in a loop as its camera and its microphone. Both are equal in every run.

/**
 * The picture's width for each codec, and a bitrate that only a publisher at full quality exceeds.
 * The picture is a narrow strip of 720p, because that needs little CPU time to encode.
 * Chromium encodes three spatial layers of VP9 only if the picture is 960 pixels wide. It reports the bitrate of the lowest.
 */
export const CODECS = { vp8: { width: 128, fullBps: 1.4e6 }, vp9: { width: 960, fullBps: 1.15e5 } };

const HEIGHT = 720;
const FRAMES = 31;
const SAMPLE_RATE = 48000;
const AUDIO_SECONDS = 4;

/** Returns a Y4M file. A still texture makes key frames large, and new noise makes each layer use its bitrate. */
export function camera(width) {
  const random = seededRandom();
  const texture = noise(random, width);
  const chroma = Buffer.alloc((width * HEIGHT) / 2, 128);
  const parts = [Buffer.from(`YUV4MPEG2 W${width} H${HEIGHT} F30:1 Ip A1:1 C420jpeg\n`)];
  for (let frame = 0; frame < FRAMES; frame++) {
    const luma = new Uint8Array(noise(random, width).map((value, pixel) => 128 + 60 * texture[pixel] + 12 * value));
    parts.push(Buffer.from('FRAME\n'), luma, chroma);
  }
  return Buffer.concat(parts);
}

/** Sums noise in blocks of 1, 2 and 4 pixels, so that some remains in each scaled layer. */
function noise(random, width) {
  const values = Float32Array.from({ length: width * HEIGHT }, () => random() - 0.5);
  return values.map((fine, pixel) => fine + values[(pixel | 1 | width) - 1] + values[pixel | 3 | (3 * width)]);
}

/** Returns a WAV file with a voice-like tone. The tone has no pauses, so DTX never starts. */
export function microphone() {
  const random = seededRandom();
  const samples = Int16Array.from({ length: SAMPLE_RATE * AUDIO_SECONDS }, (_, index) => {
    const time = index / SAMPLE_RATE;
    const volume = 0.25 + 0.15 * Math.sin(8 * Math.PI * time);
    const sawtooth = (150 * time + 4 * Math.sin(2 * Math.PI * time)) % 1;
    return 32767 * volume * (sawtooth - 0.55 + random() / 10);
  });
  return Buffer.concat([wavHeader(samples.byteLength), Buffer.from(samples.buffer)]);
}

function wavHeader(dataBytes) {
  const header = Buffer.alloc(44);
  header.write('RIFF', 0);
  header.writeUInt32LE(36 + dataBytes, 4);
  header.write('WAVEfmt ', 8);
  header.writeUInt32LE(16, 16); // Size of the format chunk.
  header.writeUInt16LE(1, 20); // PCM.
  header.writeUInt16LE(1, 22); // Channels.
  header.writeUInt32LE(SAMPLE_RATE, 24);
  header.writeUInt32LE(2 * SAMPLE_RATE, 28); // Bytes per second.
  header.writeUInt16LE(2, 32); // Bytes per sample.
  header.writeUInt16LE(16, 34); // Bits per sample.
  header.write('data', 36);
  header.writeUInt32LE(dataBytes, 40);
  return header;
}

/** Returns a Lehmer generator of numbers between 0 and 1. */
export function seededRandom(seed = 1) {
  const modulus = 2147483647;
  let state = seed;
  return () => {
    state = (state * 48271) % modulus;
    return state / modulus;
  };
}
