// The cells of the benchmark. A cell is a call whose links change at given seconds.
//
// `down` and `up` are the two directions of the viewer's link, and `publisher` is the publisher's uplink.
// A change replaces the whole link: each property that it leaves out is as in `CLEAN`.

/** An unconstrained link, in one direction. */
export const CLEAN = {
  kbit: 50000, // Rate in kbit/s.
  queue: 200, // Length of the drop-tail queue in ms.
  delay: 20, // Delay in ms.
  loss: 0, // Random loss in percent.
  jitter: 0, // Largest random deviation from `delay` in ms. Packets stay in order.
  burst: 0, // Size of a token bucket in kB. If it is not 0, the bucket replaces the queue.
};

const bothDirections = (link) => ({ down: link, up: link });
const downlink = (kbit) => ({ down: { kbit } });
const farDownlink = (kbit) => ({ down: { kbit, delay: 150 }, up: { delay: 150 } });

/** Changes from `wide` to `narrow` at the second `from`, and back at the second `to`. */
function dip({ wide, narrow, from, to }) {
  return { narrow: [from, to], changes: [[0, wide], [from, narrow], [to, wide]] };
}

/**
 * `seconds` must be a multiple of 5, because the publisher is sampled at that interval.
 * `narrow` is the interval to which the figures "adapt" and "recover" refer.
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
};
