// Synthetic video and audio tracks, so the demo needs no camera or microphone.

const FRAME_MS = 1000 / 15;
/** Size of the drawing. The canvas scales it. */
const WIDTH = 320;
const HEIGHT = 180;

/** A generated track, and the function that releases its source. */
export interface Generated {
  track: MediaStreamTrack;
  stop: () => void;
}

/** Draws the initial of `name`, moving bars and a clock, so that a freeze is easy to see. */
export function generatedVideo(name: string, width: number): Generated {
  const canvas = document.createElement('canvas');
  canvas.width = width;
  canvas.height = (width * HEIGHT) / WIDTH;
  const context = canvas.getContext('2d', { alpha: false });
  if (!context) throw new Error('this browser offers no 2D canvas');
  context.scale(width / WIDTH, width / WIDTH);
  const [track] = canvas.captureStream().getVideoTracks();
  if (!track) throw new Error('the canvas gave no video track');
  // Browsers slow down the timers of a hidden page, but not those of its workers.
  const script = URL.createObjectURL(new Blob(['onmessage = ({ data }) => setTimeout(() => postMessage(0), data)']));
  const timer = new Worker(script);
  // Each frame requests the next, so an overloaded page skips frames and builds no backlog.
  timer.onmessage = () => {
    draw(context, name, performance.now() / 1000);
    timer.postMessage(Math.ceil(FRAME_MS - (performance.now() % FRAME_MS)));
  };
  timer.postMessage(0);
  const stop = () => {
    timer.terminate();
    URL.revokeObjectURL(script);
    track.stop();
  };
  return { track, stop };
}

function draw(context: CanvasRenderingContext2D, name: string, seconds: number): void {
  const phase = seedOf(name);
  // The picture is nearly grey, because colours on the page stand for nodes and freezes.
  context.fillStyle = '#222c3a';
  context.fillRect(0, 0, WIDTH, HEIGHT);
  context.fillStyle = '#7f92ab';
  for (let bar = 0; bar < 20; bar += 1) {
    const height = 28 + 20 * Math.sin(seconds * 4 + bar * 0.5 + phase);
    context.fillRect(bar * 16 + 3, HEIGHT - height, 10, height);
  }
  context.fillStyle = '#46566d';
  context.beginPath();
  context.arc(WIDTH / 2, 68, 40, 0, 2 * Math.PI);
  context.fill();
  context.fillStyle = '#f1f5f9';
  context.font = '600 40px system-ui, sans-serif';
  context.textAlign = 'center';
  context.fillText([...name][0]?.toUpperCase() ?? '', WIDTH / 2, 82);
  context.font = '15px ui-monospace, monospace';
  context.textAlign = 'right';
  context.fillText(`${seconds.toFixed(1)} s`, WIDTH - 10, 22);
}

/** Generates a quiet tone whose pitch depends on `name` and whose volume oscillates at 2 Hz. */
export function generatedAudio(name: string): Generated {
  const audio = new AudioContext();
  const tone = new OscillatorNode(audio, { frequency: 220 * 2 ** ((seedOf(name) % 12) / 12) });
  const gain = new GainNode(audio, { gain: 0.25 });
  const swell = new OscillatorNode(audio, { frequency: 2 });
  const depth = new GainNode(audio, { gain: 0.15 });
  const out = new MediaStreamAudioDestinationNode(audio);
  swell.connect(depth).connect(gain.gain);
  tone.connect(gain).connect(out);
  tone.start();
  swell.start();
  const [track] = out.stream.getAudioTracks();
  if (!track) throw new Error('the audio graph gave no track');
  return { track, stop: () => void audio.close() };
}

function seedOf(text: string): number {
  let seed = 7;
  for (const char of text) seed = (seed * 31 + (char.codePointAt(0) ?? 0)) % 9973;
  return seed;
}
