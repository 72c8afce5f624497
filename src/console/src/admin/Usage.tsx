// What a project has used on each day, as charts and as a CSV file.

import { ConnectError } from '@connectrpc/connect';
import { useMutation } from '@tanstack/react-query';
import { Bar, BarChart, CartesianGrid, Tooltip, XAxis, YAxis } from 'recharts';

import { Empty, Legend, Panel } from '../parts/basics';
import { nodeColour } from '../parts/model';
import { admin, explain, OWN_NODE, SLOW_INTERVAL_MS, usePoll, within, type proto } from './api';
import { AXIS, TOOLTIP } from './charts';
import { Facts, Gaps, Loaded, visible } from './elements';
import { TimeField } from './fields';
import { bytes, number, sentence } from './format';
import { useRoute } from './route';

const DAY_MS = 86_400_000;
const DAYS_DEFAULT = 30;
/** The nodes keep usage for this long. */
const DAYS_MAX = 400;
/** The other kinds of participants share one colour. */
const KINDS = ['standard', 'agent', 'sip', 'viewer'];

type Series = [name: string, read: (day: proto.UsageDay) => number];

const minutesOf = (seconds: bigint) => Math.round(Number(seconds) / 6) / 10;

const secondsOf = ({ kinds }: proto.UsageDay, name: string) =>
  kinds.filter(({ kind }) => (KINDS.includes(kind) ? kind : 'other') === name).reduce((total, kind) => total + kind.connectionSeconds, 0n);

const CHARTS: { title: string; format: (value: number) => string; series: Series[]; isWhole?: boolean }[] = [
  { title: 'Connection minutes', format: number, series: [...KINDS, 'other'].map((name) => [name, (day) => minutesOf(secondsOf(day, name))]) },
  {
    title: 'Traffic',
    format: bytes,
    isWhole: true,
    series: [
      ['from clients', ({ bytesIn }) => Number(bytesIn)],
      ['to clients', ({ bytesOut }) => Number(bytesOut)],
    ],
  },
  { title: 'Calls', format: number, isWhole: true, series: [['started', ({ sessions }) => Number(sessions)]] },
];

const colourOf = (index: number) => (index < KINDS.length ? nodeColour(index + 1) : 'color-mix(in srgb, var(--soft) 50%, var(--card))');

const dayOf = (ms: number) => new Date(ms).toISOString().slice(0, 10);

export function Usage({ of: { id, name } }: { of: proto.Project }) {
  const { parameters, set } = useRoute();
  const to = parameters.to ?? dayOf(Date.now());
  const from = parameters.from ?? dayOf((Date.parse(to) || Date.now()) - (DAYS_DEFAULT - 1) * DAY_MS);
  const polled = usePoll(['usage', from, to], (call) => admin.getUsage({ from, to }, call), { ...OWN_NODE, intervalMs: SLOW_INTERVAL_MS });
  const download = useMutation({
    mutationFn: () => admin.getUsage({ from, to, csv: true }, within({ project: id })),
    onSuccess: ({ csv = '' }) => save(`usage-${name}-${from}-${to}.csv`, csv),
  });
  return (
    <Panel id="usage" title="Usage" note="In all regions, by day in UTC">
      <div className="tools">
        <TimeField label="From" type="date" value={from} change={(value) => set('from', value)} />
        <TimeField label="To" type="date" value={to} change={(value) => set('to', value)} />
        {polled.data && (
          <button type="button" className="last" aria-disabled={download.isPending} onClick={() => download.isPending || download.mutate()}>
            Download CSV
          </button>
        )}
      </div>
      {download.error && (
        <p className="notice" role="alert">
          {sentence(visible(explain(ConnectError.from(download.error))))}.
        </p>
      )}
      <Loaded from={polled}>
        {(usage) => (
          <>
            <Gaps of={usage.gaps} />
            <Facts
              className="facts totals"
              of={{
                'Connection minutes': number(minutesOf(usage.connectionSeconds)),
                'From clients': bytes(usage.bytesIn),
                'To clients': bytes(usage.bytesOut),
                Calls: number(usage.sessions),
              }}
            />
            {usage.days.length ? <Charts used={usage.days} days={daysOf(from, to, usage.days)} /> : <Empty>The project had no call on these days.</Empty>}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

/** Returns the days of the axis. The response has only those with any use. */
function daysOf(from: string, to: string, used: proto.UsageDay[]): string[] {
  const last = Math.min(Date.parse(to), Math.max(Date.now(), Date.parse(used.at(-1)?.day ?? to)));
  const count = Math.min(DAYS_MAX + 1, Math.floor((last - Date.parse(from)) / DAY_MS) + 1);
  return Array.from({ length: count }, (_, index) => dayOf(last - (count - 1 - index) * DAY_MS));
}

function Charts({ used, days }: { used: proto.UsageDay[]; days: string[] }) {
  const byDay = new Map(used.map((usage) => [usage.day, usage]));
  const label = (day: string) => new Date(day).toLocaleDateString('en-GB', { day: 'numeric', month: 'short', timeZone: 'UTC' });
  return (
    <div className="charts">
      {CHARTS.map(({ title, format, series, isWhole }) => {
        const shown = series.map(([name, read], index) => ({ name, read, colour: colourOf(index) })).filter(({ read }) => used.some(read));
        const rows = days.map((day) => {
          const usage = byDay.get(day);
          return { day, ...Object.fromEntries(shown.map(({ name, read }) => [name, usage ? read(usage) : 0])) };
        });
        return (
          <figure key={title}>
            <figcaption>{title}</figcaption>
            <BarChart responsive width="100%" height={170} data={rows} aria-label={`${title} by day`}>
              <CartesianGrid stroke="var(--line)" vertical={false} />
              <XAxis {...AXIS} dataKey="day" tickFormatter={label} minTickGap={30} />
              <YAxis {...AXIS} width="auto" tickCount={3} allowDecimals={!isWhole} tickFormatter={(value) => format(value).replace(' ', '\u00a0')} />
              <Tooltip {...TOOLTIP} cursor={{ fill: 'var(--paper)' }} separator=": " formatter={(value) => format(Number(value))} />
              {shown.map(({ name, colour }) => (
                <Bar key={name} dataKey={name} stackId="day" fill={colour} maxBarSize={40} isAnimationActive={false} />
              ))}
            </BarChart>
            <Legend items={shown.map(({ name, colour }) => ({ symbol: <i className="swatch" style={{ background: colour }} />, text: name }))} />
          </figure>
        );
      })}
    </div>
  );
}

/** A plain link cannot send the admin token. */
function save(name: string, text: string) {
  const href = URL.createObjectURL(new Blob([text], { type: 'text/csv' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  URL.revokeObjectURL(href);
}
