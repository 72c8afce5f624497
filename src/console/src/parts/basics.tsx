// Small parts that the others share: a panel, an empty state, a node's label and a legend.

import type { ReactNode } from 'react';

import { nodeColour, nodeLabel, type NodeInfo } from './model';

export function Panel(props: { id: string; title: string; note?: ReactNode; children: ReactNode }) {
  return (
    <section id={props.id} className="panel" aria-label={props.title}>
      <header>
        <h2>{props.title}</h2>
        {props.note && <p>{props.note}</p>}
      </header>
      {props.children}
    </section>
  );
}

/** Says what will appear here, and what makes it appear. */
export function Empty({ children }: { children: ReactNode }) {
  return <p className="empty">{children}</p>;
}

/** A node's label with its colour. `nodes` supplies the region. */
export function NodeChip({ id, nodes }: { id: number; nodes: NodeInfo[] }) {
  const node = nodes.find((node) => node.id === id) ?? { id, region: null };
  return (
    <span className="chip" style={{ color: nodeColour(id) }}>
      {nodeLabel(node)}
    </span>
  );
}

export interface LegendItem {
  symbol: ReactNode;
  text: string;
}

export function Legend({ items }: { items: LegendItem[] }) {
  return (
    <ul className="legend" aria-label="Legend">
      {items.map(({ symbol, text }) => (
        <li key={text}>
          <span aria-hidden="true">{symbol}</span>
          {text}
        </li>
      ))}
    </ul>
  );
}
