// Buttons that change the cluster, and the dialog that confirms them.

import { Code, ConnectError, type CallOptions } from '@connectrpc/connect';
import { useMutation } from '@tanstack/react-query';
import { createContext, use, useEffect, useRef, useState, type MouseEvent, type ReactNode, type SubmitEvent } from 'react';

import { explain, isSilent, queries, within, type Scope } from './api';
import { Name, visible } from './elements';
import { sentence } from './format';
import { useRights } from './rights';
import { useRoute } from './route';

const TIMEOUT_MS = 30_000;
const DONE_SHOWN_MS = 4000;

interface Request<Response = unknown> extends Scope {
  verb: string;
  subject: string;
  /** What the action does. */
  children: ReactNode;
  /** The label of a checkbox, whose value `run` gets. */
  option?: string;
  /** Hides the checkbox until the node has refused with this code. */
  optionAfter?: Code;
  /** Inputs, whose values `run` gets. */
  fields?: ReactNode;
  run: (call: CallOptions, option: boolean, form: FormData) => Promise<Response>;
  /** Keeps the dialog open, with what the response says. */
  show?(response: Response): ReactNode;
}

/** The second click of a double click hits whatever the first one has put there, such as a button that confirms. */
function ignoreSecondClick(event: MouseEvent) {
  if (event.detail < 2 || !(event.target instanceof HTMLButtonElement)) return;
  event.preventDefault();
  event.stopPropagation();
}

const Ask = createContext<(request: Request) => void>(() => {});

/** A viewer gets no button. Where an action needs more than a moderator, its view checks that. */
export function Action<Response>(request: Request<Response>) {
  const ask = use(Ask);
  const { project, region } = useRoute();
  if (!useRights().mayModerate) return null;
  return (
    <button
      aria-label={`${request.verb} ${visible(request.subject)}`}
      onClickCapture={ignoreSecondClick}
      onClick={() => ask({ project, region, ...request })}
    >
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
  const [offersOption, setOffersOption] = useState(!request.optionAfter);
  // `isPending` changes only with a later render, so a quick second submission would pass it.
  const isSent = useRef(false);
  useEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  const { mutate, isPending, isSuccess, data, error } = useMutation({
    mutationFn: (form: FormData) => request.run({ ...within(request), timeoutMs: TIMEOUT_MS }, option, form),
    onSuccess() {
      if (request.show) return;
      close();
      onDone();
    },
    onError(error) {
      isSent.current = false;
      if (ConnectError.from(error).code === request.optionAfter) setOffersOption(true);
    },
    onSettled: () => void queries.invalidateQueries(),
  });
  const failure = error && ConnectError.from(error);
  const submit = (event: SubmitEvent<HTMLFormElement>) => {
    event.preventDefault();
    if (isSent.current) return;
    isSent.current = true;
    mutate(new FormData(event.currentTarget));
  };
  const hasResult = isSuccess && !!request.show;
  return (
    <dialog ref={dialog} aria-labelledby="question" aria-describedby="effect" onClickCapture={ignoreSecondClick} onClose={onClose}>
      <h2 id="question">
        {request.verb} <Name>{request.subject}</Name>
        {!hasResult && '?'}
      </h2>
      {hasResult ? (
        <>
          {/* The focus is not on the button, so that a second Enter cannot discard a secret. */}
          <div id="effect" tabIndex={-1} ref={focus}>
            {request.show?.(data)}
          </div>
          <footer>
            <button onClick={close}>Close</button>
          </footer>
        </>
      ) : (
        <form onSubmit={submit} autoComplete="off">
          <p id="effect">{request.children}</p>
          {request.fields}
          {failure && (
            <p className="notice" role="alert">
              {sentence(visible(explain(failure)))}.
              {(isSilent(failure) || failure.code === Code.Unavailable) && ' The change may still take effect.'}
            </p>
          )}
          {request.option && offersOption && (
            <label>
              <input type="checkbox" checked={option} onChange={({ target }) => setOption(target.checked)} />
              {request.option}
            </label>
          )}
          <footer>
            <button type="button" onClick={close}>
              {isPending || failure ? 'Dismiss' : 'Cancel'}
            </button>
            <button className="primary" aria-disabled={isPending}>
              {isPending ? 'Waiting…' : request.verb}
            </button>
          </footer>
        </form>
      )}
    </dialog>
  );
}

const focus = (element: HTMLElement | null) => element?.focus();
