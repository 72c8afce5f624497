// The top of the page. It says what has happened, and offers the next step as one button.

import { ConnectionState, type Room } from 'livekit-client';

import { duration, FREEZE_MS, nodeLabel, type FailoverRow, type NodeInfo } from '../parts/model';
import { homeOf } from './cluster';
import type { Failover } from './failover';
import type { Demo } from './useDemo';

interface Step {
  /** Index into `STEPS`. */
  index: number;
  title: string;
  text: string;
  /** A button without `run` is disabled. */
  button?: { label: string; run?: () => void; isKill?: boolean };
}

const STEPS = ['Start a call', 'Kill a node', 'See the failover'];

export function Guide({ demo }: { demo: Demo }) {
  const { index, title, text, button } = stepOf(demo);
  return (
    <section id="guide" className="panel" aria-label="Next step">
      <div>
        {demo.view?.mode !== 'dev' && (
          <ol>
            {STEPS.map((step, at) => (
              <li key={step} aria-current={at === index ? 'step' : undefined}>
                {step}
              </li>
            ))}
          </ol>
        )}
        <div role="status">
          <h2>{title}</h2>
          <p>{text}</p>
        </div>
      </div>
      {button && (
        <button className={button.isKill ? 'primary danger' : 'primary'} disabled={!button.run} onClick={button.run}>
          {button.label}
        </button>
      )}
    </section>
  );
}

function stepOf(demo: Demo): Step {
  const { view, room, failover, frames } = demo;
  if (demo.isUnreachable && !room) {
    return { index: 0, title: 'No node responds', text: 'Run “flotilla demo”. This page then continues by itself.' };
  }
  if (!room) return startStep(demo);
  if (failover) return { index: 2, ...outcome(failover, demo), button: killButton(demo) };
  const others = [...room.remoteParticipants.values()];
  const playing = frames.identities();
  const isWaiting = others.some((other) => other.isCameraEnabled && !playing.includes(other.identity));
  if (demo.isConnecting || (isWaiting && playing.length === 0)) {
    const text = demo.isSlow ? whySlow(room) : 'Each participant opens its own LiveKit connection.';
    return { index: 0, title: 'The call is starting', text, button: { label: 'Connecting…' } };
  }
  if (others.length === 0) {
    const button = { label: 'Add participants', run: () => void demo.addGenerated() };
    return { index: 0, title: 'You are alone in this room', text: 'Add generated participants, or open a second window.', button };
  }
  if (view?.mode !== 'demo') {
    return { index: 1, title: 'The call is running', text: 'To kill a node and see a failover, run “flotilla demo”.' };
  }
  const button = killButton(demo);
  return {
    index: 1,
    title: 'The call is running. Now kill a node.',
    text: 'The node’s process gets SIGKILL. Its participants move to other nodes, and this page measures each freeze.',
    // A freeze can be measured only after a first frame.
    button: button && isWaiting ? { ...button, run: undefined } : button,
  };
}

/** Names the likely cause of a start that takes long. */
function whySlow({ state, localParticipant }: Room): string {
  if (state === ConnectionState.Connected) {
    return 'You are connected, but the videos are slow to start. This window encodes and decodes all of them, so close other busy programs.';
  }
  // The join response brings the sid.
  if (!localParticipant.sid) return 'The node has not answered yet. It may be starting, or waiting for a Raft leader.';
  return 'The node has answered, but no media path works yet. Browsers need a network interface besides loopback, and a VPN or firewall can block UDP.';
}

function startStep({ view, join }: Demo): Step {
  if (view?.room?.participants.length) {
    return {
      index: 0,
      title: 'A call is running in this room',
      text: 'Join it from this window. You can then turn on your camera.',
      button: { label: 'Join the call', run: () => void join({ withGenerated: false }) },
    };
  }
  const isDev = view?.mode === 'dev';
  return {
    index: 0,
    title: isDev ? 'Try a call on this node' : 'See a video call survive a server crash',
    text: isDev
      ? 'Start a call with generated participants in this window. You need no camera.'
      : 'Start a call with a generated participant on each node. Then kill a node. You need no camera.',
    button: { label: 'Start the call', run: view ? () => void join({ withGenerated: true }) : undefined },
  };
}

function killButton({ view, nodes, settings, mayKill, kill }: Demo): Step['button'] {
  if (view?.mode !== 'demo') return undefined;
  const down = nodes.find(({ role }) => role === 'down');
  if (down) return { label: `Node ${down.id} is restarting…` };
  // Prefer a node with participants. Avoid the viewer's node, because its failure freezes every picture.
  const own = homeOf(view, settings.identity);
  const score = ({ id, role, participants }: NodeInfo) =>
    (participants.length ? 4 : 0) + (id === own ? 0 : 2) + (role === 'leader' ? 1 : 0);
  const [target] = [...nodes].sort((one, other) => score(other) - score(one));
  if (!target) return undefined;
  const leader = target.role === 'leader' ? ', the Raft leader' : '';
  const label = target.region ? `Kill region ${target.region}` : `Kill node ${target.id}${leader}`;
  return { label, isKill: true, run: mayKill ? () => kill(target.id) : undefined };
}

function outcome({ node, event, isDrain, rows, isFinal }: Failover, { nodes, settings }: Demo): Pick<Step, 'title' | 'text'> {
  const isResuming = ({ from, to, resumedMs, gap }: FailoverRow) => from !== to && (resumedMs === null || gap?.open);
  if (!isFinal && rows.some(isResuming)) {
    return { title: `Node ${node} is ${isDrain ? 'draining' : 'down'}`, text: 'Its participants are resuming their sessions on the other nodes.' };
  }
  const label = (id: number) => nodeLabel(nodes.find((node) => node.id === id) ?? { id, region: null });
  const sentences = rows
    .filter(({ from, to }) => from !== to)
    .map(({ name, to }) => {
      if (typeof to === 'number') return `${name} moved to ${label(to)}.`;
      return to === 'left' ? `${name} left.` : `${name} did not move.`;
    });
  if (sentences.length === 0) sentences.push('No participant had to move.');
  const gaps = rows.flatMap(({ gap }) => gap ?? []);
  const longest = Math.max(0, ...gaps.map(({ ms }) => ms));
  if (gaps.length) sentences.push(longest > FREEZE_MS ? `The longest freeze was ${duration(longest)}.` : 'No picture froze.');
  if (rows.some(({ identity, from }) => identity === settings.identity && from === node)) {
    sentences.push(`Node ${node} was your own node, so every picture was affected.`);
  }
  const isIntact = rows.every(({ to, gap }) => typeof to === 'number' && !(gap?.open && gap.ms > FREEZE_MS));
  return { title: `Node ${node} ${event}${isIntact ? ', and the call continued' : ''}`, text: sentences.join(' ') };
}
