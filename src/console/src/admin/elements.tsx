// Small elements that the views share.

import { useEffect, type ReactNode } from 'react';

import { NodeChip } from '../parts/basics';
import { explain, type Located, type Polled, type proto } from './api';
import { sentence, time } from './format';
import { Link, useRoute } from './route';

const NAME_LENGTH_MAX = 120;
/** Control characters, and those that reorder or hide text. */
const INVISIBLE = /[\p{Cc}\u200b\u202a-\u202e\u2066-\u2069\ufeff]/gu;

/** Replaces invisible characters with their code points, so that they cannot disguise a name. */
export const visible = (text: string) =>
  text.replace(INVISIBLE, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, '0')}`);

/** Shows text from a client or a backend. A long one loses its middle. */
export function Name({ children, max = NAME_LENGTH_MAX }: { children: string; max?: number }) {
  const text = visible(children);
  if (text.length <= max) return <bdi>{text}</bdi>;
  return <bdi title={text}>{`${text.slice(0, max - 20)}…${text.slice(-20)}`}</bdi>;
}

/** Shows a whole text from a client or an agent, with its lines and tabs. */
export const Text = ({ children }: { children: string }) => <bdi className="text">{children.replaceAll('\r\n', '\n').replace(/[^\n\t]+/g, visible)}</bdi>;

export const RoomLink = ({ room }: { room: string }) =>
  room && (
    <Link to="room" query={{ room }}>
      <Name>{room}</Name>
    </Link>
  );

export const ParticipantLink = ({ room, identity }: { room: string; identity: string }) =>
  identity && (
    <Link to="participant" query={{ room, identity }}>
      <Name>{identity}</Name>
    </Link>
  );

/** A node's label. A participant that is forwarded from another room has node 0. */
export const Chip = ({ id }: { id: bigint }) => (id ? <NodeChip id={Number(id)} nodes={[]} /> : 'another room');

export type Tone = 'good' | 'warning' | 'bad' | 'neutral';

const STATES: [Tone, RegExp][] = [
  ['good', /^(healthy|serving|active|running|publishing|available|good|live)$/],
  ['warning', /^(degraded|draining|drained|pending|offered|detached|buffering|starting|ending|queued|full|suspended|limit reached|unknown)$/],
  ['bad', /^(no quorum|unreachable|lost|failed|error|aborted|refused|bad.*)$/],
];

export const toneOf = (state: string): Tone => STATES.find(([, states]) => states.test(state))?.[0] ?? 'neutral';

/** The first words of a diagnosis, such as `bad` or `no media`. */
export const gradeOf = (diagnosis: string) => /^(not? )?\w*/.exec(diagnosis)?.[0] ?? '';

export const State = ({ children }: { children: string }) => (
  <span className={`state ${toneOf(children)}`}>{children}</span>
);

/** A view's main statement, or a problem. Screen readers announce its changes. */
export function Summary(props: { id: string; tone: Tone; title: string; children?: ReactNode }) {
  return (
    <section id={props.id} className={`summary ${props.tone}`}>
      <h2 aria-live="polite">{sentence(visible(props.title))}</h2>
      {props.children}
    </section>
  );
}

/** A view's title, with the links to the views above it, and its actions. */
export function Heading({ title, above, children }: { title: string; above?: ReactNode; children?: ReactNode }) {
  useEffect(() => void (document.title = `${visible(title)} · Flotilla`), [title]);
  return (
    <div className="heading">
      <div>
        {above && <nav aria-label="Breadcrumb">{above}</nav>}
        <h1>
          <Name>{title}</Name>
        </h1>
      </div>
      {children}
    </div>
  );
}

/** Shows a response, its error, or both. */
export function Loaded<T>({ from: { data, error }, children }: { from: Polled<T>; children: (data: T) => ReactNode }) {
  return (
    <>
      {error && (
        <p className="notice" role="status">
          {sentence(visible(explain(error)))}.{data && ' The data below is out of date.'}
        </p>
      )}
      {data ? children(data) : !error && <p className="empty">Loading…</p>}
    </>
  );
}

export const Unreachable = ({ nodes }: { nodes: bigint[] | undefined }) =>
  !!nodes?.length && <p className="notice">This list may be incomplete. No answer from node {nodes.join(', ')}.</p>;

export const describeGap = ({ startMs, endMs, reason }: proto.Gap) => `${time(startMs) || 'The beginning'} to ${time(endMs) || 'now'}: ${visible(reason)}`;

/** Names each period for which the history lacks rows. */
export const Gaps = ({ of = [] }: { of?: proto.Gap[] }) =>
  of.length > 0 && (
    <div className="notice gaps">
      The history is incomplete.
      <ul className="scroll">
        {[...new Set(of.map(describeGap))].map((text) => (
          <li key={text}>{text}</li>
        ))}
      </ul>
    </div>
  );

/** Says that a view's room is in another region, or that it may be. */
export function Whereabouts({ of }: { of?: Located<unknown> }) {
  const { view, parameters } = useRoute();
  if (of?.silent.length) return <p className="notice">It may be in region {of.silent.join(' or ')}, which does not respond.</p>;
  return (
    of?.region && (
      <p id="elsewhere" className="soft">
        This is from{' '}
        <Link to={view} query={{ ...parameters, region: of.region }}>
          region {of.region}
        </Link>
        , which stores the room.
      </p>
    )
  );
}

/** Labelled values. Empty ones are left out. */
export function Facts({ of, className = 'facts' }: { of: Record<string, ReactNode>; className?: string }) {
  return (
    <dl className={className}>
      {Object.entries(of).map(
        ([label, value]) =>
          value && (
            <div key={label}>
              <dt>{label}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

/** An application's own data. It is closed at first, because it can be large or private. */
export function Metadata({ label, of }: { label: string; of: string | Record<string, string> }) {
  const text = typeof of === 'string' ? of : Object.entries(of).map((pair) => visible(pair.join(': '))).sort().join('\n');
  return (
    text && (
      <details>
        <summary>{label}</summary>
        <pre tabIndex={0}>{text}</pre>
      </details>
    )
  );
}
