// A table that renders only the rows in sight.

import { useVirtualizer } from "@tanstack/react-virtual";
import { useEffect, useRef, type ReactNode } from "react";
import { useSearch } from "wouter";

/** One column of a table. */
export interface Column<Row> {
  header: string;
  cell: (row: Row) => ReactNode;
  /** A CSS width. Columns without one share the rest. */
  width?: string;
  /** Aligns to the right, for numbers and buttons. */
  end?: boolean;
  /** Wraps long text instead of truncating it. */
  wrap?: boolean;
  /** Left out on a narrow screen. */
  optional?: boolean;
  /** Shows the header only to screen readers. */
  hideHeader?: boolean;
}

interface TableProps<Row> {
  /** The accessible name. */
  label: string;
  columns: Column<Row>[];
  rows: readonly Row[];
  rowKey: (row: Row) => string;
  /** Shown instead of the table if there are no rows. */
  empty: ReactNode;
}

const ROW_HEIGHT_PX = 41;
const OVERSCAN_ROWS = 15;

const classOf = <Row,>({ end, wrap, optional }: Column<Row>) =>
  [end && "end", wrap && "wrap", optional && "optional"].filter(Boolean).join(" ");

/** A table for a flush `Card`. Follow it with a `Pager` if the server pages the rows. */
export function Table<Row>(props: TableProps<Row>) {
  return props.rows.length === 0 ? props.empty : <VirtualTable {...props} />;
}

function VirtualTable<Row>({ label, columns, rows, rowKey }: TableProps<Row>) {
  const scroller = useRef<HTMLDivElement>(null);
  const virtualizer = useVirtualizer({
    count: rows.length,
    getScrollElement: () => scroller.current,
    estimateSize: () => ROW_HEIGHT_PX,
    overscan: OVERSCAN_ROWS,
    initialRect: { width: innerWidth, height: innerHeight },
  });
  // Another page or search starts at the top.
  const search = useSearch();
  useEffect(() => void scroller.current?.scrollTo(0, 0), [search]);
  const items = virtualizer.getVirtualItems();
  return (
    <div className="table-scroller" ref={scroller} tabIndex={0} role="group" aria-label={label}>
      <table className="table" aria-label={label} aria-rowcount={rows.length + 1}>
        <Head columns={columns} />
        <tbody>
          <Spacer height={items[0]?.start ?? 0} />
          {items.map(({ index }) => {
            const row = rows[index] as Row;
            return (
              <tr key={rowKey(row)} ref={virtualizer.measureElement} data-index={index} aria-rowindex={index + 2}>
                {columns.map((column) => (
                  <td key={column.header} className={classOf(column)}>
                    {column.cell(row)}
                  </td>
                ))}
              </tr>
            );
          })}
          <Spacer height={virtualizer.getTotalSize() - (items.at(-1)?.end ?? 0)} />
        </tbody>
      </table>
    </div>
  );
}

function Head<Row>({ columns }: { columns: Column<Row>[] }) {
  return (
    <thead>
      <tr aria-rowindex={1}>
        {columns.map((column) => (
          <th key={column.header} scope="col" className={classOf(column)} style={{ width: column.width }}>
            <span className={column.hideHeader ? "visually-hidden" : undefined}>{column.header}</span>
          </th>
        ))}
      </tr>
    </thead>
  );
}

function Spacer({ height }: { height: number }) {
  return height > 0 && <tr aria-hidden style={{ height }} />;
}
