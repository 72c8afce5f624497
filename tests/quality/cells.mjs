// The cells of the benchmark. A cell is a call whose links change at given seconds.
//
// `down` and `up` are the two directions of the viewer's link. `publisher` and `feedback` are those of the publisher's.
// `relay` and `relayFeedback` are those of the link between two nodes.
// A change replaces the whole link: each property that it leaves out is as in `CLEAN`.

import { seededRandom } from './devices.mjs';

/** An unconstrained link, in one direction. */
export const CLEAN = {
  kbit: 50000, // Rate in kbit/s.
  queue: 200, // Length of the drop-tail queue in ms.
  delay: 20, // Delay in ms.
  loss: 0, // Random loss in percent.
  jitter: 0, // Largest random deviation from `delay` in ms. Packets stay in order.
  burst: 0, // Size of a token bucket in kB. If it is not 0, the bucket replaces the queue.
};

const VOICE_SECONDS = 40;
// One seed for each direction of a link.
const OUTAGE_SEEDS = [123456789, 131111110];

/** The link between the nodes of two regions, with `loss` percent in each direction. */
export const betweenRegions = (loss) => ({ relay: { delay: 75, loss }, relayFeedback: { delay: 75, loss } });
const bothDirections = (link) => ({ down: link, up: link });
const downlink = (kbit) => ({ down: { kbit } });
const farDownlink = (kbit) => ({ down: { kbit, delay: 150 }, up: { delay: 150 } });

/** Changes from `wide` to `narrow` at the second `from`, and back at the second `to`. */
function dip({ wide, narrow, from, to }) {
  return { narrow: [from, to], changes: [[0, wide], [from, narrow], [to, wide]] };
}

/** A call without video. */
function voice(changes) {
  return { seconds: VOICE_SECONDS, tracks: 0, audioOnly: true, changes };
}

/** Returns changes that give each of `sides` its own outages for `percent` of the time. They are equal in every run. */
function outages(sides, { percent, meanMs = 60, delay = 50 }) {
  const lostSeconds = (VOICE_SECONDS * percent) / 100;
  const count = Math.round((1000 * lostSeconds) / meanMs);
  const changes = sides.flatMap((side, direction) => {
    const random = seededRandom(OUTAGE_SEEDS[direction]);
    const lengths = exponentialParts(random, count, lostSeconds);
    // The last outage ends 0.1 s before the cell.
    const distances = exponentialParts(random, count, VOICE_SECONDS - lostSeconds - 0.1);
    let second = 0;
    const after = (seconds, loss) => [(second += seconds), { [side]: { delay, loss } }];
    return [after(0, 0), ...lengths.flatMap((length, index) => [after(distances[index], 100), after(length, 0)])];
  });
  return changes.sort(([a], [b]) => a - b);
}

/** Splits `total` into `count` parts with an exponential distribution. */
function exponentialParts(random, count, total) {
  const weights = Array.from({ length: count }, () => -Math.log(random()));
  const totalWeight = weights.reduce((a, b) => a + b);
  return weights.map((weight) => (total * weight) / totalWeight);
}

/**
 * `seconds` must be a multiple of 5, because the publisher is sampled at that interval.
 * `narrow` is the interval to which the figures "adapt" and "recover" refer.
 * `microphone` has the SDK's options for publishing audio. With `pauses`, the microphone is silent at times.
 * With `relayed`, the publisher and the viewer join in two regions. Only Flotilla runs such a cell.
 */
export const CELLS = {
  clean: { title: 'an unconstrained link', seconds: 20, changes: [] },
  step: {
    title: '3 Mbit/s, with 400 kbit/s for 25 s',
    seconds: 70,
    ...dip({ wide: downlink(3000), narrow: downlink(400), from: 5, to: 30 }),
  },
  thin: {
    title: '3 Mbit/s, then 150 kbit/s',
    seconds: 35,
    // No video fits beside the audio. Pausing it is correct, so the comparison ignores video.
    audioOnly: true,
    changes: [[0, downlink(3000)], [5, downlink(150)]],
  },
  three: { title: 'three video tracks on 1 Mbit/s', seconds: 45, tracks: 3, changes: [[0, downlink(1000)]] },
  loss: {
    title: '5 % loss each way, 100 ms round trip',
    seconds: 30,
    changes: [[0, bothDirections({ delay: 50 })], [0.1, bothDirections({ delay: 50, loss: 5 })]],
  },
  uplink: {
    title: "500 kbit/s on the publisher's link for 15 s",
    seconds: 45,
    ...dip({ wide: { publisher: {} }, narrow: { publisher: { kbit: 500 } }, from: 3, to: 18 }),
  },
  jitter: {
    title: '3 Mbit/s with 30 ms of jitter',
    seconds: 30,
    changes: [[0, { down: { kbit: 3000, delay: 50, jitter: 30 } }]],
  },
  far: {
    title: '300 ms round trip, 3 Mbit/s, with 700 kbit/s for 15 s',
    seconds: 45,
    ...dip({ wide: farDownlink(3000), narrow: farDownlink(700), from: 5, to: 20 }),
  },
  policer: {
    title: 'a token bucket of 600 kbit/s and 64 kB, without a queue',
    seconds: 40,
    changes: [[0, { down: { kbit: 600, burst: 64 } }]],
  },
  changing: {
    title: 'another rate every 5 s',
    seconds: 45,
    changes: [2500, 900, 500, 1500, 350, 2500, 700, 1200, 2500].map((kbit, index) => [5 * index, downlink(kbit)]),
  },
  'voice-down': {
    title: "20 % outages of 60 ms on the listener's link",
    ...voice(outages(['down', 'up'], { percent: 20 })),
  },
  'voice-up': {
    title: "10 % outages of 60 ms on the publisher's link",
    ...voice(outages(['publisher', 'feedback'], { percent: 10 })),
  },
  'voice-plain': {
    title: 'as voice-down, without RED and with DTX',
    microphone: { red: false, dtx: true },
    pauses: true,
    ...voice(outages(['down', 'up'], { percent: 20 })),
  },
  'voice-far': {
    title: "10 % outages of 100 ms on the listener's link, 250 ms round trip",
    ...voice(outages(['down', 'up'], { percent: 10, meanMs: 100, delay: 125 })),
  },
  'voice-thin': {
    title: '110 kbit/s, about 10 % less than audio with RED needs',
    ...voice([[0, downlink(300)], [0.1, downlink(110)]]),
  },
  relay: {
    title: 'two regions, with 2 % loss each way and a 150 ms round trip between them',
    seconds: 30,
    relayed: true,
    changes: [[0, betweenRegions(0)], [0.1, betweenRegions(2)]],
  },
};
