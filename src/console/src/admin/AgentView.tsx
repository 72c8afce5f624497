// The delays of one agent or of all: the median and the 95th percentile of each part over time, and the slowest turns.

import type { CallOptions } from '@connectrpc/connect';
import type { ReactNode } from 'react';
import { CartesianGrid, Line, LineChart, Tooltip, XAxis, YAxis } from 'recharts';

import { Empty, Legend, Panel } from '../parts/basics';
import { admin, OWN_NODE, RARE_INTERVAL_MS, SLOW_INTERVAL_MS, usePoll, type Polled, type proto } from './api';
import { AXIS, TOOLTIP } from './charts';
import { DelayLegend, keyOf, PARTS, Swatch, totalOf, TurnDelay, type Part } from './delay';
import { Gaps, Heading, Loaded, Name, visible } from './elements';
import { clock, counted, day, sentence, short, time } from './format';
import { Table } from './List';
import { hashOf, Link, useRoute } from './route';

const HOUR_MS = 3_600_000;
const RANGES = new Map(Object.entries({ '1h': 1, '6h': 6, '24h': 24, '7d': 7 * 24, '30d': 30 * 24 }));
const HOURS_DEFAULT = 24;
/** The node divides a range into this many periods. */
const PERIODS = 48;
const WHOLE: Part = { name: 'whole pause', field: 'totalMs', kind: '' };

type Delays = proto.GetAgentDelaysResponse & { since: number; until: number };

/** An agent that is dispatched to every room has an empty name, which a URL leaves out. */
const queryOf = (name: string | undefined) => ({ agent: name ?? '', unnamed: name === '' ? 'true' : '' });

/** Without a name, it leads to the delays of all agents. */
export const AgentLink = ({ name, children }: { name?: string; children: ReactNode }) => (
  <Link to="agent" query={queryOf(name)}>
    {children}
  </Link>
);

function useDelays(agentName: string | undefined, hours: number): Polled<Delays> {
  const load = async (call: CallOptions): Promise<Delays> => {
    // With round edges, a period keeps its turns from one response to the next.
    const period = (hours * HOUR_MS) / PERIODS;
    const until = Math.ceil(Date.now() / period) * period;
    const since = until - hours * HOUR_MS;
    return { ...(await admin.getAgentDelays({ agentName, sinceMs: BigInt(since), untilMs: BigInt(until) }, call)), since, until };
  };
  // A response may read 20,000 jobs.
  const intervalMs = ({ periods }: Delays) => (periods.length ? RARE_INTERVAL_MS : SLOW_INTERVAL_MS);
  return usePoll(['delays', JSON.stringify([agentName, hours])], load, { ...OWN_NODE, intervalMs });
}

export function AgentView() {
  const { parameters } = useRoute();
  const name = parameters.agent ?? (parameters.unnamed ? '' : undefined);
  const hours = RANGES.get(parameters.range ?? '') ?? HOURS_DEFAULT;
  const polled = useDelays(name, hours);
  const others = useDelays(undefined, hours).data?.agentNames ?? [];
  const choices = [...new Set([undefined, ...others, name])];
  const titleOf = (one: string | undefined) => (one === undefined ? 'All agents' : one || 'The unnamed agent');
  const choose = (index: number) => location.assign(hashOf('agent', { ...parameters, ...queryOf(choices[index]) }));
  return (
    <>
      <Heading title={titleOf(name)} above={<Link to="agents">Agents</Link>}>
        <div className="buttons">
          <select aria-label="Agent" value={choices.indexOf(name)} onChange={({ target }) => choose(target.selectedIndex)}>
            {choices.map((one, index) => (
              <option key={JSON.stringify([one])} value={index}>
                {visible(titleOf(one))}
              </option>
            ))}
          </select>
          <nav className="tabs" aria-label="Range">
            {[...RANGES].map(([one, length]) => (
              <Link key={one} to="agent" query={{ ...parameters, range: one }} aria-current={length === hours}>
                {one.replace('h', '\u00a0h').replace('d', '\u00a0days')}
              </Link>
            ))}
          </nav>
        </div>
      </Heading>
      <Loaded from={polled}>{(delays) => <DelayPanels of={delays} />}</Loaded>
    </>
  );
}

function DelayPanels({ of }: { of: Delays }) {
  const topOf = (parts: Part[]) => Math.max(...of.periods.flatMap(({ p95 }) => parts.map(({ field }) => p95?.[field] ?? 0)));
  return (
    <>
      {!of.isRecorded && (
        <p className="notice">
          The recording of conversations is off, so no further turn counts. It is a <Link to="project">setting of the project</Link>, or{' '}
          <code>agents.enable_user_data_recording</code>.
        </p>
      )}
      <Gaps of={of.gaps} />
      <Panel id="delays" title="The pause before an answer" note={`${counted(of.all?.turns ?? 0, 'turn')}. Each part has its own figures, so they do not add up`}>
        {of.periods.length ? (
          <>
            <Legend
              items={[
                { symbol: <i className="swatch median" />, text: 'median' },
                { symbol: <i className="swatch p95" />, text: '95th percentile' },
              ]}
            />
            <div className="charts">
              <Chart of={of} part={WHOLE} topMs={topOf([WHOLE])} />
              {PARTS.map((part) => (
                <Chart key={part.name} of={of} part={part} topMs={topOf(PARTS)} />
              ))}
            </div>
          </>
        ) : (
          <Empty>
            No turn in this range. A job counts a few seconds after its end, if its worker has <code>LIVEKIT_OBSERVABILITY_URL</code>.
          </Empty>
        )}
      </Panel>
      {of.slowest.length > 0 && <Slowest turns={of.slowest} />}
    </>
  );
}

function Chart({ of: { all, periods, since, until }, part: { name, field, kind }, topMs }: { of: Delays; part: Part; topMs: number }) {
  // The network's figures leave out the turns without round trips, and are 0 if none remains.
  const isKnown = (p95: proto.Delay | undefined) => field !== 'networkMs' || !!p95?.networkMs;
  const points = periods.flatMap(({ startMs, endMs, turns, median, p95 }, index) => {
    const figures = isKnown(p95) ? { median: median?.[field], p95: p95?.[field] } : {};
    const point = { at: Number(startMs + endMs) / 2, label: `From ${time(startMs)}, ${counted(turns, 'turn')}`, ...figures };
    // A period without turns interrupts the lines.
    return (periods[index + 1]?.startMs ?? endMs) === endMs ? [point] : [point, { at: Number(endMs), label: 'No turns' }];
  });
  const top = Math.max(1, Math.ceil(topMs / 1000)) * 1000;
  const isLong = until - since > 24 * HOUR_MS;
  const ticks = [1, 3, 5].map((sixth) => since + ((until - since) * sixth) / 6);
  const line = { strokeWidth: 1.75, isAnimationActive: false };
  return (
    <figure>
      <figcaption>
        {kind && <Swatch kind={kind} />} {sentence(name)}
        <small>{isKnown(all?.p95) ? `median ${short(all?.median?.[field] ?? 0)} · p95 ${short(all?.p95?.[field] ?? 0)}` : 'unknown, or below 1\u00a0ms'}</small>
      </figcaption>
      <LineChart responsive width="100%" height={140} data={points} aria-label={`${sentence(name)} over time`}>
        <CartesianGrid stroke="var(--line)" vertical={false} />
        <XAxis {...AXIS} dataKey="at" type="number" domain={[since, until]} ticks={ticks} tickFormatter={(at) => (isLong ? day(at) : clock(at).slice(0, 5))} />
        <YAxis {...AXIS} width={44} domain={[0, top]} ticks={[0, top / 2, top]} tickFormatter={(ms) => `${ms / 1000}\u00a0s`} />
        <Tooltip {...TOOLTIP} separator=": " labelFormatter={(_, [first]) => first?.payload.label} formatter={(ms) => short(Number(ms))} />
        <Line {...line} dataKey="p95" name="95th percentile" stroke="var(--node-3)" strokeDasharray="4 3" dot={{ r: 2.5, fill: 'var(--card)', strokeDasharray: 'none', strokeWidth: 1 }} />
        <Line {...line} dataKey="median" name="median" stroke="var(--node-1)" dot={{ r: 1.5, fill: 'var(--node-1)' }} />
      </LineChart>
    </figure>
  );
}

function Slowest({ turns }: { turns: proto.SlowTurn[] }) {
  const rows = turns.flatMap(({ turn, ...rest }) => (turn ? { ...rest, turn } : []));
  const scaleMs = Math.max(1, ...rows.map(({ turn }) => totalOf(turn)));
  const linkTo = ({ sessionId, turn }: (typeof rows)[number]) => (
    <Link to="call" query={{ session: sessionId, turn: keyOf(turn) }}>
      {time(turn.startMs)}
    </Link>
  );
  return (
    <Panel id="slowest" title="Slowest turns" note="Each time leads to that turn in its call">
      <DelayLegend />
      <Table
        rows={rows}
        keyOf={({ sessionId, turn }) => `${sessionId} ${keyOf(turn)}`}
        columns={[
          ['Time', linkTo],
          ['Agent', ({ agentName }) => (agentName ? <Name>{agentName}</Name> : <i>unnamed</i>), 'detail'],
          ['Pause', ({ turn }) => short(totalOf(turn))],
          ['Parts', ({ turn }) => <TurnDelay turn={turn} scaleMs={scaleMs} />, 'wide'],
        ]}
      />
    </Panel>
  );
}
