// Records when the browser presents each decoded video frame. All freeze times on the page come from this record.

import { FREEZE_MS, type FrameGap, type Span } from '../parts/model';

/** Frames kept per participant: a minute at 30 frames per second. */
const FRAMES_MAX = 1800;

export class FrameLog {
  /** Presentation times in milliseconds since 1970, by identity. */
  private readonly times = new Map<string, number[]>();

  constructor() {
    // A hidden page presents no frames, and that is not a freeze.
    document.addEventListener('visibilitychange', () => this.times.clear());
  }

  /** Records the frames of `video` until the caller runs the returned function. */
  follow(identity: string, video: HTMLVideoElement): () => void {
    const record: VideoFrameRequestCallback = (_, { presentationTime }) => {
      const times = this.times.get(identity) ?? [];
      this.times.set(identity, times);
      if (!document.hidden) times.push(Date.now() - (performance.now() - presentationTime));
      if (times.length > FRAMES_MAX) times.shift();
      request = video.requestVideoFrameCallback(record);
    };
    let request = video.requestVideoFrameCallback(record);
    return () => video.cancelVideoFrameCallback(request);
  }

  forget(identity: string): void {
    this.times.delete(identity);
  }

  /** Lists the participants with at least one frame. */
  identities(): string[] {
    return [...this.times].flatMap(([identity, times]) => (times.length ? [identity] : [])).sort();
  }

  /** Returns the time of the latest frame. */
  latest(identity: string): number | undefined {
    return this.times.get(identity)?.at(-1);
  }

  isFrozen(identity: string, now: number): boolean {
    return now - (this.latest(identity) ?? now) > FREEZE_MS;
  }

  /** Returns the longest interval between frames that overlaps a period. It is `null` without an earlier frame. */
  longestGap(identity: string, { since, until }: { since: number; until: number }, now: number): FrameGap | null {
    const times = this.times.get(identity) ?? [];
    if ((times[0] ?? Infinity) > since) return null;
    let longest = { ms: 0, open: false };
    times.forEach((from, index) => {
      const next = times[index + 1];
      const to = next ?? now;
      if (to > since && from < until && to - from > longest.ms) longest = { ms: to - from, open: next === undefined };
    });
    return longest;
  }

  /** Splits the record into freezes and periods of playback. `homeAt` gives the publisher's home at a time. */
  spans(identity: string, now: number, homeAt: (at: number) => number | undefined): Span[] {
    const times = this.times.get(identity) ?? [];
    const spans: Span[] = [];
    times.forEach((from, index) => {
      const to = times[index + 1] ?? now;
      const state = to - from > FREEZE_MS ? 'frozen' : homeAt(from);
      const last = spans.at(-1);
      if (last && last.state === state && state !== 'frozen') last.to = to;
      else if (state !== undefined) spans.push({ from, to, state });
    });
    return spans;
  }
}
