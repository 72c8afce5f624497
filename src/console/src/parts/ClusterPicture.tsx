// Draws the nodes on a circle with their Raft roles and participants. An arrow shows the relays between two nodes.

import { Legend } from './basics';
import { nodeColour, nodeLabel, roleLabel, type NodeInfo, type Relay } from './model';

interface Point {
  x: number;
  y: number;
}

const BOX = { width: 128, height: 84 };
/** Distance between the centres of two neighbouring nodes. */
const SPACING = 256;
/** Scale of the circle's height, which makes the picture flatter. */
const FLATNESS = 0.88;
/** Distance of an arrow from the line between two centres. The opposite arrow runs on the other side. */
const LANE = 6;
const MARGIN = 4;

export function ClusterPicture({ nodes, relays }: { nodes: NodeInfo[]; relays: Relay[] }) {
  const centres = new Map(nodes.map((node, index) => [node.id, centre(index, nodes.length)]));
  const xs = [...centres.values()].map(({ x }) => Math.abs(x));
  const ys = [...centres.values()].map(({ y }) => y);
  const right = Math.max(SPACING / 2, ...xs) + BOX.width / 2 + MARGIN;
  const top = Math.min(0, ...ys) - BOX.height / 2 - MARGIN;
  const bottom = Math.max(0, ...ys) + BOX.height / 2 + MARGIN;
  return (
    <>
      <svg
        className="cluster-picture"
        viewBox={`${-right} ${top} ${2 * right} ${bottom - top}`}
        role="img"
        aria-label="Nodes, their Raft roles and participants, and the relays between them"
      >
        {relays.map((relay) => {
          const from = centres.get(relay.from);
          const to = centres.get(relay.to);
          return from && to && <Arrow key={`${relay.from} ${relay.to}`} relay={relay} from={from} to={to} />;
        })}
        {nodes.map((node, index) => (
          <NodeBox key={node.id} node={node} at={centre(index, nodes.length)} />
        ))}
      </svg>
      <Legend
        items={[
          { symbol: '★', text: 'Raft leader' },
          { symbol: '⟶', text: 'relay, with its publishers' },
          { symbol: <i className="swatch down" />, text: 'down' },
        ]}
      />
    </>
  );
}

function centre(index: number, count: number): Point {
  if (count === 1) return { x: 0, y: 0 };
  const radius = SPACING / (2 * Math.sin(Math.PI / count));
  // With an even count, two nodes share the top row.
  const angle = (2 * Math.PI * (index - (count % 2 ? 0 : 0.5))) / count;
  return { x: radius * Math.sin(angle), y: -radius * Math.cos(angle) * FLATNESS };
}

function NodeBox({ node, at }: { node: NodeInfo; at: Point }) {
  const isDown = node.role === 'down';
  return (
    <g
      className={`node ${node.role}`}
      data-node={node.id}
      transform={`translate(${at.x} ${at.y})`}
      style={{ color: isDown ? 'var(--soft)' : nodeColour(node.id) }}
    >
      <title>{node.participants.join(', ')}</title>
      <rect x={-BOX.width / 2} y={-BOX.height / 2} {...BOX} rx={10} />
      <text className="label" y={-20}>
        {nodeLabel(node)}
      </text>
      <text className="role" y={-3}>
        {node.role === 'leader' && '★ '}
        {roleLabel(node.role)}
      </text>
      <line x1={-BOX.width / 2} x2={BOX.width / 2} y1={9} y2={9} />
      <text className={node.participants.length ? 'names' : 'role'} y={30}>
        {shorten(node.participants) || 'no participants'}
      </text>
    </g>
  );
}

function Arrow({ relay, from, to }: { relay: Relay; from: Point; to: Point }) {
  const angle = Math.atan2(to.y - from.y, to.x - from.x);
  const cos = Math.abs(Math.cos(angle));
  const sin = Math.abs(Math.sin(angle));
  // The arrow ends outside both boxes. It is drawn along the x axis, and then rotated.
  const inset = Math.min((BOX.width / 2 + LANE * sin) / cos, (BOX.height / 2 + LANE * cos) / sin) + 4;
  const half = Math.hypot(to.x - from.x, to.y - from.y) / 2 - inset;
  const isUpsideDown = to.x < from.x;
  return (
    <g
      className="relay"
      data-from={relay.from}
      data-to={relay.to}
      transform={`translate(${(from.x + to.x) / 2} ${(from.y + to.y) / 2}) rotate(${(angle * 180) / Math.PI})`}
      style={{ color: nodeColour(relay.from) }}
    >
      <title>{`From node ${relay.from} to node ${relay.to}: ${relay.publishers.join(', ')}`}</title>
      <line x1={-half} x2={half - 7} y1={-LANE} y2={-LANE} />
      <path d={`M${half} ${-LANE}l-9 -4.5v9z`} />
      <text transform={`translate(0 ${-LANE - 11}) rotate(${isUpsideDown ? 180 : 0})`}>
        {shorten(relay.publishers)}
      </text>
    </g>
  );
}

const LABEL_LENGTH_MAX = 15;

/** Lists the names that fit a label, and counts the others. */
function shorten(names: string[]): string {
  for (let count = names.length; count > 0; count -= 1) {
    const rest = count < names.length ? ` +${names.length - count}` : '';
    const listed = names.slice(0, count).join(', ');
    const room = LABEL_LENGTH_MAX - rest.length;
    if (listed.length <= room) return listed + rest;
    if (count === 1) return `${listed.slice(0, room - 1)}…${rest}`;
  }
  return '';
}
