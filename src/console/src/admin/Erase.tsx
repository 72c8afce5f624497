// The action that erases a person or a call from the history.

import type { CallOptions } from '@connectrpc/connect';

import { Action } from './Action';
import { admin, OWN_NODE, type proto } from './api';
import { visible } from './elements';
import { Field } from './fields';
import { counted, sentence } from './format';
import { useRights } from './rights';

/** Each node rewrites its history, its log and its snapshot in this time. */
const REWRITE_TIMEOUT_MS = 300_000;

/** Without an identity or a session, the dialog asks for an identity. */
export function Erase({ identity, sessionId }: { identity?: string; sessionId?: string }) {
  if (!useRights().isAdmin) return null;
  const asks = !identity && !sessionId;
  const run = async (call: CallOptions, wait: boolean, form: FormData) => {
    // An identity may begin or end with a space, so it is not trimmed.
    const request = { identity: asks ? String(form.get('identity')) : identity, sessionId, wait };
    return { ...(await admin.erase(request, wait ? { ...call, timeoutMs: REWRITE_TIMEOUT_MS } : call)), wait };
  };
  return (
    <Action
      verb={sessionId ? 'Erase call' : 'Erase person'}
      subject={sessionId || identity || 'by identity'}
      {...OWN_NODE}
      fields={asks && <Field label="Exact identity" name="identity" required />}
      option="Rewrite the nodes’ files now, and not within an hour"
      run={run}
      show={(response) => <Remains {...response} />}
    >
      {sessionId
        ? 'All regions erase this call, with its participants, events and statistics.'
        : 'All regions erase this identity from all calls of the project so far, with its undelivered webhook events and ended egresses.'}{' '}
      Usage stays. This cannot be undone.
    </Action>
  );
}

function Remains({ sessions, remains, pendingNodes, wait }: proto.EraseResponse & { wait: boolean }) {
  return (
    <>
      <p>
        {sessions ? `Erased from ${counted(sessions, 'call')}.` : 'The history had no such call or participant.'}{' '}
        {!wait && 'The nodes rewrite their files within an hour.'}
        {wait && !pendingNodes.length && 'All nodes have rewritten their files.'}
      </p>
      {pendingNodes.length > 0 && <p className="notice">Node {pendingNodes.join(', ')} has not rewritten its files. It does so when it returns.</p>}
      {remains.length > 0 && (
        <div>
          <strong>What remains</strong>
          <ul>
            {remains.map((text) => (
              <li key={text}>{sentence(visible(text))}</li>
            ))}
          </ul>
        </div>
      )}
    </>
  );
}
