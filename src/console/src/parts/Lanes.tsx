// Lanes on one time axis. A lane has bars, marks and curves, and says in words what it holds at the cursor.

import { memo, useState, type MouseEvent, type ReactNode } from 'react';

/** Times are milliseconds since 1970. */
export interface Period {
  from: number;
  to: number;
}

export interface Lane {
  key: string;
  /** A CSS class for all lanes of one sort. */
  kind: string;
  label: ReactNode;
  /** Each `kind` is a CSS class. Later ones cover earlier ones. */
  bars?: (Period & { kind: string; text?: string })[];
  marks?: { at: number; kind: string; text: string }[];
  /** A step's `height` is between 0 and 1. A curve is an area or a line, as its CSS class `kind` says. */
  curves?: { kind: string; steps: (Period & { height: number })[] }[];
  /** What the whole lane says, while there is no cursor. */
  summary?: ReactNode;
  /** What it says at the cursor. Without it, that is the text of the marks or the bar there. */
  describe?: (at: number) => string;
}

/** The number of positions that the arrow keys reach. A mark counts for the positions beside it. */
const POSITIONS = 100;
const TICKS_MAX = 6;
const [MINUTE, HOUR, DAY] = [60, 3600, 86_400];
const TICK_SECONDS = [1, 2, 5, 10, 15, 30, ...[1, 2, 5, 10, 15, 30].map((count) => count * MINUTE), ...[1, 2, 3, 6, 12].map((count) => count * HOUR)];

interface Props {
  lanes: Lane[];
  axis: Period;
  format: (at: number) => string;
  /** The time of a second line, such as a player's position. */
  playhead?: number;
  /** Gets the time of a click, or that of the cursor on Enter. */
  pick?: (at: number) => void;
}

export function Lanes({ lanes, axis, format, playhead, pick }: Props) {
  // A share of the axis.
  const [cursor, setCursor] = useState<number | null>(null);
  const length = axis.to - axis.from;
  const at = axis.from + (cursor ?? 0) * length;
  const shareAt = ({ currentTarget, clientX }: MouseEvent) => {
    const plot = currentTarget.querySelector('.plot')?.getBoundingClientRect();
    return plot && clientX >= plot.left && clientX <= plot.right ? (clientX - plot.left) / plot.width : null;
  };
  const click = (event: MouseEvent) => {
    const share = shareAt(event);
    if (share !== null) pick?.(Math.round(axis.from + share * length));
  };
  const head = playhead !== undefined && covers(axis, playhead) && <i className="playhead" style={{ left: percent(shareOf(playhead, axis)) }} />;
  const line = cursor !== null && <i className="cursor" style={{ left: `${cursor * 100}%` }} />;
  return (
    // biome-ignore lint/a11y: The slider does the same for a keyboard.
    <div className="lanes" onPointerMove={(event) => setCursor(shareAt(event))} onPointerLeave={() => setCursor(null)} onClick={click}>
      <div className="lane ticks">
        <div className="plot">
          {ticksOf(axis).map((tick) => (
            <span key={tick} style={{ left: percent(shareOf(tick, axis)) }}>
              {format(tick)}
            </span>
          ))}
          <input
            type="range"
            aria-label="Time on the timeline"
            aria-valuetext={format(at)}
            max={POSITIONS}
            value={Math.round((cursor ?? 0) * POSITIONS)}
            onChange={({ target }) => setCursor(target.valueAsNumber / POSITIONS)}
            onKeyDown={({ key }) => key === 'Enter' && pick?.(Math.round(at))}
            onBlur={() => setCursor(null)}
          />
        </div>
        <div className="reading">{cursor !== null && format(at)}</div>
      </div>
      {lanes.map((lane) => (
        <div key={lane.key} className={`lane ${lane.kind}`}>
          <div className="label">{lane.label}</div>
          <div className="plot">
            <Plot lane={lane} axis={axis} />
            {head}
            {line}
          </div>
          <div className="reading">{cursor === null ? lane.summary : (lane.describe?.(at) ?? textAt(lane, at, length / POSITIONS))}</div>
        </div>
      ))}
    </div>
  );
}

export const covers = ({ from, to }: Period, at: number) => from <= at && at <= to;

function textAt({ marks = [], bars = [] }: Lane, at: number, reach: number) {
  const near = marks.filter((mark) => Math.abs(mark.at - at) <= reach);
  return near.length ? near.map(({ text }) => text).join(', ') : bars.findLast((bar) => covers(bar, at))?.text;
}

const shareOf = (at: number, { from, to }: Period) => Math.min(1, Math.max(0, (at - from) / (to - from)));

const percent = (share: number) => `${share * 100}%`;

/** The CSS of the part of a period that is on the axis. */
export function placeOf({ from, to }: Period, axis: Period): { left: string; width: string } {
  return { left: percent(shareOf(from, axis)), width: percent(shareOf(to, axis) - shareOf(from, axis)) };
}

/** Returns round times in the browser's time zone. */
function ticksOf({ from, to }: Period): number[] {
  const shortest = (to - from) / 1000 / TICKS_MAX;
  const step = 1000 * (TICK_SECONDS.find((seconds) => seconds >= shortest) ?? Math.ceil(shortest / DAY) * DAY);
  const offset = new Date(from).getTimezoneOffset() * MINUTE * 1000;
  const first = Math.ceil((from - offset) / step) * step + offset;
  return Array.from({ length: Math.floor((to - first) / step) + 1 }, (_, index) => first + index * step);
}

/** The cursor moves without drawing this again. */
const Plot = memo(({ lane: { bars = [], marks = [], curves = [] }, axis }: { lane: Lane; axis: Period }) => {
  const isShown = ({ from, to }: Period) => to >= axis.from && from <= axis.to;
  return (
    <>
      {withKeys(bars.filter(isShown), ({ kind, from }) => `${kind} ${from}`).map(([key, bar]) => (
        <i key={key} className={`bar ${bar.kind}`} title={bar.text} style={placeOf(bar, axis)} />
      ))}
      {curves.length > 0 && (
        <svg viewBox="0 0 1 1" preserveAspectRatio="none" aria-hidden="true">
          {curves.map(({ kind, steps }) => (
            <path key={kind} className={kind} d={pathOf(steps.filter(isShown), axis)} />
          ))}
        </svg>
      )}
      {withKeys(marks.filter(({ at }) => covers(axis, at)), ({ at, text }) => `${at} ${text}`).map(([key, { at, kind, text }]) => (
        <i key={key} role="img" className={`pin ${kind}`} title={text} style={{ left: percent(shareOf(at, axis)) }} />
      ))}
    </>
  );
});

/** Of the items with one key, only the last stays. */
const withKeys = <T,>(items: T[], keyOf: (item: T) => string) => [...new Map(items.map((item) => [keyOf(item), item]))];

/** Each run of adjoining steps begins and ends below the lane, so that one path serves as an area and as a line. */
function pathOf(steps: (Period & { height: number })[], axis: Period): string {
  const x = (at: number) => shareOf(at, axis).toFixed(4);
  const parts = steps.map(({ from, to, height }, index) => {
    const [begins, ends] = [steps[index - 1]?.to !== from, steps[index + 1]?.from !== to];
    return `${begins ? `M${x(from)} 2` : ''}V${(1 - height).toFixed(3)}H${x(to)}${ends ? 'V2' : ''}`;
  });
  return parts.join('');
}
