// What the lists share. The server searches and pages every one of them.

import { ChevronLeft, ChevronRight, SearchX, type LucideIcon } from "lucide-react";
import { useRef, type ReactNode } from "react";
import { Link, useSearchParams } from "wouter";
import type { Query } from "@/api/query";
import { Badge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { SearchInput } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { formatCount } from "@/format";
import { paths, useParam } from "@/paths";
import "./lists.css";

/** The number of rows of a page that is requested with a token. */
export const PAGE_SIZE = 50;

/** What is constant about a list. */
export interface List<Row> {
  title: string;
  description: string;
  /** The rows in the plural and in lower case. */
  noun: string;
  icon: LucideIcon;
  /** How a first row comes about. */
  advice: ReactNode;
  /** Scrolls sideways on a narrow screen, because too few of its columns are optional. */
  isWide?: boolean;
  columns: Column<Row>[];
  rowKey: (row: Row) => string;
}

interface ListProps<Data, Row> {
  list: List<Row>;
  query: Query<Data>;
  rows: (data: Data) => Row[];
  pager: (data: Data) => ReactNode;
  /** The number of rows that match, if the server counts them. */
  total?: number;
  /** The buttons in the header. */
  actions?: ReactNode;
  /** Filters besides the search. */
  children?: ReactNode;
}

/** A view that consists of filters and a table. */
export function ListPage<Data, Row>({ list, query, rows, pager, total, actions, children }: ListProps<Data, Row>) {
  const { title, description, noun, icon, advice, columns, rowKey } = list;
  const [parameters, setParameters] = useSearchParams();
  // `state` selects the list, and is no filter.
  const unfiltered = [...parameters].filter(([name]) => name === "state");
  const clear = <Button onClick={() => setParameters(unfiltered)}>Clear filters</Button>;
  const empty =
    parameters.size > unfiltered.length ? (
      <Empty icon={SearchX} title={`No ${noun} match`} action={clear} />
    ) : (
      <Empty icon={icon} title={`No ${noun} yet`}>
        {advice}
      </Empty>
    );
  return (
    <Page
      title={title}
      description={description}
      actions={actions}
      badge={total ? <Badge>{formatCount(total)}</Badge> : undefined}
    >
      <div className="toolbar">
        <SearchInput label={`Search ${noun}`} />
        {children}
      </div>
      <Card flush className={list.isWide ? "wide-list" : undefined}>
        <Loaded query={query}>
          {(data) => (
            <>
              <Table label={title} columns={columns} rows={rows(data)} rowKey={rowKey} empty={empty} />
              {pager(data)}
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}

/** Keeps the token of the current page in the query parameter `page`. `next` is empty on the last page. */
export function TokenPager({ next }: { next: string }) {
  const [token, setToken] = useParam("page");
  // A page that was opened by its address has no known predecessor, and leads back to the first one.
  const previous = useRef(new Map<string, string>()).current;
  if (!token && !next) return null;
  const advance = () => {
    if (next !== token) previous.set(next, token);
    setToken(next);
  };
  return (
    <nav className="pager" aria-label="Pages">
      <span className="grow" />
      <Button
        small
        icon={ChevronLeft}
        aria-label="Previous page"
        disabled={!token}
        onClick={() => setToken(previous.get(token) ?? "")}
      />
      <Button small icon={ChevronRight} aria-label="Next page" disabled={!next} onClick={advance} />
    </nav>
  );
}

/** Stands for an absent value. */
export const NONE = <span className="muted">–</span>;

/** A value with a second, quieter line. */
export function Detailed({ detail, children }: { detail?: string; children: ReactNode }) {
  return (
    <>
      <div className="truncate">{children}</div>
      {detail && (
        <div className="muted detail" title={detail}>
          {detail}
        </div>
      )}
    </>
  );
}

/** A name that may be cut off. */
export function Name({ children }: { children: string }) {
  return (
    <span className="name" title={children}>
      {children}
    </span>
  );
}

/** The column of a row's namespace. */
export const NAMESPACE: Column<{ namespace: string }> = {
  header: "Namespace",
  width: "13%",
  optional: true,
  cell: ({ namespace }) =>
    namespace ? (
      <Link className="quiet" href={paths.application(namespace)}>
        {namespace}
      </Link>
    ) : (
      NONE
    ),
};

/** The last column, with the buttons of a row. */
export function actionsColumn<Row>(width: string, buttons: (row: Row) => ReactNode): Column<Row> {
  const cell = (row: Row) => <div className="row row-actions">{buttons(row)}</div>;
  return { header: "Actions", hideHeader: true, end: true, width, cell };
}

/** Shows `items`, and counts those of `total` that are left out. */
export function Several({ items, total = items.length }: { items: ReactNode[]; total?: number }) {
  if (total === 0) return NONE;
  return (
    <span className="several">
      {items}
      {total > items.length && <span className="muted">+{formatCount(total - items.length)} more</span>}
    </span>
  );
}
