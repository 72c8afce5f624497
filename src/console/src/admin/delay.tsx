// The parts of a turn's delay, as a bar, as words and as a legend. The pages of a call and of an agent share them.

import { Legend } from '../parts/basics';
import type { proto } from './api';
import { Name } from './elements';
import { short } from './format';

const SENTENCE_LENGTH_MAX = 300;

export interface Part {
  name: string;
  field: keyof proto.Delay & `${string}Ms`;
  /** The CSS class of its colour and pattern. */
  kind: string;
}

export const PARTS: Part[] = [
  { name: 'end of turn', field: 'endOfTurnMs', kind: 'end-of-turn' },
  { name: 'transcription', field: 'transcriptionMs', kind: 'transcription' },
  { name: 'model', field: 'modelMs', kind: 'model' },
  { name: 'tools', field: 'toolsMs', kind: 'tools-part' },
  { name: 'speech', field: 'speechMs', kind: 'speech' },
  { name: 'network', field: 'networkMs', kind: 'network' },
  { name: 'other', field: 'otherMs', kind: 'other-part' },
];

/** Names a turn in a URL. One span can have several pauses. */
export const keyOf = ({ spanId, startMs }: proto.Turn): string => `${spanId}-${startMs}`;

export const totalOf = ({ delay }: proto.Turn): number => delay?.totalMs ?? 0;

/** When the agent began to speak, on its clock. The network's part is not in that time. */
export const answerOf = (turn: proto.Turn): number => Number(turn.startMs) + totalOf(turn) - (turn.delay?.networkMs ?? 0);

export const Swatch = ({ kind }: { kind: string }) => <i className={`swatch part ${kind}`} />;

export const DelayLegend = () => <Legend items={PARTS.map(({ name, kind }) => ({ symbol: <Swatch kind={kind} />, text: name }))} />;

/** A turn's bar, its figures, and the cause of a slow one. The full width stands for `scaleMs`, or for a longer turn. */
export function TurnDelay({ turn, scaleMs }: { turn: proto.Turn; scaleMs: number }) {
  const parts = PARTS.map((part) => ({ ...part, ms: turn.delay?.[part.field] ?? 0 }));
  const figures = parts.flatMap(({ name, field, ms }) => {
    if (field !== 'networkMs') return ms ? `${name} ${short(ms)}` : [];
    if (turn.hasNetwork) return `${name} ${short(ms)}`;
    return `the network’s part is unknown${ms ? `, but at least ${short(ms)}` : ''}`;
  });
  return (
    <div className="turn-delay">
      <div className="parts" aria-hidden="true" style={{ width: `${Math.min(1, totalOf(turn) / scaleMs) * 100}%` }}>
        {parts.map(({ name, kind, ms }) => ms > 0 && <i key={kind} className={`part ${kind}`} title={`${name} ${short(ms)}`} style={{ flexGrow: ms }} />)}
      </div>
      <small>{figures.join(' · ')}</small>
      {turn.sentence && (
        <p className="cause warning">
          <Name max={SENTENCE_LENGTH_MAX}>{turn.sentence}</Name>
        </p>
      )}
    </div>
  );
}
