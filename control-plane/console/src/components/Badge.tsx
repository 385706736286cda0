// Short labels for states. Colour is never the only indication.

import { SummaryCondition, type SummaryStatus } from "@proto/summaries_pb";
import type { ReactNode } from "react";
import { useIsStale } from "@/api/connection";
import { capitalize } from "@/format";

/** The meaning of a colour. The class `tone-NAME` sets `--tone`, `--tone-text` and `--tone-soft`. */
export type Tone = "ok" | "info" | "warn" | "bad" | "neutral";

const TONES: Record<SummaryCondition, Tone> = {
  [SummaryCondition.UNSPECIFIED]: "neutral",
  [SummaryCondition.HEALTHY]: "ok",
  [SummaryCondition.PROGRESSING]: "info",
  [SummaryCondition.DEGRADED]: "warn",
  [SummaryCondition.FAILED]: "bad",
  [SummaryCondition.INACTIVE]: "neutral",
};

/** Returns the colour of a status. */
export function toneOf(status: { condition: SummaryCondition } | undefined): Tone {
  return TONES[status?.condition ?? SummaryCondition.UNSPECIFIED] ?? "neutral";
}

/** A label; with `dot`, a state. */
export function Badge(props: { tone?: Tone; dot?: boolean; title?: string; children: ReactNode }) {
  return (
    <span className={`badge tone-${props.tone ?? "neutral"}`} title={props.title}>
      {props.dot && <span className="dot" />}
      {props.children}
    </span>
  );
}

/** A status as the server reports it. On a stale page it has a question mark, and no colour, unless `isCurrent`. */
export function StatusBadge({ status, isCurrent }: { status: SummaryStatus | undefined; isCurrent?: boolean }) {
  if (useIsStale() && !isCurrent && status?.label) {
    return (
      <Badge dot title="The last known state">
        {capitalize(status.label)}?
      </Badge>
    );
  }
  return (
    <Badge dot tone={toneOf(status)} title={status?.reason || undefined}>
      {capitalize(status?.label || "unknown")}
    </Badge>
  );
}
