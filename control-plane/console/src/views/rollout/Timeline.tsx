// The replicas of each slot, the steps of the rollout, and the requests and errors at the ingress, on one time axis.

import { Usage, type TrafficHistory } from "@proto/usage_pb";
import type { CSSProperties } from "react";
import { useCan } from "@/api/access";
import { useQuery, type Query } from "@/api/query";
import { timesOf } from "@/components/Chart";
import { Pager, SearchInput, Segmented, type RowWindow } from "@/components/Filters";
import { Card } from "@/components/Page";
import { GUTTER_PX, timeTicks, type Span } from "@/components/plot";
import { Empty, ErrorNotice, Loading } from "@/components/States";
import { useNow } from "@/components/Time";
import { Coverage, POLLING, TrafficCharts } from "@/components/UsageCharts";
import { plural } from "@/format";
import { useParam } from "@/paths";
import type { ServiceProps } from "../applications/actions";
import { NoMatches } from "../applications/cells";
import { position, spanOfRollout } from "./lifetimes";
import { Milestones } from "./Milestones";
import { SlotRow } from "./SlotRow";
import "./timeline.css";

const PERIODS = [
  { value: "", label: "Rollout" },
  { value: "10m", label: "10 minutes" },
  { value: "1h", label: "1 hour" },
];

/** The history that has a step of 2 seconds, and the whole history. */
const [FINE_SECONDS, WHOLE_SECONDS] = [600, 3600];

const TICKS_MAX = 8;

/** The card of the time line. `window` selects the slots. */
export function Timeline({ detail, summary, window }: ServiceProps & { window: RowWindow }) {
  const { namespace, name: service, revision } = summary;
  const { rollout, slots, slotsTotal } = detail;
  const nowMs = useNow();
  const [period, setPeriod] = useParam("period", rollout ? "" : "10m");
  const lastSeconds = period === "1h" ? WHOLE_SECONDS : FINE_SECONDS;
  const span = rollout && !period ? spanOfRollout(rollout, nowMs) : { fromMs: nowMs - lastSeconds * 1000, toMs: nowMs };
  const windowSeconds = nowMs - span.fromMs <= FINE_SECONDS * 1000 ? FINE_SECONDS : WHOLE_SECONDS;
  const canMeasure = useCan("get", "metrics", namespace);
  const request = canMeasure ? { namespace, service, windowSeconds } : null;
  const traffic = useQuery(Usage.method.getTrafficHistory, request, POLLING);
  const nameLength = Math.max(0, ...slots.map(({ name }) => name.length));
  const actions = (
    <>
      {(slotsTotal > window.limit || window.search) && <SearchInput label="Search slots" />}
      <Segmented label="Period" value={period} options={PERIODS.slice(rollout ? 0 : 1)} onChange={setPeriod} />
    </>
  );
  return (
    <Card flush title="Time line" description={traffic.data && totals(traffic.data, span)} actions={actions}>
      <div className="timeline" style={{ "--gutter": `${GUTTER_PX}px`, "--name-length": nameLength } as CSSProperties}>
        <Grid span={span} nowMs={nowMs} />
        <Milestones service={summary} span={span} />
        <ol className="slots" aria-label="Slots">
          {slots.map((slot) => (
            <SlotRow
              key={slot.name}
              slot={slot}
              target={revision}
              failed={rollout?.failed ?? []}
              span={span}
              nowMs={nowMs}
            />
          ))}
        </ol>
        {slots.length === 0 && (
          <NoMatches window={window} noun="slots">
            <Empty title="No replicas to show" />
          </NoMatches>
        )}
        {traffic.data?.isRouted && <TrafficCharts traffic={traffic.data} span={span} heightPx={64} bare />}
      </div>
      <div className="stack timeline-footer">
        <TrafficNotes query={traffic} />
        <Legend target={revision} />
      </div>
      <Pager window={window} total={slotsTotal} />
    </Card>
  );
}

/** Sums the responses that were measured within the span. */
function totals({ axis, requests, serverErrors, coverage }: TrafficHistory, span: Span): string | undefined {
  const isInside = timesOf(axis, requests).map((ms) => ms > span.fromMs && ms <= span.toMs);
  const inside = (rates: number[]) => rates.filter((_, index) => isInside[index]);
  const count = (rates: number[]) =>
    Math.round((inside(rates).reduce((sum, rate) => sum + (rate || 0), 0) * (axis?.stepMs ?? 0)) / 1000);
  if (!inside(requests).some(Number.isFinite)) return undefined;
  const isComplete = Number(axis?.firstMs) <= span.fromMs + (axis?.stepMs ?? 0) && !inside(requests).some(Number.isNaN);
  const text = `${plural(count(requests), "request")}, ${plural(count(serverErrors), "server error")}`;
  return isComplete && !coverage?.gaps.length ? text : `${text} (partly measured)`;
}

/** The ticks of the axis and the current time, behind all rows. */
function Grid({ span, nowMs }: { span: Span; nowMs: number }) {
  return (
    <div className="timeline-grid" aria-hidden>
      {timeTicks(span, TICKS_MAX).map(({ ms, label }) => (
        <span key={ms} className="tick" style={{ left: position(ms, span) }}>
          <span>{label}</span>
        </span>
      ))}
      {nowMs < span.toMs && <span className="now" style={{ left: position(nowMs, span) }} />}
    </div>
  );
}

function TrafficNotes({ query: { data, error, loading } }: { query: Query<TrafficHistory> }) {
  if (error) return <ErrorNotice error={error} />;
  if (!data) return loading && <Loading rows={2} background />;
  if (data.isRouted) return <Coverage of={[data.coverage]} />;
  return (
    <p className="caption">Requests and errors are measured at the ingress, which has no rule for this service.</p>
  );
}

function Legend({ target }: { target: number }) {
  const keys = {
    "new serving": `Revision ${target}`,
    "old serving": "Other revisions",
    "new starting": "Starting",
    "new idle": "No traffic",
    "old stopping": "Draining",
    "failed serving": "Failing",
  };
  return (
    <ul className="legend" aria-hidden>
      {Object.entries(keys).map(([look, label]) => (
        <li key={look}>
          <span className={`life ${look}`} />
          {label}
        </li>
      ))}
    </ul>
  );
}
