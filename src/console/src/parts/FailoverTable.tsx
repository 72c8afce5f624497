// Shows the result of one node failure, with one row per participant: its move and its longest freeze.

import { NodeChip } from './basics';
import { duration, FREEZE_MS, type FailoverRow, type FrameGap, type NodeInfo } from './model';

export function FailoverTable({ rows, nodes }: { rows: FailoverRow[]; nodes: NodeInfo[] }) {
  return (
    <table className="failover">
      <thead>
        <tr>
          <th>Participant</th>
          <th>Node</th>
          <th className="number detail">New node chosen</th>
          <th className="number detail">Session resumed</th>
          <th className="number">Picture froze</th>
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <tr key={row.identity} data-identity={row.identity} data-from={row.from} data-to={row.to}>
            <th scope="row">{row.name}</th>
            <td>
              <Move row={row} nodes={nodes} />
            </td>
            <td className="number detail">{row.committedMs === null ? '–' : duration(row.committedMs)}</td>
            <td className="number detail">{row.resumedMs === null ? '–' : duration(row.resumedMs)}</td>
            <td className="number" data-gap-ms={row.gap && !row.gap.open ? Math.round(row.gap.ms) : undefined}>
              <Freeze gap={row.gap} />
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function Move({ row: { from, to }, nodes }: { row: FailoverRow; nodes: NodeInfo[] }) {
  const before = <NodeChip id={from} nodes={nodes} />;
  if (from === to) {
    return (
      <>
        {before} <span className="soft">stayed</span>
      </>
    );
  }
  return (
    <>
      {before} → {typeof to === 'number' ? <NodeChip id={to} nodes={nodes} /> : <span className="soft">{to}</span>}
    </>
  );
}

function Freeze({ gap }: { gap: FrameGap | null }) {
  if (!gap) return <span className="soft">not measured</span>;
  if (gap.ms <= FREEZE_MS) return <span title={`Longest interval between frames: ${duration(gap.ms)}`}>no freeze</span>;
  return (
    <strong className="freeze">
      {duration(gap.ms)}
      {gap.open && ' so far'}
    </strong>
  );
}
