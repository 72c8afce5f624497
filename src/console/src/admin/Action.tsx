// Buttons that change the cluster, and the dialog that confirms them.

import { Code, ConnectError, type CallOptions } from '@connectrpc/connect';
import { useMutation } from '@tanstack/react-query';
import { createContext, use, useEffect, useRef, useState, type ReactNode } from 'react';

import { explain, inRegion, isSilent, queries } from './api';
import { Name, visible } from './elements';
import { sentence } from './format';
import { useRoute } from './route';

const TIMEOUT_MS = 30_000;
const DONE_SHOWN_MS = 4000;

interface Request {
  verb: string;
  subject: string;
  /** What the action does. */
  children: ReactNode;
  /** The label of a checkbox, whose value `run` gets. */
  option?: string;
  /** Defaults to the region in the URL. */
  region?: string;
  run: (call: CallOptions, option: boolean) => Promise<unknown>;
}

const Ask = createContext<(request: Request) => void>(() => {});

export function Action(request: Request) {
  const ask = use(Ask);
  const { region } = useRoute();
  return (
    <button aria-label={`${request.verb} ${visible(request.subject)}`} onClick={() => ask({ region, ...request })}>
      {request.verb}
    </button>
  );
}

/** Holds the open dialog outside the lists, so that no update can change its subject. */
export function Confirmations({ children }: { children: ReactNode }) {
  const [request, setRequest] = useState<(Request & { key: number }) | null>(null);
  // A browser fires `close` a moment after a dialog has closed. A request in that time needs a new element, and so a new key.
  const ask = (next: Request) => setRequest((open) => ({ ...next, key: (open?.key ?? 0) + 1 }));
  // A late `close` event must not end a newer request.
  const close = () => setRequest((open) => (open === request ? null : open));
  const [done, setDone] = useState<Request | null>(null);
  useEffect(() => {
    const timer = setTimeout(() => setDone(null), DONE_SHOWN_MS);
    return () => clearTimeout(timer);
  }, [done]);
  return (
    <Ask value={ask}>
      {children}
      {request && <Dialog key={request.key} request={request} onClose={close} onDone={() => setDone(request)} />}
      <div id="done" role="status">
        {done && <Name>{`${done.verb} ${done.subject}: done`}</Name>}
      </div>
    </Ask>
  );
}

function Dialog({ request, onClose, onDone }: { request: Request; onClose: () => void; onDone: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [option, setOption] = useState(false);
  useEffect(() => dialog.current?.showModal(), []);
  const { mutate, isPending, error } = useMutation({
    mutationFn: () => request.run({ ...inRegion(request.region ?? ''), timeoutMs: TIMEOUT_MS }, option),
    onSuccess() {
      dialog.current?.close();
      onDone();
    },
    onSettled: () => void queries.invalidateQueries(),
  });
  const failure = error && ConnectError.from(error);
  return (
    <dialog ref={dialog} aria-labelledby="question" aria-describedby="effect" onClose={onClose}>
      <h2 id="question">
        {request.verb} <Name>{request.subject}</Name>?
      </h2>
      <p id="effect">{request.children}</p>
      {request.option && (
        <label>
          <input type="checkbox" checked={option} onChange={({ target }) => setOption(target.checked)} />
          {request.option}
        </label>
      )}
      {failure && (
        <p className="notice" role="alert">
          {sentence(visible(explain(failure)))}.
          {(isSilent(failure) || failure.code === Code.Unavailable) && ' The change may still take effect.'}
        </p>
      )}
      <footer>
        <button onClick={() => dialog.current?.close()}>{isPending || failure ? 'Dismiss' : 'Cancel'}</button>
        <button className="primary" aria-disabled={isPending} onClick={() => isPending || mutate()}>
          {isPending ? 'Waiting…' : request.verb}
        </button>
      </footer>
    </dialog>
  );
}
