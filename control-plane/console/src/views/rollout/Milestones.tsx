// The steps of rollouts on the time line, from the service's events.

import { Summaries, type ServiceSummary } from "@proto/summaries_pb";
import { useCan } from "@/api/access";
import { useStream } from "@/api/query";
import type { Tone } from "@/components/Badge";
import type { Span } from "@/components/plot";
import { formatClock } from "@/format";
import { extent } from "./lifetimes";

const KINDS = new Map<string, [string, Tone]>([
  ["rollout_started", ["Started", "info"]],
  ["rollout_blocked", ["Blocked", "warn"]],
  ["rollout_stage", ["Stage reached", "neutral"]],
  ["rollout_promoted", ["Promoted", "info"]],
  ["rollout_paused", ["Paused", "warn"]],
  ["rollout_resumed", ["Resumed", "info"]],
  ["rollback_started", ["Rollback", "warn"]],
  ["rollout_completed", ["Completed", "ok"]],
]);

/** Matches the kinds above in events whose object is a service, and few other events. */
const SEARCH = "service roll";

/** A flag for each of the latest steps within `span`. */
export function Milestones({ service: { namespace, name }, span }: { service: ServiceSummary; span: Span }) {
  const request = { namespace, service: name, window: { search: SEARCH } };
  const { data } = useStream(
    Summaries.method.watchEventSummaries,
    useCan("watch", "events", namespace) ? request : null,
  );
  const flags = (data?.events ?? []).flatMap(({ event }) => {
    const [kind, ms] = [KINDS.get(event?.kind ?? ""), Number(event?.atMs)];
    return event && kind && ms >= span.fromMs && ms <= span.toMs
      ? [{ ...event, ms, label: kind[0], tone: kind[1] }]
      : [];
  });
  flags.reverse();
  return (
    <ol className="milestones" aria-label="Milestones">
      {flags.map(({ sequence, ms, label, tone, actor, message }, index) => (
        <li
          key={sequence}
          className={`tone-${tone}`}
          style={extent({ fromMs: ms, toMs: flags[index + 1]?.ms ?? span.toMs }, span)}
        >
          <span title={`${label} at ${formatClock(ms)}${actor && ` by ${actor}`}: ${message}`}>{` ${label} `}</span>
        </li>
      ))}
    </ol>
  );
}
