// Shows when each participant's video played and when it froze, coloured by the participant's home.

import { Legend } from './basics';
import { duration, FREEZE_MS, nodeColour, nodeLabel, type NodeInfo, type Span } from './model';

export interface TimelineProps {
  rows: { identity: string; name: string; spans: Span[] }[];
  nodes: NodeInfo[];
  /** An event that a vertical line marks. */
  mark: { at: number; text: string } | null;
  /** Time at the right edge, in milliseconds since 1970. */
  now: number;
  lengthMs: number;
}

export function Timeline({ rows, nodes, mark, now, lengthMs }: TimelineProps) {
  const percent = (at: number) => Math.max(0, 100 - ((now - at) / lengthMs) * 100);
  const markAt = mark ? percent(mark.at) : 0;
  return (
    <>
      <div className="timeline">
        {rows.map(({ identity, name, spans }) => (
          <div key={identity} className="row" data-row={identity}>
            <span>{name}</span>
            <div className="track">
              {spans.map(({ from, to, state }, index) => (
                <i
                  key={index}
                  className={state === 'frozen' ? 'frozen' : undefined}
                  title={state === 'frozen' ? `frozen for ${duration(to - from)}` : `node ${state}`}
                  style={{
                    left: `${percent(from)}%`,
                    right: `${100 - percent(to)}%`,
                    background: state === 'frozen' ? undefined : nodeColour(state),
                  }}
                />
              ))}
            </div>
          </div>
        ))}
        <div className="axis">
          <span>{lengthMs / 1000} s ago</span>
          <span>now</span>
        </div>
        {mark && markAt > 0 && (
          <div className="marks">
            <div className={markAt > 50 ? 'mark late' : 'mark'} style={{ left: `${markAt}%` }}>
              <span>{mark.text}</span>
            </div>
          </div>
        )}
      </div>
      <Legend
        items={[
          ...nodes.map((node) => ({
            symbol: <i className="swatch" style={{ background: nodeColour(node.id) }} />,
            text: `sent through ${nodeLabel(node)}`,
          })),
          { symbol: <i className="swatch frozen" />, text: `frozen for over ${FREEZE_MS} ms` },
        ]}
      />
    </>
  );
}
