// The charts of a hop, and the timeline of takeovers.

import { memo } from 'react';
import { CartesianGrid, Line, LineChart, ReferenceArea, Scatter, ScatterChart, Tooltip, XAxis, YAxis, ZAxis } from 'recharts';

import type { proto } from './api';
import { counted, number, time } from './format';
import { badPeriods, isContinued } from './hops';

export const AXIS = { stroke: 'var(--line)', tick: { fill: 'var(--soft)' }, tickLine: false };
const TIME_AXIS = { ...AXIS, dataKey: 'at', type: 'number', tickFormatter: time, minTickGap: 30 } as const;
export const TOOLTIP = { isAnimationActive: false, contentStyle: { background: 'var(--card)', borderColor: 'var(--line)' } };

/** Each axis reaches at least `top`, so that a harmless value looks small. */
const SERIES: { name: string; unit: string; top: number; of: (interval: proto.Interval) => number | undefined }[] = [
  { name: 'Bitrate', unit: 'kbit/s', top: 40, of: ({ bitrateBps }) => Math.round(Number(bitrateBps) / 1000) },
  { name: 'Loss before repair', unit: '%', top: 4, of: ({ lossPercent }) => lossPercent && Number(lossPercent.toFixed(1)) },
  { name: 'Round trip', unit: 'ms', top: 100, of: ({ rttMs }) => rttMs },
  { name: 'Jitter', unit: 'ms', top: 40, of: ({ jitterMs }) => jitterMs },
];

export const HopCharts = memo(({ history }: { history: proto.Interval[] }) => {
  return (
    <div className="charts">
      {SERIES.map(({ name, unit, top, of }) => {
        const points = history.flatMap((interval, index) => {
          const point = (at: bigint) => ({ at: Number(at), value: of(interval) ?? null });
          const gap = isContinued(interval, history[index + 1]) ? [] : [{ at: Number(interval.endMs), value: null }];
          return [point(interval.startMs), point(interval.endMs), ...gap];
        });
        const isSmall = points.every(({ value }) => (value ?? 0) <= top);
        return (
          <figure key={name}>
            <figcaption>
              {name}, {unit}
              {points.every(({ value }) => value === null) && <span className="soft"> · not reported</span>}
            </figcaption>
            <LineChart responsive width="100%" height={140} data={points} aria-label={`${name} over time`}>
              <CartesianGrid stroke="var(--line)" vertical={false} />
              <XAxis {...TIME_AXIS} domain={['dataMin', 'dataMax']} />
              <YAxis {...AXIS} width={44} tickCount={3} tickFormatter={number} domain={[0, isSmall ? top : 'auto']} />
              {badPeriods(history).map(({ from, to }) => (
                <ReferenceArea key={from} x1={from} x2={to} fill="var(--freeze)" fillOpacity={0.14} />
              ))}
              <Tooltip {...TOOLTIP} labelFormatter={(at) => time(Number(at))} separator=": " />
              <Line dataKey="value" name={name} unit={` ${unit}`} stroke="var(--node-1)" strokeWidth={2} dot={false} isAnimationActive={false} />
            </LineChart>
          </figure>
        );
      })}
    </div>
  );
});

const TIMELINE_MIN_MS = 60_000;
/** Takeovers from one node share a dot if they have one cause, and are closer than this share of the axis. */
const DOT_SHARE = 1 / 50;
const PLANNED_CAUSES = ['drained', 'moved', 'stopped', 'removed'];

/** Draws one row for each former home. `takeovers` are ordered newest first. */
export const TakeoverTimeline = memo(({ takeovers }: { takeovers: proto.Takeover[] }) => {
  const end = Math.max(Date.now(), Number(takeovers[0]?.decidedAtMs));
  const length = Math.max(TIMELINE_MIN_MS, end - Number(takeovers.at(-1)?.decidedAtMs));
  const nodes = [...new Set(takeovers.map(({ from }) => from))].sort((one, other) => Number(other - one));
  const dots: { at: number; row: number; cause: string; count: number; fill: string }[] = [];
  for (const { from, cause, decidedAtMs } of takeovers) {
    const at = Number(decidedAtMs);
    const row = nodes.indexOf(from);
    const near = dots.find((dot) => dot.row === row && dot.cause === cause && dot.at - at < length * DOT_SHARE);
    if (near) near.count += 1;
    else dots.push({ at, row, cause, count: 1, fill: PLANNED_CAUSES.includes(cause) ? 'var(--node-1)' : 'var(--freeze)' });
  }
  const describe = (dot: (typeof dots)[number] | undefined) =>
    dot && <p className="panel">{`${time(dot.at)}, ${dot.cause}: ${counted(dot.count, 'participant')}`}</p>;
  return (
    <ScatterChart responsive width="100%" height={50 + 36 * nodes.length} aria-label="Takeovers over time, by former home">
      <CartesianGrid stroke="var(--line)" vertical={false} syncWithTicks />
      <XAxis {...TIME_AXIS} domain={[end - length, end]} padding={{ left: 20, right: 20 }} />
      <YAxis
        {...AXIS}
        dataKey="row"
        type="number"
        width="auto"
        domain={[-0.5, nodes.length - 0.5]}
        ticks={[...nodes.keys()]}
        tickFormatter={(row: number) => `from\u00a0node\u00a0${nodes[row]}`}
      />
      <ZAxis dataKey="count" range={[80, 400]} />
      <Tooltip {...TOOLTIP} cursor={false} content={({ payload }) => describe(payload[0]?.payload)} />
      <Scatter data={dots.reverse()} fillOpacity={0.8} isAnimationActive={false} />
    </ScatterChart>
  );
});
