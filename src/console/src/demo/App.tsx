// The demo page: the guide, the call, the latest failover and the cluster.

import { useEffect, useRef } from 'react';

import { Empty, NodeChip, Panel } from '../parts/basics';
import { ClusterPicture } from '../parts/ClusterPicture';
import { FailoverTable } from '../parts/FailoverTable';
import { nodeLabel, type NodeInfo } from '../parts/model';
import { NodeTable } from '../parts/NodeTable';
import { Timeline } from '../parts/Timeline';
import { homeOf } from './cluster';
import { Guide } from './Guide';
import { JoinForm, settingsOf } from './JoinForm';
import { CallView } from './Tiles';
import { useDemo, type Demo } from './useDemo';

const TIMELINE_MS = 30_000;

const query = new URLSearchParams(location.search);
const initial = settingsOf(query);

export function App() {
  const demo = useDemo(initial);
  const shouldJoin = useRef(query.has('join'));
  useEffect(() => {
    if (!shouldJoin.current || !demo.view) return;
    shouldJoin.current = false;
    void demo.join({ withGenerated: false });
  }, [demo.view]);
  return (
    <main>
      <header>
        <h1>Flotilla</h1>
        <p className="soft">A LiveKit-compatible SFU cluster</p>
        <a href="console" target="_blank">
          Open the console
        </a>
      </header>
      <Guide demo={demo} />
      {demo.error && <p role="alert">{demo.error}</p>}
      <div className="columns">
        <div>
          <CallPanel demo={demo} />
          {demo.view?.mode !== 'dev' && <FailoverPanel demo={demo} />}
          <TimelinePanel demo={demo} />
        </div>
        <div>
          <ClusterPanel demo={demo} />
          <EventPanel demo={demo} />
        </div>
      </div>
    </main>
  );
}

function CallPanel({ demo }: { demo: Demo }) {
  const home = homeOf(demo.view, demo.settings.identity);
  const note = demo.room && home !== undefined && (
    <>
      You receive these pictures through <NodeChip id={home} nodes={demo.nodes} />
    </>
  );
  return (
    <Panel id="call" title="Call" note={note}>
      {demo.room ? (
        <CallView demo={demo} room={demo.room} />
      ) : (
        <>
          <Empty>You are not in a call. Each participant’s picture and node will appear here.</Empty>
          <JoinForm demo={demo} />
        </>
      )}
    </Panel>
  );
}

function FailoverPanel({ demo: { failover, nodes } }: { demo: Demo }) {
  const note = failover && (failover.isFinal ? `Times count from the ${failover.isDrain ? 'drain' : 'failure'} of node ${failover.node}` : 'Measuring…');
  return (
    <Panel id="failover" title="Failover" note={note}>
      {failover ? (
        <FailoverTable rows={failover.rows} nodes={nodes} />
      ) : (
        <Empty>Kill a node during a call. This table then shows each move, and how long each picture froze.</Empty>
      )}
    </Panel>
  );
}

function TimelinePanel({ demo: { frames, view, nodes, failover, now, nameOf } }: { demo: Demo }) {
  const rows = frames.identities().map((identity) => ({
    identity,
    name: nameOf(identity),
    spans: frames.spans(identity, now, (at) => homeOf(view, identity, at)).filter(({ to }) => to > now - TIMELINE_MS),
  }));
  const mark = failover && { at: failover.at, text: `node ${failover.node} ${failover.event}` };
  return (
    <Panel id="frames" title="Video frames" note="Measured from the frames that this window decodes">
      {rows.length ? (
        <Timeline rows={rows} nodes={nodes} mark={mark} now={now} lengthMs={TIMELINE_MS} />
      ) : (
        <Empty>During a call, each picture gets a bar here. Red stripes mark a freeze.</Empty>
      )}
    </Panel>
  );
}

function ClusterPanel({ demo: { view, isUnreachable, nodes, relays, mayKill, kill } }: { demo: Demo }) {
  if (!view) {
    return (
      <Panel id="cluster" title="Cluster">
        <Empty>The nodes appear here when one of them responds.</Empty>
      </Panel>
    );
  }
  const regions = new Set(nodes.map(({ region }) => region)).size;
  const raft = nodes.some(({ role }) => role === 'leader') ? `Raft term ${view.term}` : 'Electing a Raft leader';
  const note = regions > 1 ? `${regions} regions, each with its own Raft group` : raft;
  const killButton = (node: NodeInfo) => (
    <button className="kill" aria-label={`Kill ${nodeLabel(node)}`} disabled={!mayKill} onClick={() => kill(node.id)}>
      Kill
    </button>
  );
  return (
    <Panel id="cluster" title="Cluster" note={isUnreachable ? 'No node responds' : note}>
      <ClusterPicture nodes={nodes} relays={relays} />
      <NodeTable nodes={nodes} action={view.mode === 'demo' ? killButton : undefined} />
    </Panel>
  );
}

function EventPanel({ demo: { events } }: { demo: Demo }) {
  return (
    <Panel id="events" title="Events">
      {events.length === 0 && <Empty>Joins, kills and your own reconnects appear here.</Empty>}
      <ol id="log">
        {events.map(({ number, time, text }) => (
          <li key={number}>
            <time>{time}</time> {text}
          </li>
        ))}
      </ol>
    </Panel>
  );
}
