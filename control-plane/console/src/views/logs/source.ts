// Reads logs from the API: continuously for the page, or once for a file.

import { Cluster } from "@proto/cluster_pb";
import { Summaries, type ReplicaSummaries } from "@proto/summaries_pb";
import { openStream } from "@/api/client";
import { sleep } from "@/api/connection";
import { useSource, type Query } from "@/api/query";
import { LINES_MAX, LogBuffer } from "./buffer";

/** Whose log is read. `replica` is a service, a slot or the id of a replica. */
export interface LogTarget {
  namespace: string;
  replica: string;
  container: string;
}

/** The most replicas that are followed at once. The server sends a warning if it leaves any out. */
const SOURCES_MAX = 20;

/** Reading pauses after this many records, so that a flood leaves time for input and rendering. */
const BURST_RECORDS = 1_000;
const BURST_PAUSE_MS = 20;

/** How long an accepted call may stay silent before the log is shown as empty. */
const FIRST_LINE_MS = 300;

/** Follows a log from its last `tail` lines per replica. The data is a new object whenever the buffer has changed. */
export function useLog(target: LogTarget, tail: number): Query<{ buffer: LogBuffer }> {
  const key = JSON.stringify([target, tail]);
  return useSource<{ buffer: LogBuffer }>(key, {}, async ({ signal, emit, last }) => {
    const buffer = last?.buffer ?? new LogBuffer();
    const sinceMs = buffer.connect();
    // A replica that has written more than `LINES_MAX` meanwhile fills the buffer, so resuming leaves no gap.
    const request = {
      ...target,
      follow: true,
      sourcesMax: SOURCES_MAX,
      sinceMs,
      tail: BigInt(sinceMs ? LINES_MAX : tail),
    };
    const records = await openStream(Cluster.method.logs, request, signal);
    const timer = setTimeout(() => emit({ buffer }), FIRST_LINE_MS);
    try {
      let count = 0;
      for await (const record of records) {
        if (signal.aborted) return;
        buffer.add(record);
        emit({ buffer });
        if (++count % BURST_RECORDS === 0) await sleep(BURST_PAUSE_MS, signal);
      }
      emit({ buffer });
    } finally {
      clearTimeout(timer);
    }
  });
}

/** The number of replicas that can be chosen from a list. */
const CHOICES_MAX = 100;

/** Reads the first replicas of a service once, so that the page holds no further stream. */
export function useReplicas(service: { namespace: string; service: string }): Query<ReplicaSummaries> {
  return useSource<ReplicaSummaries>(JSON.stringify(service), {}, async ({ signal, emit }) => {
    const done = new AbortController();
    signal.addEventListener("abort", () => done.abort());
    const request = { ...service, includeEnded: true, window: { limit: CHOICES_MAX } };
    for await (const message of await openStream(Summaries.method.watchReplicas, request, done.signal)) {
      emit(message);
      break;
    }
    done.abort();
  });
}

/** The size at which a download stops. */
export const DOWNLOAD_BYTES_MAX = 32 * 1024 * 1024;

/** Returns the unmodified log with a time and a replica before each line, and whether it is complete. */
export async function readLog(target: LogTarget, cancel: AbortController): Promise<{ file: Blob; isWhole: boolean }> {
  const [chunks, pending]: [Blob[], BlobPart[]] = [[], []];
  let [bytes, isContinued] = [0, false];
  for await (const record of await openStream(
    Cluster.method.logs,
    { ...target, tail: -1n, sourcesMax: SOURCES_MAX },
    cancel.signal,
  )) {
    const time = new Date(Number(record.atNs / 1_000_000n)).toISOString();
    const prefix = record.warning ? "warning: " : isContinued ? "" : `${time} ${record.replicaId} ${record.replica} `;
    pending.push(prefix, record.line.slice(), record.partial ? "" : "\n");
    isContinued = record.partial;
    bytes += prefix.length + record.line.length + 1;
    if (bytes > DOWNLOAD_BYTES_MAX) break;
    if (pending.length < BURST_RECORDS) continue;
    chunks.push(new Blob(pending.splice(0)));
    await sleep(0, cancel.signal);
  }
  cancel.abort();
  return { file: new Blob([...chunks, ...pending], { type: "text/plain" }), isWhole: bytes <= DOWNLOAD_BYTES_MAX };
}
