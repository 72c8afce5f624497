// Lists the nodes with their Raft roles and participant counts, and an optional action for each.

import type { ReactNode } from 'react';

import { NodeChip } from './basics';
import type { NodeInfo } from './model';

export function NodeTable({ nodes, action }: { nodes: NodeInfo[]; action?: (node: NodeInfo) => ReactNode }) {
  return (
    <table className="nodes">
      <thead>
        <tr>
          <th>Node</th>
          <th>Role</th>
          <th className="number">Participants</th>
          {action && <th aria-label="Action" />}
        </tr>
      </thead>
      <tbody>
        {nodes.map((node) => (
          <tr key={node.id} data-node={node.id}>
            <td>
              <NodeChip id={node.id} nodes={nodes} />
            </td>
            <td>{node.role}</td>
            <td className="number">{node.participants.length}</td>
            {action && <td className="number">{action(node)}</td>}
          </tr>
        ))}
      </tbody>
    </table>
  );
}
