// Tracks whether what the page shows is current.
//
// A server that dies closes its streams, but one that hangs or is cut off does not. The session's probe detects that.

import type { Freshness } from "@proto/summaries_pb";
import { Store, useStore } from "./store";

/** Since when, in milliseconds since the Unix epoch, and why the page is out of date. */
export interface Staleness {
  sinceMs: number;
  reason: string;
}

/** The oldest of the current interruptions. */
export const staleness = new Store<Staleness | undefined>(undefined);

/** Increases when the server responds again after an outage. Every query then starts again. */
export const recoveries = new Store(0);

/** Whether the tab is visible. A hidden tab holds no streams, because a browser allows six connections per server. */
export const visible = new Store(!document.hidden);
document.addEventListener("visibilitychange", () => visible.set(!document.hidden));

/** Whether the servers have a quorum according to every open summary. */
export const hasQuorum = new Store(true);

/** Returns whether the page may show an earlier state of the cluster. */
export function useIsStale(): boolean {
  const isInterrupted = Boolean(useStore(staleness));
  return !useStore(hasQuorum) || isInterrupted;
}

/** The server's clock minus the browser's, in milliseconds. */
let clockOffsetMs = 0;

/** Returns the server's current time, in milliseconds since the Unix epoch. */
export function serverNow(): number {
  return Date.now() + clockOffsetMs;
}

const withoutQuorum = new Set<object>();

/** Records what the summary `source` reports about its server, or with `undefined` that it has ended. */
export function reportFreshness(source: object, freshness: Freshness | undefined): void {
  if (freshness) clockOffsetMs = Number(freshness.nowMs) - Date.now();
  if (freshness?.hasQuorum === false) withoutQuorum.add(source);
  else withoutQuorum.delete(source);
  hasQuorum.set(withoutQuorum.size === 0);
}

const interruptions = new Map<object, Staleness>();

/** Records that `source` receives no updates. Returns its interruption, which keeps the time of the first report. */
export function reportInterrupted(source: object, reason: string, sinceMs = Date.now()): Staleness {
  const interruption = { sinceMs: interruptions.get(source)?.sinceMs ?? sinceMs, reason };
  interruptions.set(source, interruption);
  publish();
  return interruption;
}

/** Records that `source` is current again, or has ended. Returns whether it was interrupted. */
export function reportCurrent(source: object): boolean {
  const wasInterrupted = interruptions.delete(source);
  if (wasInterrupted) publish();
  return wasInterrupted;
}

function publish(): void {
  staleness.set([...interruptions.values()].sort((a, b) => a.sinceMs - b.sinceMs)[0]);
}

/** Resolves after `ms`, or as soon as `signal` is aborted. */
export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, ms);
    signal.addEventListener("abort", finish);
  });
}

const BACKOFF_MS_MIN = 250;
const BACKOFF_MS_MAX = 4_000;

/** Returns the delay after a number of consecutive failures, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(BACKOFF_MS_MAX, BACKOFF_MS_MIN * 2 ** failures) * (0.5 + Math.random() / 2);
}
