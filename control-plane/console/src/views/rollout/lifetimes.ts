// Turns the times that the server reports into positions on the time line. It makes no decision about a rollout.

import { RolloutState, type Rollout } from "@proto/service_pb";
import type { ReplicaSummary } from "@proto/summaries_pb";
import type { Span } from "@/components/plot";

/** The lengths of the axis during a rollout. It grows in steps, so that the bars move and the axis stands still. */
const LENGTHS_MS = [40, 60, 90, 120, 180, 240, 360, 540, 900, 1500, 2400].map((seconds) => seconds * 1000);

/** The share of the axis that lies before the start of a rollout. */
const LEAD = 0.08;

/** Old replicas stop, and their last requests are counted, within about this time after a rollout has ended. */
const TAIL_MS = 8000;

/** Returns a span that contains a rollout up to now, or up to its end. */
export function spanOfRollout({ startedAtMs, endedAtMs, state }: Rollout, nowMs: number): Span {
  const isOpen = state === RolloutState.RUNNING || state === RolloutState.PAUSED;
  const endMs = isOpen || endedAtMs === undefined ? nowMs : Number(endedAtMs);
  const least = (endMs + TAIL_MS - Number(startedAtMs)) / (1 - LEAD);
  const length = LENGTHS_MS.find((ms) => ms >= least) ?? least;
  const fromMs = Number(startedAtMs) - length * LEAD;
  return { fromMs, toMs: fromMs + length };
}

/** Returns the position of a time on the axis, as a CSS percentage. */
export function position(ms: number, { fromMs, toMs }: Span): string {
  return `${(100 * (ms - fromMs)) / (toMs - fromMs)}%`;
}

/** Returns the style of an element that covers `part` of the axis. */
export function extent(part: Span, span: Span): { left: string; width: string } {
  return { left: position(part.fromMs, span), width: position(span.fromMs + part.toMs - part.fromMs, span) };
}

/** A stretch of a replica's life. */
export interface Segment extends Span {
  phase: "starting" | "serving" | "idle" | "stopping";
}

/** The visible part of a replica's life, in a lane of its slot. */
export interface Lifetime extends Span {
  replica: ReplicaSummary;
  segments: Segment[];
  lane: number;
}

/** Nodes and servers have different clocks, so the times are forced into order. */
function segmentsOf(replica: ReplicaSummary, nowMs: number): Segment[] {
  const createdMs = Number(replica.createdAtMs);
  const endMs = Math.max(Number(replica.endedAtMs ?? nowMs), createdMs);
  const stopMs = Math.min(Math.max(Number(replica.stoppingAtMs ?? endMs), createdMs), endMs);
  const readyMs = Math.min(Math.max(Number(replica.readyAtMs ?? stopMs), createdMs), stopMs);
  const isIdle = !replica.ready && replica.stoppingAtMs === undefined && replica.endedAtMs === undefined;
  return [
    { phase: "starting", fromMs: createdMs, toMs: readyMs },
    { phase: isIdle ? "idle" : "serving", fromMs: readyMs, toMs: stopMs },
    { phase: "stopping", fromMs: stopMs, toMs: endMs },
  ];
}

/** Clips the replicas of a slot to `span`. Those of revision `target` go below the others, and none overlap. */
export function lifetimesOf(replicas: ReplicaSummary[], target: number, span: Span, nowMs: number): Lifetime[] {
  const laneEnds: number[] = [];
  return replicas.flatMap((replica) => {
    const segments = segmentsOf(replica, nowMs)
      .map(({ phase, fromMs, toMs }) => ({
        phase,
        fromMs: Math.max(fromMs, span.fromMs),
        toMs: Math.min(toMs, span.toMs),
      }))
      .filter(({ fromMs, toMs }) => fromMs <= toMs);
    const [fromMs, toMs] = [segments[0]?.fromMs, segments.at(-1)?.toMs];
    if (fromMs === undefined || toMs === undefined) return [];
    let lane = replica.revision === target ? 1 : 0;
    while ((laneEnds[lane] ?? 0) > fromMs) lane++;
    laneEnds[lane] = toMs;
    return [{ replica, segments, lane, fromMs, toMs }];
  });
}
