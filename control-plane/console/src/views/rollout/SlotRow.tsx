// One slot on the time line. Each replica is a link to its page, and describes its life to screen readers.

import { Phase } from "@proto/service_pb";
import type { ReplicaSummary, SlotSummary } from "@proto/summaries_pb";
import type { CSSProperties } from "react";
import { Link } from "wouter";
import { toneOf } from "@/components/Badge";
import type { Span } from "@/components/plot";
import { capitalize, formatClock } from "@/format";
import { paths } from "@/paths";
import { isProblem } from "../applications/Explanation";
import { extent, lifetimesOf, type Lifetime } from "./lifetimes";

const FAILED_PHASES = [Phase.FAILED, Phase.REJECTED, Phase.LOST];

interface SlotProps {
  slot: SlotSummary;
  /** The revision that counts as new. */
  target: number;
  /** The ids of the replicas that the rollout counts as failures. They may have been stopped since. */
  failed: string[];
  span: Span;
  nowMs: number;
}

/** The bars of a slot, followed by the state of its newest replica that has not ended, or else of its last. */
export function SlotRow({ slot, target, failed, span, nowMs }: SlotProps) {
  const lookOf = ({ id, phase, status, revision }: ReplicaSummary) => {
    if (failed.includes(id) || FAILED_PHASES.includes(phase) || isProblem(status)) return "failed";
    return revision === target ? "new" : "old";
  };
  const lifetimes = lifetimesOf(slot.replicas, target, span, nowMs);
  const lanes = Math.max(2, ...lifetimes.map(({ lane }) => lane + 1));
  const status = (slot.replicas.findLast(({ endedAtMs }) => endedAtMs === undefined) ?? slot.replicas.at(-1))?.status;
  return (
    <li className="slot">
      <span className="slot-name" title={slot.name}>
        <bdi>{slot.name}</bdi>
      </span>
      <div className="slot-track" style={{ "--lanes": lanes } as CSSProperties}>
        {lifetimes.map((lifetime) => (
          <Bar key={lifetime.replica.id} lifetime={lifetime} look={lookOf(lifetime.replica)} span={span} />
        ))}
      </div>
      <span className={`row slot-status optional tone-${toneOf(status)}`} title={status?.reason || undefined}>
        <span className="dot" />
        <span className="truncate">{capitalize(status?.label ?? "empty")}</span>
      </span>
    </li>
  );
}

function Bar({ lifetime, look, span }: { lifetime: Lifetime; look: string; span: Span }) {
  const { replica, segments, lane } = lifetime;
  const description = describe(replica);
  return (
    <Link
      href={paths.replica(replica.namespace, replica.service, replica.id)}
      className="lifetime"
      style={{ ...extent(lifetime, span), "--lane": lane } as CSSProperties}
      aria-label={description}
      title={description}
    >
      {segments.map(({ phase, fromMs, toMs }) => (
        <span key={phase} className={`life ${look} ${phase}`} style={{ flexGrow: toMs - fromMs }} />
      ))}
    </Link>
  );
}

function describe({ name, revision, node, status, ...replica }: ReplicaSummary): string {
  const { createdAtMs: created, readyAtMs: ready, stoppingAtMs: draining, endedAtMs: ended } = replica;
  const steps = Object.entries({ created, ready, draining, ended }).flatMap(([step, ms]) =>
    ms === undefined ? [] : [`${step} ${formatClock(ms)}`],
  );
  const state = [status?.label, status?.reason].filter(Boolean).join(", ");
  return `${name}, revision ${revision}${node && ` on ${node}`}: ${state}\n${capitalize(steps.join(", "))}`;
}
