// Tables, and lists with a search field and pages. The node searches and pages, so a list's length does not matter.

import type { CallOptions } from '@connectrpc/connect';
import { useEffect, useState, type ReactNode } from 'react';

import { Empty } from '../parts/basics';
import { consistency, usePoll, type proto, type Scope } from './api';
import { Gaps, Loaded, Unreachable } from './elements';
import { number } from './format';
import { useRights } from './rights';
import { useEntryState, useRoute } from './route';

export const PAGE_SIZE = 25;
const TYPING_PAUSE_MS = 200;

/** A title, a cell, and CSS classes: `number` aligns right, and `detail` hides the column on a phone. A viewer gets no column `Action`. */
export type Column<Row> = [title: string, cell: (row: Row) => ReactNode, className?: string];

interface TableProps<Row> {
  columns: Column<Row>[];
  keyOf: (row: Row, index: number) => string | bigint | number;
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
        {rows.map((row, index) => (
          <tr key={keyOf(row, index)}>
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

/** The tokens of a list's pages after the first, up to the current one. They hold only for one `filter`. */
export function usePageTokens(id: string, filter: string) {
  const [stored, store] = useEntryState(`pages of ${id}`);
  const [former, ...tokens]: string[] = JSON.parse(stored ?? '[]');
  return [former === filter ? tokens : [], (next: string[]) => store(JSON.stringify([filter, ...next]))] as const;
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
  gaps?: proto.Gap[];
}

export interface PageRequest {
  room: string;
  page: { size: number; token: string; search: string };
  consistency: proto.Consistency;
}

type EntryOf<List> = List extends (infer Entry)[] ? Entry : never;

interface Source<Response> {
  id: string;
  /** A call of the admin service. It gets the room in the URL. */
  method: (request: PageRequest, call: CallOptions) => Promise<Response>;
  /** The further arguments that `method` adds. */
  filter?: string[];
  size?: number;
  intervalMs?: number;
  scope?: Scope;
}

/** Polls the current page of a list, and returns it with the buttons that turn it. */
export function usePage<Response extends PageResponse>({ id, method, filter = [], size = PAGE_SIZE, intervalMs, scope }: Source<Response>) {
  const { parameters, room } = useRoute();
  const search = parameters[id]?.trim() ?? '';
  const query = JSON.stringify([room, search, ...filter]);
  const [tokens, setTokens] = usePageTokens(id, query);
  const token = tokens.at(-1) ?? '';
  const polled = usePoll(
    ['list', id, query, token],
    async (call) => ({ ...(await method({ room, consistency, page: { size, token, search } }, call)), token, search, query }),
    { ...scope, intervalMs },
  );
  const page = polled.data;
  const next = page?.token === token && page.query === query ? page.nextPageToken : '';
  const pages = <Pages index={tokens.length} total={page?.total} hasNext={!!next} go={(index) => setTokens([...tokens, next].slice(0, index))} />;
  return { polled, pages };
}

/** Says why a page has no entries. `empty` says what makes entries appear. */
export const EmptyPage = ({ of: { token, search }, empty }: { of: { token: string; search: string }; empty: string }) => (
  <Empty>{token ? 'This page has become empty.' : search ? 'Nothing matches.' : empty}</Empty>
);

interface ListProps<Response, Field extends keyof Response> extends Source<Response>, TableProps<EntryOf<Response[Field]>> {
  title: string;
  /** Says what the search finds. */
  hint?: string;
  /** Says what makes entries appear. */
  empty: string;
  /** The response's field with the entries. */
  field: Field;
  /** Further filters and actions, above the entries. */
  tools?: (page: (Response & { search: string }) | undefined) => ReactNode;
}

export function List<Response extends PageResponse, Field extends keyof Response>(props: ListProps<Response, Field>) {
  const rowsOf = (page: Response) => page[props.field] as EntryOf<Response[Field]>[];
  const { polled, pages } = usePage(props);
  return (
    <SearchPanel {...props}>
      {props.tools?.(polled.data)}
      <Loaded from={polled}>
        {(page) => (
          <>
            <Unreachable nodes={page.unreachableNodes} />
            <Gaps of={page.gaps} />
            {rowsOf(page).length ? <Table {...props} rows={rowsOf(page)} /> : <EmptyPage of={page} empty={props.empty} />}
          </>
        )}
      </Loaded>
      {pages}
    </SearchPanel>
  );
}
