// Turns a call into lanes: one for the room, three for an agent's conversation, one for each stay of a participant, and one for each hop of a stay.

import { useMemo, useState } from 'react';

import { Legend } from '../parts/basics';
import { covers, Lanes, type Lane, type Period } from '../parts/Lanes';
import { proto } from './api';
import { answerOf, totalOf } from './delay';
import { describeGap, gradeOf, Name, State, visible } from './elements';
import { counted, measured, short, time, words } from './format';
import { badPeriods, isContinued, nameOf, periodOf, periodsOf } from './hops';
import { usePlayback } from './Playback';

const AXIS_MIN_MS = 2000;
/** The zoomed axis moves in steps of a third of its length, so that the player's position stays in the middle third. */
const ZOOM_MS = 60_000;
const WORDS_LENGTH_MAX = 200;
/** A lane's full height stands for at least these values, so that a harmless one looks small. */
const LOSS_TOP_MIN = 5;
const ROUND_TRIP_TOP_MIN = 200;

/** The CSS class of each event's mark. Other events get a small one. */
const MARKS: Record<string, string> = { participant_joined: 'edge', participant_left: 'edge', participant_resumed: 'takeover' };

interface Props {
  session: proto.Session;
  gaps: proto.Gap[];
  stays: proto.SessionParticipant[];
  events: proto.SessionEvent[];
  /** Absent for a call without an agent's uploads. */
  conversation?: proto.GetConversationResponse;
  /** Whether the call has further stays. The axis then covers only these, so that a short one in a long call is legible. */
  isPart: boolean;
}

/** The values at the top of every hop's lane. */
interface Scale {
  loss: number;
  roundTrip: number;
}

export function CallTimeline({ session, gaps, stays, events, conversation, isPart }: Props) {
  const intervals = stays.flatMap(({ hops }) => hops.flatMap(({ history }) => history));
  // The browser's clock may be behind those of the nodes.
  const times = [session.lastActiveMs, ...intervals.map(({ endMs }) => endMs), ...events.slice(-1).map(({ atMs }) => atMs)];
  const end = Number(session.endedAtMs ?? Math.max(Date.now(), ...times.map(Number)));
  const life = { from: Number(session.startedAtMs), to: end };
  const presenceOf = ({ joinedAtMs, leftAtMs }: proto.SessionParticipant) => ({ from: Number(joinedAtMs), to: Number(leftAtMs ?? end) });
  const axis = hullOf([...(isPart && stays.length ? [] : [life]), ...stays.map(presenceOf)]);
  const scale = {
    loss: Math.ceil(Math.max(LOSS_TOP_MIN, ...intervals.map(({ lossPercent }) => lossPercent ?? 0))),
    roundTrip: Math.max(ROUND_TRIP_TOP_MIN, ...intervals.map(({ rttMs }) => rttMs ?? 0)),
  };
  const marks = Map.groupBy(events, ({ participantSid }) => participantSid);
  const marksOf = (sid: string) => marks.get(sid)?.map(markOf);
  const gapBars = (of: proto.Gap[]) => of.map((gap) => ({ from: Number(gap.startMs), to: Number(gap.endMs) || end, kind: 'gap', text: describeGap(gap) }));
  const lanes: Lane[] = [
    { key: 'room', kind: 'room', label: 'Room', bars: [{ ...life, kind: 'present', text: 'open' }, ...gapBars(gaps)], marks: marksOf('') },
    ...(conversation ? conversationLanes(conversation) : []),
    ...stays.flatMap((stay): Lane[] => [
      {
        key: `${stay.sid} ${stay.joinedAtMs}`,
        kind: 'stay',
        label: <Name>{stay.identity}</Name>,
        bars: [{ ...presenceOf(stay), kind: 'present', text: 'present' }, ...gapBars(stay.gaps)],
        marks: marksOf(stay.sid),
        summary: <State>{gradeOf(stay.diagnosis)}</State>,
      },
      ...stay.hops.toSorted(byPathAndTime).map((hop, index) => ({ key: `${stay.sid} ${stay.joinedAtMs} ${index}`, ...hopLane(hop, scale) })),
    ]),
  ];
  const swatch = (kind: string, text: string) => ({ symbol: <i className={`swatch ${kind}`} />, text });
  return (
    <>
      {conversation ? <PlayedLanes lanes={lanes} axis={axis} /> : <Lanes lanes={lanes} axis={axis} format={time} />}
      <Legend
        items={[
          ...(conversation ? [swatch('spoken', 'speaking'), swatch('part tools-part', 'tool'), swatch('pause', 'pause'), swatch('slow', 'slow pause')] : []),
          swatch('present', 'present'),
          { symbol: <i className="pin takeover" />, text: 'takeover' },
          { symbol: <i className="pin other" />, text: 'other event' },
          swatch('loss', `loss, 0 to ${measured(scale.loss, '%')}`),
          swatch('delay', `round trip, 0 to ${measured(scale.roundTrip, 'ms')}`),
          swatch('faulty', 'bad interval'),
          swatch('gap', 'gap in the history'),
        ]}
      />
    </>
  );
}

/** Lanes with the player's position. A click seeks, and a long call can be zoomed. */
function PlayedLanes({ lanes, axis }: { lanes: Lane[]; axis: Period }) {
  const { at, seek } = usePlayback();
  const [isZoomed, setZoomed] = useState(false);
  const step = ZOOM_MS / 3;
  const start = Math.max(axis.from, Math.min(axis.to - ZOOM_MS, (Math.floor((at ?? 0) / step) - 1) * step));
  const zoomed = useMemo(() => ({ from: start, to: start + ZOOM_MS }), [start]);
  const isLong = axis.to - axis.from > 2 * ZOOM_MS;
  return (
    <>
      {isLong && (
        <div className="tools">
          <label>
            <input type="checkbox" checked={isZoomed} onChange={({ target }) => setZoomed(target.checked)} />
            Zoom to the minute around the conversation’s position
          </label>
        </div>
      )}
      <Lanes lanes={lanes} axis={isLong && isZoomed ? zoomed : axis} format={time} playhead={at} pick={(time) => seek({ at: time })} />
    </>
  );
}

function conversationLanes({ items, turns }: proto.GetConversationResponse): Lane[] {
  const quote = (text: string) => visible(text.slice(0, WORDS_LENGTH_MAX).replace(/\s+/g, ' '));
  const speechOf = (speaker: string) =>
    items.filter(({ kind }) => kind === speaker).map(({ atMs, endMs, text }) => ({ from: Number(atMs), to: Number(endMs ?? atMs), kind: 'spoken', text: quote(text) }));
  // A result belongs to the oldest open call of its tool.
  const results = Map.groupBy(items.filter(({ kind }) => kind === 'tool_result'), ({ jobId, name }) => `${jobId} ${name}`);
  const tools = items.filter(({ kind }) => kind === 'tool_call').map(({ jobId, name, atMs }) => {
    const end = results.get(`${jobId} ${name}`)?.shift()?.atMs ?? atMs;
    return { from: Number(atMs), to: Number(end), kind: 'part tools-part', text: `tool ${quote(name)}` };
  });
  const [slow, quick] = [turns.filter(({ sentence }) => sentence), turns.filter(({ sentence }) => !sentence)];
  const pauses = (kind: string, all: proto.Turn[]) => all.map((turn) => ({ from: Number(turn.startMs), to: answerOf(turn), kind, text: `pause of ${short(totalOf(turn))}` }));
  const longest = turns.length ? `longest ${short(Math.max(...turns.map(totalOf)))}` : '';
  return [
    { key: 'caller', kind: 'talk', label: 'Caller speaks', bars: speechOf('user') },
    { key: 'agent', kind: 'talk', label: 'Agent speaks', bars: [...tools, ...speechOf('agent')], summary: tools.length > 0 && counted(tools.length, 'tool call') },
    { key: 'pauses', kind: 'talk', label: 'Pauses', bars: [...pauses('pause', quick), ...pauses('slow', slow)], summary: longest },
  ];
}

const byPathAndTime = (one: proto.HopStats, other: proto.HopStats) =>
  one.kind - other.kind || Number(one.total?.startMs ?? 0) - Number(other.total?.startMs ?? 0);

function hullOf(periods: Period[]): Period {
  const from = Math.min(...periods.map(({ from }) => from));
  return { from, to: Math.max(from + AXIS_MIN_MS, ...periods.map(({ to }) => to)) };
}

export const eventName = (type: string) => (type === 'participant_resumed' ? 'takeover' : words(type).replace(/^participant /, ''));

function markOf({ atMs, type, text }: proto.SessionEvent) {
  return { at: Number(atMs), kind: MARKS[type] ?? 'other', text: eventName(type) + (text && ` (${visible(text)})`) };
}

function hopLane(hop: proto.HopStats, scale: Scale): Omit<Lane, 'key'> {
  const { history, total } = hop;
  const curve = (kind: string, top: number, read: (interval: proto.Interval) => number | undefined) => ({
    kind,
    steps: history.flatMap((interval, index) => {
      const [value, next] = [read(interval), history[index + 1]];
      const endMs = next && isContinued(interval, next) ? next.startMs : interval.endMs;
      return value === undefined ? [] : { ...periodOf({ ...interval, endMs }), height: value / top };
    }),
  });
  const bars = (kind: string, periods: Period[]) => periods.map((period) => ({ ...period, kind }));
  return {
    kind: 'hop',
    label: nameOf(hop),
    bars: [...bars('measured', periodsOf(history)), ...bars('faulty', badPeriods(history))],
    curves: [curve('loss', scale.loss, ({ lossPercent }) => lossPercent), curve('delay', scale.roundTrip, ({ rttMs }) => rttMs)],
    summary: figuresOf(total),
    describe: (at) => figuresOf(history.find((interval) => covers(periodOf(interval), at))),
  };
}

function figuresOf(interval: proto.Interval | undefined): string {
  if (!interval) return '';
  const { lossPercent, rttMs, symptom } = interval;
  const figures = [
    lossPercent !== undefined && `${measured(lossPercent, '%', 1)} loss`,
    rttMs !== undefined && measured(rttMs, 'ms'),
    symptom !== proto.Symptom.LOSS && symptom && words(proto.Symptom[symptom]),
  ];
  return figures.filter(Boolean).join(' · ') || 'not reported';
}
