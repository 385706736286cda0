// The log lines that a page holds: the newest ones, in order of time, each once.
//
// A line is identified by its source, its time and its position among the lines of that source and time. A connection
// that repeats lines therefore replaces them. A line that the node has split stays split, which bounds every entry.

import type { LogRecord } from "@proto/streams_pb";
import { sanitize, withoutColors } from "./ansi";

/** One record of a log. */
export interface LogLine {
  id: string;
  atNs: bigint;
  /** The slot, such as `web.2`. */
  replica: string;
  replicaId: string;
  revision: number;
  node: string;
  kind: "stdout" | "stderr" | "warning";
  /** Without control characters. */
  text: string;
  /** The same with its colour sequences. */
  colored: string;
  /** The line continues in the next record. */
  partial: boolean;
}

/** The most lines that are kept. */
export const LINES_MAX = 10_000;

/** The most UTF-16 units that are kept: at most 16 MB with and without colours. */
const LENGTH_MAX = 4_000_000;

/** The number of recent times whose lines are counted. It exceeds the number of streams that interleave. */
const COUNTERS_MAX = 4_096;

/** How far before the newest line a connection resumes. It covers delivery delays and differences between clocks. */
const OVERLAP_MS = 10_000n;

const STDERR = 2;
const decoder = new TextDecoder();

/** Collects the records of successive connections. */
export class LogBuffer {
  /** Whether older lines were dropped. */
  hasDropped = false;
  private readonly byId = new Map<string, LogLine>();
  private counters = new Map<string, number>();
  private olderCounters = new Map<string, number>();
  private length = 0;
  private newestNs = 0n;

  /** Starts a connection. Returns its `since_ms`, which is 0 while there are no lines. */
  connect(): bigint {
    this.counters.clear();
    this.olderCounters.clear();
    const sinceMs = this.newestNs / 1_000_000n - OVERLAP_MS;
    return sinceMs > 0n ? sinceMs : 0n;
  }

  /** Adds a record of the current connection. */
  add(record: LogRecord): void {
    const { replica, replicaId, revision, node, partial, stream, warning } = record;
    const colored = sanitize(decoder.decode(record.line));
    // A warning has no time.
    const atNs = warning ? this.newestNs : record.atNs;
    const id = warning ? `${atNs} ${colored}` : this.nextId(`${atNs} ${replica} ${replicaId} ${node} ${stream}`);
    const kind = warning ? "warning" : stream === STDERR ? "stderr" : "stdout";
    this.length += colored.length - (this.byId.get(id)?.colored.length ?? 0);
    this.byId.set(id, {
      id,
      atNs,
      replica,
      replicaId,
      revision,
      node,
      kind,
      text: withoutColors(colored),
      colored,
      partial,
    });
    if (atNs > this.newestNs) this.newestNs = atNs;
    if (this.byId.size > 2 * LINES_MAX || this.length > 2 * LENGTH_MAX) this.lines();
  }

  /** Drops the oldest lines beyond the limits, and returns the others. */
  lines(): LogLine[] {
    const lines = [...this.byId.values()].sort((a, b) => (a.atNs < b.atNs ? -1 : a.atNs > b.atNs ? 1 : 0));
    let dropped = 0;
    for (const line of lines) {
      if (this.byId.size <= LINES_MAX && this.length <= LENGTH_MAX) break;
      this.byId.delete(line.id);
      this.length -= line.colored.length;
      this.hasDropped = true;
      dropped++;
    }
    return lines.slice(dropped);
  }

  private nextId(group: string): string {
    const position = this.counters.get(group) ?? this.olderCounters.get(group) ?? 0;
    if (this.counters.size >= COUNTERS_MAX) [this.olderCounters, this.counters] = [this.counters, new Map()];
    this.counters.set(group, position + 1);
    return `${group} ${position}`;
  }
}
