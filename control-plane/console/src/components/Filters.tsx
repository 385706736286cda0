// Controls that select rows. Their state is in the address, so a filtered list can be shared and reloaded.

import { Cluster } from "@proto/cluster_pb";
import { ChevronLeft, ChevronRight, Search } from "lucide-react";
import { useEffect, useState } from "react";
import { useCan, useScopes, type Permission } from "@/api/access";
import { useQuery } from "@/api/query";
import { formatCount } from "@/format";
import { useParam } from "@/paths";
import { Button } from "./Button";

const SEARCH_DELAY_MS = 200;

/** The server accepts 256 bytes, and a UTF-16 unit takes at most 3. */
const SEARCH_LENGTH_MAX = 85;

/** A search field for the query parameter `param`. The key `/` focuses it. */
export function SearchInput({ label, param = "q" }: { label: string; param?: string }) {
  const [value, setValue] = useParam(param);
  const [draft, setDraft] = useState<string>();
  useEffect(() => {
    if (draft === undefined) return;
    const timer = setTimeout(() => {
      setValue(draft);
      setDraft(undefined);
    }, SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [draft]);
  return (
    <div className="search">
      <Search aria-hidden />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        spellCheck={false}
        maxLength={SEARCH_LENGTH_MAX}
        value={draft ?? value}
        onChange={(event) => setDraft(event.target.value)}
      />
      {draft !== undefined && <span hidden aria-busy />}
    </div>
  );
}

interface SegmentedProps<T> {
  label: string;
  value: T;
  options: { value: T; label: string }[];
  onChange: (value: T) => void;
}

/** A choice between a few values. */
export function Segmented<T extends string>({ label, value, options, onChange }: SegmentedProps<T>) {
  return (
    <div className="segmented" role="group" aria-label={label}>
      {options.map((option) => (
        <button
          key={option.value}
          type="button"
          aria-pressed={option.value === value}
          onClick={() => onChange(option.value)}
        >
          {option.label}
        </button>
      ))}
    </div>
  );
}

/** Chooses between all rows and those with problems, for `useWindow`. */
export function ProblemsFilter() {
  const [show, setShow] = useParam("show");
  const options = [
    { value: "", label: "All" },
    { value: "problems", label: "Problems" },
  ];
  return <Segmented label="Show" value={show} options={options} onChange={setShow} />;
}

/** The rows that a list requests; the fields of the API's `Window`. */
export interface RowWindow {
  offset: number;
  limit: number;
  search: string;
  onlyProblems: boolean;
}

/** Keeps an offset from the address within 32 bits. */
const PAGE_MAX = 1_000_000;

/** Returns the window that `SearchInput`, `ProblemsFilter` and `Pager` have selected. */
export function useWindow(limit = 50): RowWindow {
  const [search] = useParam("q");
  const [show] = useParam("show");
  const [text] = useParam("page");
  const page = Math.min(Math.max(Number.parseInt(text) || 1, 1), PAGE_MAX);
  return { offset: (page - 1) * limit, limit, search, onlyProblems: show === "problems" };
}

/** Moves a window over `total` rows. It is absent while all rows fit. */
export function Pager({ window: { offset, limit }, total }: { window: RowWindow; total: number }) {
  const [, setPage] = useParam("page", "1");
  const [page, pages] = [offset / limit + 1, Math.max(Math.ceil(total / limit), 1)];
  if (page === 1 && pages === 1) return null;
  const range = offset < total ? `${formatCount(offset + 1)}–${formatCount(Math.min(offset + limit, total))}` : "0";
  return (
    <nav className="pager" aria-label="Pages">
      <span className="muted grow">
        {range} of {formatCount(total)}
      </span>
      <Button
        small
        icon={ChevronLeft}
        aria-label="Previous page"
        disabled={page === 1}
        onClick={() => setPage(`${Math.min(page - 1, pages)}`)}
      />
      <Button
        small
        icon={ChevronRight}
        aria-label="Next page"
        disabled={page >= pages}
        onClick={() => setPage(`${page + 1}`)}
      />
    </nav>
  );
}

/**
 * Returns the selected namespace, for a method that needs a cluster-wide permission if the namespace is empty. A user
 * without that gets the first namespace that is allowed. Undefined until that is known.
 */
export function useNamespace(permission: Permission): string | undefined {
  const [selected] = useParam("namespace");
  const [scope] = useScopes([permission]) ?? [];
  return selected || (scope && (scope.namespaces[0] ?? ""));
}

/** Selects the query parameter `namespace`. Pass the `permission` of `useNamespace`, if that is used. */
export function NamespaceSelect({ permission }: { permission?: Permission }) {
  const [selected, select] = useParam("namespace");
  const [scope] = useScopes([permission ?? { verb: "list", resource: "services" }]) ?? [];
  // The list can be long, so it is read when the user is about to open it.
  const [isWanted, setWanted] = useState(false);
  const canList = useCan("list", "namespaces");
  const all = useQuery(Cluster.method.listNamespaces, isWanted && canList ? {} : null).data;
  const known = scope?.everywhere ? (all?.namespaces.map(({ name }) => name) ?? []) : (scope?.namespaces ?? []);
  const names = [...new Set([...known, selected])].filter(Boolean);
  const want = () => setWanted(true);
  return (
    <select
      aria-label="Namespace"
      value={selected}
      onChange={(event) => select(event.target.value)}
      onFocus={want}
      onPointerEnter={want}
    >
      {(!permission || scope?.everywhere) && <option value="">All namespaces</option>}
      {names.map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  );
}
