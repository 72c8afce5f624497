// The failover timeline: one row of rendered frames per participant, event markers, and a table of takeovers.

import type { RoomView, Takeover } from './cluster';

/** Time span of the timeline. */
const SPAN_MS = 30_000;
/** Interval between video frames above which the timeline shows a freeze. The normal interval is 33 ms. */
const GAP_MS = 150;
const ROW_PX = 22;
const LABEL_PX = 110;
const AXIS_PX = 22;
/** Maximum numbers of timeline rows and listed takeovers. */
const ROWS_MAX = 24;
const TAKEOVERS_MAX = 12;
/** A video freeze is attributed to a takeover if it overlaps this window around the takeover decision. */
const BEFORE_MS = 3_000;
const AFTER_MS = 10_000;

type Participants = RoomView['participants'];

const hue = (node: number) => `hsl(${(node * 137 + 75) % 360} 60% 45%)`;
const since = (from: number | null, to: number | null) =>
  from === null || to === null ? '' : `${Math.max(0, Math.round(to - from))} ms`;

export class Timeline {
  /** Render time of each frame and the publisher's home at that time, by identity. */
  private readonly frames = new Map<string, { at: number; node: number }[]>();
  /** Start and end times of the last 100 video freezes, by participant identity. */
  private readonly pauses = new Map<string, { from: number; to: number }[]>();
  private readonly nodes = new Map<string, number>();
  private marks: { at: number; text: string }[] = [];

  constructor(
    private readonly canvas: HTMLCanvasElement,
    private readonly table: HTMLElement,
  ) {
    setInterval(() => this.draw(), 200);
  }

  /** Records that a frame of `identity` was rendered now. */
  frame(identity: string): void {
    const at = Date.now();
    const row = this.frames.get(identity) ?? [];
    const last = row.at(-1);
    if (last && at - last.at > GAP_MS) {
      const pauses = this.pauses.get(identity) ?? [];
      pauses.push({ from: last.at, to: at });
      if (pauses.length > 100) pauses.shift();
      this.pauses.set(identity, pauses);
    }
    row.push({ at, node: this.nodes.get(identity) ?? 0 });
    const first = row.findIndex((shown) => shown.at > at - SPAN_MS);
    if (first > 0) row.splice(0, first);
    this.frames.set(identity, row);
  }

  /** Adds an event marker at the current time. */
  mark(text: string): void {
    this.marks.push({ at: Date.now(), text });
    this.marks = this.marks.slice(-20);
  }

  remove(identity: string): void {
    this.frames.delete(identity);
    this.pauses.delete(identity);
  }

  clear(): void {
    this.frames.clear();
    this.pauses.clear();
    this.marks = [];
  }

  /** Updates the participants' homes and the takeover table. */
  show(takeovers: Takeover[], participants: Participants): void {
    for (const { identity, node } of participants) this.nodes.set(identity, node);
    // List the latest takeovers, newest first. A participant can appear twice after a crash: the cluster assigns a
    // new home, and the client may then resume on a different node.
    const rows = takeovers
      .slice(-TAKEOVERS_MAX)
      .reverse()
      .map((takeover) => {
        const row = document.createElement('tr');
        row.dataset.identity = takeover.identity;
        const pause = this.pauseOf(takeover);
        for (const text of [
          takeover.identity,
          `node ${takeover.from}`,
          `node ${takeover.to}`,
          takeover.cause,
          since(takeover.heard_at, takeover.detected_at),
          since(takeover.detected_at, takeover.decided_at),
          since(takeover.decided_at, takeover.adopted_at),
          since(takeover.adopted_at, takeover.first_packet_at),
          pause === null ? '' : `${pause} ms`,
        ]) {
          row.insertCell().textContent = text;
        }
        return row;
      });
    this.table.replaceChildren(...rows);
  }

  /** Returns the participant's longest video freeze around a takeover in milliseconds, or `null`. */
  private pauseOf({ identity, decided_at }: Takeover): number | null {
    const near = (this.pauses.get(identity) ?? []).filter(
      ({ from, to }) => to > decided_at - BEFORE_MS && from < decided_at + AFTER_MS,
    );
    return near.length ? Math.max(...near.map(({ from, to }) => to - from)) : null;
  }

  private draw(): void {
    const rows = [...this.frames].slice(0, ROWS_MAX);
    const width = this.canvas.clientWidth;
    const height = AXIS_PX + rows.length * ROW_PX;
    const scale = window.devicePixelRatio;
    this.canvas.style.height = `${height}px`;
    this.canvas.width = width * scale;
    this.canvas.height = height * scale;
    const context = this.canvas.getContext('2d');
    if (!context) return;
    context.scale(scale, scale);
    context.font = '12px system-ui, sans-serif';
    context.textBaseline = 'middle';
    const ink = getComputedStyle(this.canvas).color;
    const now = Date.now();
    const x = (at: number) => LABEL_PX + ((at - now + SPAN_MS) / SPAN_MS) * (width - LABEL_PX);
    rows.forEach(([identity, shown], index) => {
      const y = AXIS_PX + index * ROW_PX;
      context.fillStyle = ink;
      context.fillText(identity, 0, y + ROW_PX / 2, LABEL_PX - 8);
      shown.forEach((frame, at) => {
        const next = shown[at + 1]?.at ?? now;
        const paused = next - frame.at > GAP_MS;
        context.fillStyle = hue(frame.node);
        const end = paused ? frame.at + 33 : next;
        context.fillRect(x(frame.at), y + 3, x(end) - x(frame.at) + 0.5, ROW_PX - 6);
        if (paused) {
          context.fillStyle = '#c8372d';
          context.fillRect(x(end), y + ROW_PX / 2 - 2, x(next) - x(end), 4);
        }
      });
    });
    context.fillStyle = ink;
    for (const { at, text } of this.marks) {
      if (at < now - SPAN_MS) continue;
      context.fillRect(x(at), 0, 1, height);
      context.fillText(text, x(at) + 4, AXIS_PX / 2);
    }
  }
}
