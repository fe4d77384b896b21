// Tables. Only the rows near the window are in the document, so their number does not matter.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { scope } from "../api/projects";
import type { Query } from "../api/query";
import { Loaded } from "./states";

/** Shorter tables have all their rows, which may differ in height. */
const WHOLE_MAX = 200;
/** The height of a row of a long table in pixels, as in the style sheet. */
const ROW = 44;
const MARGIN_ROWS = 12;

export interface Column<T> {
  title: string;
  /** Shown instead of the title. */
  head?: ComponentChildren;
  cell(row: T): ComponentChildren;
  /** `minor` is hidden on a phone. `text` may wrap. */
  kind?: "minor" | "text" | "check" | "actions";
}

interface TableProps<T> {
  label: string;
  columns: (Column<NoInfer<T>> | false)[];
  id(row: T): string | number;
  /** Shown instead of a table without rows. */
  empty: ComponentChildren;
}

/** The column for lists of all projects. */
export function projectColumn(): Column<{ project?: string | null }> | false {
  return !scope.value && { title: "Project", kind: "minor", cell: (row) => row.project };
}

export function Table<T>({ label, columns, id, empty, rows }: TableProps<T> & { rows: T[] }) {
  const body = useRef<HTMLTableSectionElement>(null);
  const [top, setTop] = useState(0);
  const isLong = rows.length > WHOLE_MAX;
  useLayoutEffect(() => {
    if (!isLong) return;
    const measure = () => setTop(Math.floor(-(body.current?.getBoundingClientRect().top ?? 0) / ROW));
    measure();
    addEventListener("scroll", measure);
    return () => removeEventListener("scroll", measure);
  }, [isLong]);
  if (!rows.length) return <>{empty}</>;

  const fitting = Math.ceil(screen.height / ROW) + 2 * MARGIN_ROWS;
  const first = isLong ? Math.max(0, Math.min(top - MARGIN_ROWS, rows.length - fitting)) : 0;
  const shown = isLong ? rows.slice(first, first + fitting) : rows;
  const all = columns.filter((column) => column !== false);
  const gap = (count: number) => count > 0 && <tr style={{ height: `${count * ROW}px` }} />;
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: it must scroll by keyboard
    <section class={`table card ${isLong ? "long" : ""}`} aria-label={`${label}, table`} tabIndex={0}>
      <table aria-label={label} aria-rowcount={rows.length + 1}>
        <thead>
          <tr>
            {all.map(({ title, head, kind }) => (
              <th key={title} class={kind}>
                {head ?? <span class={kind === "actions" ? "unseen" : undefined}>{title}</span>}
              </th>
            ))}
          </tr>
        </thead>
        <tbody ref={body}>
          {gap(first)}
          {shown.map((row, index) => (
            <tr key={id(row)} aria-rowindex={first + index + 2}>
              {all.map(({ title, cell, kind }) => (
                <td key={title} class={kind}>
                  {cell(row)}
                </td>
              ))}
            </tr>
          ))}
          {gap(rows.length - first - shown.length)}
        </tbody>
      </table>
    </section>
  );
}

export function QueryTable<T>({ query, ...table }: TableProps<T> & { query: Query<T[]> }) {
  return <Loaded query={query}>{(rows) => <Table {...table} rows={rows} />}</Loaded>;
}
