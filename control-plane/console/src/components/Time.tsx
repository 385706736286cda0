// Relative times, measured on the server's clock.

import { useSyncExternalStore } from "react";
import { serverNow, staleness } from "@/api/connection";
import { Store } from "@/api/store";
import { formatDateTime, formatDuration } from "@/format";

const ticks = new Store(0);
setInterval(() => document.hidden || ticks.set(ticks.get() + 1), 1000);

/** Returns the server's time in milliseconds since the Unix epoch, and renders again every second. It stands still while the page is stale. */
export function useNow(): number {
  useSyncExternalStore(ticks.subscribe, ticks.get);
  return serverNow() - (Date.now() - (staleness.get()?.sinceMs ?? Date.now()));
}

function relative(ms: number): string {
  const elapsed = serverNow() - ms;
  if (Math.abs(elapsed) < 5000) return "just now";
  return elapsed > 0 ? `${formatDuration(elapsed)} ago` : `in ${formatDuration(elapsed)}`;
}

/** `5m ago` or `in 3d`, with the exact time as a tooltip. `ms` counts from the Unix epoch; 0 means unknown. */
export function Time({ ms }: { ms: number | bigint | undefined }) {
  const text = useSyncExternalStore(ticks.subscribe, () => relative(Number(ms)));
  const date = new Date(Number(ms));
  if (!ms || Number.isNaN(date.getTime())) return <span className="muted">–</span>;
  return (
    <time dateTime={date.toISOString()} title={formatDateTime(ms)}>
      {text}
    </time>
  );
}
