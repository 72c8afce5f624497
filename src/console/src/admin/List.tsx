// Tables, and lists with a search field and pages. The node searches and pages, so a list's length does not matter.

import type { CallOptions } from '@connectrpc/connect';
import { useEffect, useState, type ReactNode } from 'react';

import { Empty } from '../parts/basics';
import { consistency, usePoll, type proto, type Scope } from './api';
import { Loaded, Unreachable } from './elements';
import { number } from './format';
import { useRights } from './rights';
import { useRoute } from './route';

export const PAGE_SIZE = 25;
const TYPING_PAUSE_MS = 200;

/** A title, a cell, and CSS classes: `number` aligns right, and `detail` hides the column on a phone. A viewer gets no column `Action`. */
export type Column<Row> = [title: string, cell: (row: Row) => ReactNode, className?: string];

interface TableProps<Row> {
  columns: Column<Row>[];
  keyOf: (row: Row) => string | bigint;
}

export function Table<Row>({ rows, columns: all, keyOf }: TableProps<Row> & { rows: Row[] }) {
  const { mayModerate } = useRights();
  const columns = all.filter(([title]) => mayModerate || title !== 'Action');
  return (
    <table>
      <thead>
        <tr>
          {columns.map(([title, , className]) => (
            <th key={title} className={className}>
              {title}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <tr key={keyOf(row)}>
            {columns.map(([title, cell, className]) => (
              <td key={title} className={className}>
                {cell(row)}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

/** A panel whose search text is the URL parameter `id`. */
export function SearchPanel(props: { id: string; title: string; hint?: string; children: ReactNode }) {
  const { id, title, hint, children } = props;
  const { parameters, set } = useRoute();
  const search = parameters[id] ?? '';
  // Text that the URL does not have yet.
  const [typed, setTyped] = useState<string | null>(null);
  if (typed === search) setTyped(null);
  useEffect(() => {
    if (typed === null) return;
    const timer = setTimeout(() => set(id, typed), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [typed, location.hash]);
  const label = `Search ${title.toLowerCase()}`;
  return (
    <section id={id} className="panel" aria-label={title}>
      <header>
        <h2>{title}</h2>
        <input
          type="search"
          aria-label={label}
          placeholder={hint ?? label}
          maxLength={1000}
          value={typed ?? search}
          onChange={({ target }) => setTyped(target.value)}
        />
      </header>
      {children}
    </section>
  );
}

/** The buttons use `aria-disabled`, because a disabled button would lose the keyboard's focus. */
export function Pages(props: { index: number; total?: number; hasNext: boolean; go: (index: number) => void }) {
  const { index, total, hasNext, go } = props;
  if (index === 0 && !hasNext) return null;
  return (
    <div className="pages">
      <span aria-live="polite">
        Page {index + 1}
        {total !== undefined && ` · ${number(total)} in all`}
      </span>
      <button aria-disabled={index === 0} onClick={() => index > 0 && go(index - 1)}>
        Previous
      </button>
      <button aria-disabled={!hasNext} onClick={() => hasNext && go(index + 1)}>
        Next
      </button>
    </div>
  );
}

interface PageResponse {
  nextPageToken: string;
  total?: number;
  unreachableNodes?: bigint[];
}

interface PageRequest {
  room: string;
  page: { size: number; token: string; search: string };
  consistency: proto.Consistency;
}

type EntryOf<List> = List extends (infer Entry)[] ? Entry : never;

interface ListProps<Response, Field extends keyof Response> extends TableProps<EntryOf<Response[Field]>> {
  id: string;
  title: string;
  /** Says what the search finds. */
  hint?: string;
  /** Says what makes entries appear. */
  empty: string;
  /** A call of the admin service. It gets the room in the URL. */
  method: (request: PageRequest, call: CallOptions) => Promise<Response>;
  /** The response's field with the entries. */
  field: Field;
  intervalMs?: number;
  scope?: Scope;
}

export function List<Response extends PageResponse, Field extends keyof Response>(props: ListProps<Response, Field>) {
  const { id, empty, method, field, intervalMs, scope } = props;
  const rowsOf = (page: Response) => page[field] as EntryOf<Response[Field]>[];
  const { parameters, room } = useRoute();
  const search = parameters[id]?.trim() ?? '';
  // The tokens of the pages after the first, up to the current one.
  const [path, setPath] = useState({ search, tokens: [] as string[] });
  if (path.search !== search) setPath({ search, tokens: [] });
  const token = path.tokens.at(-1) ?? '';
  const polled = usePoll(
    ['list', id, room, search, token],
    async (call) => ({ ...(await method({ room, consistency, page: { size: PAGE_SIZE, token, search } }, call)), token, search }),
    { ...scope, intervalMs },
  );
  return (
    <SearchPanel {...props}>
      <Loaded from={polled}>
        {(page) => (
          <>
            <Unreachable nodes={page.unreachableNodes} />
            {rowsOf(page).length ? (
              <Table {...props} rows={rowsOf(page)} />
            ) : (
              <Empty>{page.token ? 'This page has become empty.' : page.search ? 'Nothing matches.' : empty}</Empty>
            )}
            <Pages
              index={path.tokens.length}
              total={page.total}
              hasNext={page.token === token && page.search === search && page.nextPageToken !== ''}
              go={(index) => setPath({ search, tokens: [...path.tokens, page.nextPageToken].slice(0, index) })}
            />
          </>
        )}
      </Loaded>
    </SearchPanel>
  );
}
