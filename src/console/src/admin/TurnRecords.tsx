// The spans of one turn as a waterfall, and its log records. Each row opens to its attributes.

import type { CallOptions } from '@connectrpc/connect';
import { memo, useState, type ReactNode } from 'react';

import { placeOf, type Period } from '../parts/Lanes';
import { admin, OWN_NODE, proto, SLOW_INTERVAL_MS, usePoll } from './api';
import { answerOf, keyOf } from './delay';
import { Gaps, Loaded, Name, Text } from './elements';
import { number, short, words } from './format';
import { useRoute } from './route';

const RECORDS_MAX = 500;
const INDENT_MAX = 8;
const MESSAGE_LENGTH_MAX = 300;
const { SPANS, LOGS } = proto.ListAgentRecordsRequest_Signal;

/** The CSS class of the spans that belong to one part of the delay. */
const KINDS = new Map(Object.entries({ eou_wait: 'end-of-turn', llm_node: 'model', function_tool: 'tools-part', on_user_turn_completed: 'tools-part', tts_node: 'speech' }));

/** The records are in the JSON of LiveKit Cloud's session API, which leaves out empty fields. */
type Attributes = Record<string, unknown>;

interface Span {
  spanId?: string;
  parentSpanId?: string;
  name?: string;
  startTime: string;
  endTime: string;
  status?: string;
  statusMessage?: string;
  attributes?: Attributes;
  events?: unknown[];
}

interface Log {
  id: string;
  timestamp: string;
  level?: string;
  message?: string;
  bodyFields?: Attributes;
  attributes?: Attributes;
}

export const TurnRecords = memo(({ turn, isSettled }: { turn: proto.Turn; isSettled: boolean }) => {
  const { session: sessionId } = useRoute();
  const list = async <T extends Span | Log>(signal: proto.ListAgentRecordsRequest_Signal, call: CallOptions) => {
    const page = await admin.listAgentRecords({ sessionId, signal, sinceMs: turn.startMs, untilMs: turn.endMs, page: { size: RECORDS_MAX } }, call);
    const all = page.records.map((record): T => JSON.parse(record));
    return { ...page, own: all.filter(({ attributes }) => (attributes?.job_id ?? '') === turn.jobId) };
  };
  const load = (call: CallOptions) => Promise.all([list<Span>(SPANS, call), list<Log>(LOGS, call)]);
  const polled = usePoll(['turn', sessionId, keyOf(turn)], load, { ...OWN_NODE, intervalMs: () => !isSettled && SLOW_INTERVAL_MS });
  const axis = { from: Number(turn.startMs), to: Math.max(Number(turn.endMs), Number(turn.startMs) + 1) };
  return (
    <div className="records">
      <Loaded from={polled}>
        {([spans, logs]) => (
          <>
            <Gaps of={[...spans.gaps, ...logs.gaps]} />
            <h3>
              Spans <span className="soft">from the start of the pause, which is shaded, to the end of the answer</span>
            </h3>
            <Waterfall spans={spans.own} axis={axis} pause={{ from: axis.from, to: answerOf(turn) }} />
            <Cut of={spans} />
            <h3>Logs {!logs.own.length && <span className="soft">The agent has logged nothing in this time.</span>}</h3>
            {logs.own.map((log) => (
              <LogRow key={log.id} log={log} since={axis.from} />
            ))}
            <Cut of={logs} />
          </>
        )}
      </Loaded>
    </div>
  );
});

const Cut = ({ of }: { of: { records: string[]; nextPageToken: string } }) =>
  of.nextPageToken && <p className="notice">These are only the first {number(of.records.length)}. The session API has all.</p>;

/** Puts each span below its parent. An upload may name a missing parent, or have a cycle. */
function nested(spans: Span[]): Map<Span, number> {
  const children = Map.groupBy(spans, ({ parentSpanId }) => parentSpanId);
  const ids = new Set(spans.map(({ spanId }) => spanId ?? ''));
  const depths = new Map<Span, number>();
  const visit = (span: Span, depth: number) => {
    if (depths.has(span)) return;
    depths.set(span, depth);
    for (const child of children.get(span.spanId ?? '') ?? []) visit(child, depth + 1);
  };
  for (const span of [...spans.filter(({ parentSpanId }) => !parentSpanId || !ids.has(parentSpanId)), ...spans]) visit(span, 0);
  return depths;
}

function Waterfall({ spans, axis, pause }: { spans: Span[]; axis: Period; pause: Period }) {
  return [...nested(spans)].map(([span, depth]) => {
    const { spanId, name = '', startTime, endTime, status, statusMessage, attributes, events } = span;
    const period = { from: Date.parse(startTime), to: Date.parse(endTime) };
    return (
      <Disclosure key={`${spanId} ${startTime}`} kind="span" attributes={{ ...attributes, start: startTime, status: statusMessage, events }}>
        <span className="name" style={{ paddingLeft: `${Math.min(depth, INDENT_MAX) * 0.7}rem` }}>
          <Name>{name}</Name> {status === 'SPAN_STATUS_ERROR' && <span className="state bad">error</span>}
        </span>
        <span className="extent" aria-hidden="true">
          <i className="waiting" style={placeOf(pause, axis)} />
          <i className={`part ${KINDS.get(name) ?? 'present'}`} style={placeOf(period, axis)} />
        </span>
        <span className="number">{short(period.to - period.from)}</span>
      </Disclosure>
    );
  });
}

function LogRow({ log: { timestamp, level, message = '', bodyFields, attributes }, since }: { log: Log; since: number }) {
  const name = words(level?.replace('LOG_LEVEL_', ''));
  const text = message || JSON.stringify(bodyFields ?? '');
  return (
    <Disclosure kind="log" attributes={{ ...attributes, message: text }}>
      <span className="soft">+{short(Date.parse(timestamp) - since)}</span>
      <span className={`state ${/error|fatal/.test(name) ? 'bad' : name === 'warn' ? 'warning' : 'neutral'}`}>{name}</span>
      <Name max={MESSAGE_LENGTH_MAX}>{text}</Name>
    </Disclosure>
  );
}

/** Renders the attributes only while they are open, because a model's span repeats the whole conversation. */
function Disclosure({ kind, attributes, children }: { kind: string; attributes: Attributes; children: ReactNode }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <details className={kind} onToggle={({ currentTarget }) => setOpen(currentTarget.open)}>
      <summary>{children}</summary>
      {isOpen && (
        <dl className="attributes">
          {Object.entries(attributes).map(
            ([name, value]) =>
              value !== undefined && (
                <div key={name}>
                  <dt>
                    <Name>{name}</Name>
                  </dt>
                  <dd>
                    <Text>{typeof value === 'string' ? value : JSON.stringify(value)}</Text>
                  </dd>
                </div>
              ),
          )}
        </dl>
      )}
    </details>
  );
}
