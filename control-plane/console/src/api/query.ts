// Hooks that read from the API. They retry transient errors, keep the last data meanwhile, and pause in a hidden tab.
//
// Inputs are compared by value, so callers need no `useMemo`. An input of `null` disables the query.

import {
  create,
  toJsonString,
  type DescMessage,
  type DescMethod,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import type { Freshness } from "@proto/summaries_pb";
import { useCallback, useEffect, useRef, useState } from "react";
import { call, openStream } from "./client";
import {
  backoffMs,
  recoveries,
  reportCurrent,
  reportFreshness,
  reportInterrupted,
  sleep,
  visible,
  type Staleness,
} from "./connection";
import { CLOSED, SILENT, toApiError, type ApiError } from "./errors";
import { checkSession } from "./session";
import { useStore } from "./store";

/** The state of a read. Display it with `Loaded`. */
export interface Query<T> {
  data: T | undefined;
  /** Set after a permanent error, or a transient one while there is no data. */
  error: ApiError | undefined;
  /** The first response for the current input is outstanding. */
  loading: boolean;
  /** The server has ended a finite stream. */
  ended: boolean;
  /** Starts again, and keeps the data meanwhile. */
  refresh: () => void;
}

/** Options of every query. */
export interface QueryOptions {
  /** Keeps the data of the previous input until the first response, as for a search or the next page. */
  keepPrevious?: boolean;
}

const REFRESH_MS_MIN = 1_000;

/** Calls a unary method, and again after `refreshMs` if that is set. */
export function useQuery<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I> | null,
  options: QueryOptions & { refreshMs?: number | ((reply: MessageShape<O>) => number) } = {},
): Query<MessageShape<O>> {
  return useSource<MessageShape<O>>(keyOf(method, input), options, async ({ signal, emit }) => {
    while (input && !signal.aborted) {
      const reply = await call(method, input, { signal });
      emit(reply);
      const { refreshMs } = options;
      if (!refreshMs) return;
      await sleep(Math.max(typeof refreshMs === "number" ? refreshMs : refreshMs(reply), REFRESH_MS_MIN), signal);
    }
  });
}

/** A summary is sent at least every 5 seconds. */
const SILENCE_MS_MAX = 15_000;

/** Returns the latest message of a stream of `Summaries`. */
export function useStream<I extends DescMessage, O extends DescMessage>(
  method: DescMethodServerStreaming<I, O>,
  input: MessageInitShape<I> | null,
  options: QueryOptions = {},
): Query<MessageShape<O>> {
  return useSource<MessageShape<O>>(keyOf(method, input), options, async ({ signal, emit }) => {
    if (!input) return;
    const silence = new AbortController();
    const giveUp = () => {
      reportInterrupted(signal, SILENT.rawMessage, Date.now() - SILENCE_MS_MAX);
      silence.abort(SILENT);
    };
    const watch = () => setTimeout(giveUp, SILENCE_MS_MAX);
    let timer = watch();
    try {
      for await (const message of await openStream(method, input, AbortSignal.any([signal, silence.signal]))) {
        clearTimeout(timer);
        timer = watch();
        const { freshness } = message as { freshness?: Freshness };
        if (freshness) reportFreshness(silence, freshness);
        emit(message);
      }
    } finally {
      clearTimeout(timer);
      reportFreshness(silence, undefined);
    }
    throw CLOSED;
  });
}

/** Reads once per `key`, so that what a user confirms or edits does not change when the tab is shown again. */
export function useOnce<T>(key: string | null, read: (signal: AbortSignal) => Promise<T>): Query<T> {
  return useSource<T>(key, { keepPrevious: true }, async ({ signal, emit, last }) =>
    emit(last ?? (await read(signal))),
  );
}

/** One attempt to read. `last` is the latest data of an earlier attempt with the same key. */
export type Source<T> = (attempt: { signal: AbortSignal; emit: (data: T) => void; last?: T }) => Promise<void>;

interface Snapshot<T> {
  key: string | null;
  data?: T;
  error?: ApiError;
  ended?: boolean;
  /** Set if the data is out of date. A new attempt inherits it until its first response. */
  interruption?: Staleness;
}

/** After its tab was hidden, a query may take this long to respond before its data is marked as stale. */
const RESUME_MS = 1_000;

/** Runs `source` whenever `key` changes. The other hooks are built on it. */
export function useSource<T>(key: string | null, options: QueryOptions, source: Source<T>): Query<T> {
  const [snapshot, setSnapshot] = useState<Snapshot<T>>({ key: null });
  const [refreshes, setRefreshes] = useState(0);
  const latest = useRef(snapshot);
  const hiddenAtMs = useRef<number>(undefined);
  const isVisible = useStore(visible);
  const recovery = useStore(recoveries);

  useEffect(() => {
    if (!isVisible) hiddenAtMs.current ??= Date.now();
    if (key === null || !isVisible) return;
    const controller = new AbortController();
    const render = throttle(() => setSnapshot(latest.current), controller.signal);
    const start = latest.current.key === key ? latest.current : { key };
    const sinceMs = start.data === undefined ? undefined : hiddenAtMs.current;
    const late = () => sinceMs && reportInterrupted(controller.signal, "the tab was in the background", sinceMs);
    const timer = setTimeout(late, RESUME_MS);
    void retry(source, start, controller.signal, (next) => {
      if (!next.interruption) {
        clearTimeout(timer);
        hiddenAtMs.current = undefined;
      }
      latest.current = next;
      render();
    });
    return () => {
      clearTimeout(timer);
      controller.abort();
    };
    // `key` stands for everything that `source` captures.
  }, [key, isVisible, recovery, refreshes]);

  const refresh = useCallback(() => setRefreshes((count) => count + 1), []);
  const isCurrent = key !== null && snapshot.key === key;
  return {
    data: isCurrent || (options.keepPrevious && key !== null) ? snapshot.data : undefined,
    error: isCurrent ? snapshot.error : undefined,
    loading: key !== null && !isCurrent,
    ended: isCurrent && snapshot.ended === true,
    refresh,
  };
}

/** Runs `source` until it ends, fails permanently or is aborted. */
async function retry<T>(source: Source<T>, start: Snapshot<T>, signal: AbortSignal, set: (next: Snapshot<T>) => void) {
  let { data } = start;
  let failures = 0;
  const { key } = start;
  const emit = (next: T) => {
    if (signal.aborted) return;
    reportCurrent(signal);
    failures = 0;
    set({ key, data: (data = next) });
  };
  if (start.interruption) reportInterrupted(signal, start.interruption.reason, start.interruption.sinceMs);
  signal.addEventListener("abort", () => reportCurrent(signal));
  while (!signal.aborted) {
    try {
      await source({ signal, emit, last: data });
      if (!signal.aborted) set({ key, data, ended: true });
      break;
    } catch (thrown) {
      if (signal.aborted) break;
      const error = toApiError(thrown);
      if (error.code === Code.Unauthenticated) void checkSession();
      if (!error.transient || data === undefined) set({ key, error });
      if (!error.transient) break;
      if (data !== undefined) set({ key, data, interruption: reportInterrupted(signal, error.message) });
      await sleep(backoffMs(failures++), signal);
    }
  }
  reportCurrent(signal);
}

const RENDER_INTERVAL_MS = 100;

/** Returns a function that runs `action` at once, and then at most once per interval. */
function throttle(action: () => void, signal: AbortSignal): () => void {
  let state: "idle" | "waiting" | "due" = "idle";
  const run = () => {
    if (state !== "idle") return void (state = "due");
    state = "waiting";
    action();
    void sleep(RENDER_INTERVAL_MS, signal).then(() => {
      const isDue = state === "due";
      state = "idle";
      if (isDue) run();
    });
  };
  return run;
}

function keyOf(method: DescMethod, input: MessageInitShape<DescMessage> | null): string | null {
  return input && `${method.parent.typeName}/${method.name} ${toJsonString(method.input, create(method.input, input))}`;
}
