// What a call's agents have heard and said: the player, and the transcript with the delay of each turn.

import { memo, useCallback, useDeferredValue, useEffect, useEffectEvent, useMemo, useRef, useState, type MouseEvent } from 'react';

import { Panel } from '../parts/basics';
import { AgentLink } from './AgentView';
import { admin, explain, OWN_NODE, SLOW_INTERVAL_MS, usePoll, type Polled, type proto } from './api';
import { DelayLegend, keyOf, totalOf, TurnDelay } from './delay';
import { Gaps, Loaded, Name, Text, visible } from './elements';
import { clock, counted, number, short } from './format';
import { Player, usePlayback } from './Playback';
import { useRights } from './rights';
import { Link, setParameter, useRoute } from './route';
import { TurnRecords } from './TurnRecords';

/** The full width of a turn's bar stands for the longest pause, within these bounds. */
const [SCALE_MIN_MS, SCALE_MAX_MS] = [2000, 10_000];
/** After the reader has scrolled, the transcript does not follow the audio for this long. */
const READING_MS = 5000;
/** These rows fill the first frame. The others follow in the background. */
const FIRST_ROWS = 30;
/** A longer text is folded. */
const TEXT_LENGTH_MAX = 400;

const SPEAKERS = new Map(
  Object.entries({ user: 'Caller', agent: 'Agent', tool_call: 'Tool call', tool_result: 'Tool result', handoff: 'Handoff', instructions: 'Instructions' }),
);

export type Said = proto.GetConversationResponse;

/** Has no response for a viewer. */
export function useConversation(sessionId: string): Polled<Said> {
  const intervalMs = ({ isSettled }: Said) => !isSettled && SLOW_INTERVAL_MS;
  return usePoll(['conversation', sessionId], (call) => admin.getConversation({ sessionId }, call), { ...OWN_NODE, intervalMs, enabled: useRights().mayModerate });
}

export const hasUploads = (said: Said | undefined): said is Said => !!said && said.items.length + said.turns.length + said.audio.length > 0;

export function Conversation({ from, session, hadAgent }: { from: Polled<Said>; session: proto.Session; hadAgent: boolean }) {
  const said = from.data;
  if (!hasUploads(said)) return hadAgent && <Absence from={from} />;
  const slow = said.turns.filter(({ sentence }) => sentence).length;
  const isDuringCall = ({ atMs }: proto.ConversationItem) => atMs >= session.startedAtMs && atMs <= (session.endedAtMs ?? atMs);
  const note = (
    <>
      {counted(said.turns.length, 'turn')}, {number(slow)} slow
      {agentsOf(said).map((name) => (
        <span key={name ?? ''}>
          {' · '}
          <AgentLink name={name}>Delays of {name === undefined ? 'all agents' : <Name>{name || 'the unnamed agent'}</Name>}</AgentLink>
        </span>
      ))}
    </>
  );
  return (
    <Panel id="conversation" title="Conversation" note={note}>
      <Loaded from={from}>
        {() => (
          <>
            <Gaps of={said.gaps} />
            {said.items.length > 0 && !said.items.some(isDuringCall) && (
              <p className="notice">The conversation’s times are outside the call. Check the clock of the agent’s machine.</p>
            )}
            <Player recordings={said.audio} />
            {!said.audio.length && <p className="soft">{said.isSettled ? 'The history has no audio of this call.' : 'The agent uploads its audio when its job ends.'}</p>}
            <DelayLegend />
            <Transcript said={said} />
          </>
        )}
      </Loaded>
    </Panel>
  );
}

/** Says why a call with an agent has no conversation, if the reader can change that. */
function Absence({ from: { data, error } }: { from: Polled<Said> }) {
  const { mayModerate } = useRights();
  if (mayModerate && !error && data?.isRecorded !== false) return <Gaps of={data?.gaps} />;
  return (
    <p id="no-conversation" className={error ? 'notice' : 'soft'}>
      {error && `The conversation does not load: ${visible(explain(error))}.`}
      {!mayModerate && (
        <>
          This call had an agent. Reading its conversation needs the role moderator. <AgentLink>Delays of all agents</AgentLink>
        </>
      )}
      {mayModerate && !error && (
        <>
          This call had an agent, but the recording of conversations is off. It is a <Link to="project">setting of the project</Link>, or{' '}
          <code>agents.enable_user_data_recording</code>.
        </>
      )}
    </p>
  );
}

/** The names in the jobs' reports. Until one has arrived, `undefined` stands for all agents. */
function agentsOf({ reports }: Said): (string | undefined)[] {
  const names = reports.map((report): unknown => JSON.parse(report).attributes?.agent_name).filter((name) => typeof name === 'string');
  return names.length ? [...new Set(names)] : [undefined];
}

type Entry = { key: string; at: number } & ({ item: proto.ConversationItem } | { turn: proto.Turn });

function entriesOf({ items, turns }: Said): Entry[] {
  const entries: Entry[] = [
    ...items.map((item) => ({ key: `${item.jobId} ${item.id}`, at: Number(item.atMs), item })),
    ...turns.map((turn) => ({ key: keyOf(turn), at: Number(turn.startMs), turn })),
  ];
  return entries.sort((one, other) => one.at - other.at);
}

function Transcript({ said }: { said: Said }) {
  const { at, target, seek } = usePlayback();
  const opened = useRoute().parameters.turn;
  const all = useMemo(() => entriesOf(said), [said]);
  const entries = useDeferredValue(all, all.slice(0, FIRST_ROWS));
  const scaleMs = Math.min(SCALE_MAX_MS, Math.max(SCALE_MIN_MS, ...said.turns.map(totalOf)));
  const current = entries.findLast((entry) => at !== undefined && entry.at <= at);
  const list = useRef<HTMLOListElement>(null);
  const scrolledAt = useRef(-Infinity);
  const noteScrolling = () => {
    scrolledAt.current = performance.now();
  };
  const go = useCallback((entry: Entry) => seek({ at: entry.at, jobId: ('item' in entry ? entry.item : entry.turn).jobId }), [seek]);
  useEffect(() => {
    if (!target) return;
    scrolledAt.current = -Infinity;
    reveal(list.current);
  }, [target]);
  useEffect(() => {
    if (current?.key && performance.now() - scrolledAt.current > READING_MS) reveal(list.current);
  }, [current?.key]);
  const linked = entries.find(({ key }) => key === opened);
  const showLinked = useEffectEvent(() => {
    if (linked) go(linked);
    list.current?.scrollIntoView({ block: 'nearest' });
  });
  useEffect(() => {
    if (linked?.key) showLinked();
  }, [linked?.key]);
  return (
    <ol ref={list} className="transcript" aria-label="Transcript" onWheel={noteScrolling} onTouchMove={noteScrolling} onPointerDown={noteScrolling}>
      {entries.map((entry) => (
        <Row key={entry.key} entry={entry} isCurrent={entry === current} isOpen={entry === linked} isSettled={said.isSettled} scaleMs={scaleMs} go={go} />
      ))}
    </ol>
  );
}

/** Scrolls to the current row, and leaves the page where it is. */
function reveal(list: HTMLElement | null) {
  const row = list?.querySelector<HTMLElement>('[aria-current=true]');
  if (!list || !row) return;
  const top = row.offsetTop - list.scrollTop;
  if (top < 0 || top + row.offsetHeight > list.clientHeight) list.scrollTop = row.offsetTop - list.clientHeight / 8;
}

interface RowProps {
  entry: Entry;
  isCurrent: boolean;
  isOpen: boolean;
  isSettled: boolean;
  scaleMs: number;
  go: (entry: Entry) => void;
}

const Row = memo(({ entry, isCurrent, isOpen, isSettled, scaleMs, go }: RowProps) => {
  const kind = 'item' in entry ? entry.item.kind : 'turn';
  return (
    <li className={kind} aria-current={isCurrent}>
      {/* biome-ignore lint/a11y: The button with the time does the same for a keyboard. */}
      <div className="entry" onClick={(event) => isPlain(event) && go(entry)}>
        <button type="button" className="plain at" title="Go to this time" onClick={() => go(entry)}>
          {clock(entry.at)}
        </button>
        {'item' in entry ? (
          <>
            <b>{SPEAKERS.get(kind)}</b>
            <Words of={entry.item} />
          </>
        ) : (
          <>
            <b>Pause {short(totalOf(entry.turn))}</b>
            <TurnDelay turn={entry.turn} scaleMs={scaleMs} />
            <button type="button" className="plain opener" aria-expanded={isOpen} onClick={() => setParameter('turn', isOpen ? '' : entry.key)}>
              Spans and logs
            </button>
          </>
        )}
      </div>
      {isOpen && 'turn' in entry && <TurnRecords turn={entry.turn} isSettled={isSettled} />}
    </li>
  );
});

/** Whether a click neither selects text nor presses a button. */
const isPlain = ({ target }: MouseEvent) => getSelection()?.type !== 'Range' && !(target instanceof HTMLButtonElement);

function Words({ of: { name, text, isInterrupted, isError } }: { of: proto.ConversationItem }) {
  const [isWhole, setWhole] = useState(false);
  const isFolded = !isWhole && text.length > TEXT_LENGTH_MAX;
  return (
    <p className="words">
      {name && (
        <strong>
          <Name>{name}</Name>{' '}
        </strong>
      )}
      <Text>{isFolded ? `${text.slice(0, TEXT_LENGTH_MAX)}…` : text}</Text>
      {text.length > TEXT_LENGTH_MAX && (
        <button type="button" className="plain" aria-expanded={isWhole} onClick={() => setWhole(!isWhole)}>
          {isWhole ? 'Show less' : 'Show all'}
        </button>
      )}
      {isInterrupted && <span className="state neutral">interrupted</span>}
      {isError && <span className="state bad">error</span>}
    </p>
  );
}
