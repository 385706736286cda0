// The CPU, memory and requests of the cluster, a node, an application, a service or a replica, for up to two weeks.

import { Usage, type ResourceHistory, type TrafficHistory, type UsageCoverage, type UsageMark } from "@proto/usage_pb";
import { useQuery } from "@/api/query";
import { formatBytes, formatCount, formatCpu, formatLatency, formatMoment, formatPercent } from "@/format";
import { useParam } from "@/paths";
import { Chart, timesOf } from "./Chart";
import { Segmented } from "./Filters";
import { Card } from "./Page";
import type { Span } from "./plot";
import { RequestTables } from "./RequestTables";
import { Empty, ErrorNotice, Loaded, Notice } from "./States";

/** What is measured: a node, a namespace with optionally a service and then a replica's id, or else the cluster. */
export interface UsageScope {
  node?: string;
  namespace?: string;
  service?: string;
  replica?: string;
}

/** The options for a query of `Usage`, which is repeated when the server has new values. */
export const POLLING = { keepPrevious: true, refreshMs: (reply: { refreshAfterMs: number }) => reply.refreshAfterMs };

const RANGES = [
  { value: "10m", label: "10 minutes", seconds: 600 },
  { value: "1h", label: "1 hour", seconds: 3600 },
  { value: "1d", label: "1 day", seconds: 86_400 },
  { value: "14d", label: "2 weeks", seconds: 14 * 86_400 },
];

/** Returns the length of the history that the address selects, and the control that changes it. */
export function usePeriod(fallback: "10m" | "1h", secondsMax = Infinity) {
  const [range, setRange] = useParam("usage", fallback);
  const options = RANGES.filter(({ seconds }) => seconds <= secondsMax);
  const selector = <Segmented label="Period" value={range} options={options} onChange={setRange} />;
  return { windowSeconds: options.find(({ value }) => value === range)?.seconds ?? 3600, selector };
}

/** A card of charts, and the requests by revision and path. The ingress does not count requests by node or replica. */
export function UsageCharts({ scope }: { scope: UsageScope }) {
  return <UsageCard key={JSON.stringify(scope)} {...scope} />;
}

function UsageCard(scope: UsageScope) {
  const { windowSeconds, selector } = usePeriod("1h", scope.replica ? 3600 : Infinity);
  const { namespace, service } = scope;
  const [revisionText] = useParam("revision");
  const hasRevisions = Boolean(service) && !scope.replica;
  const revision = (hasRevisions && Number.parseInt(revisionText)) || 0;
  const resources = useQuery(Usage.method.getResourceHistory, { ...scope, windowSeconds, revision }, POLLING);
  const request = scope.node || scope.replica ? null : { namespace, service, windowSeconds, revision };
  const traffic = useQuery(Usage.method.getTrafficHistory, request, POLLING);
  const actions = (
    <>
      {hasRevisions && <RevisionSelect marks={resources.data?.marks ?? []} />}
      {selector}
    </>
  );
  return (
    <>
      <Card title="Usage" actions={actions}>
        <div className="stack">
          <Loaded query={resources} rows={5} background>
            {(history) => <Charts history={history} traffic={traffic.data?.isRouted ? traffic.data : undefined} />}
          </Loaded>
          {traffic.error && !resources.error && <ErrorNotice error={traffic.error} />}
        </div>
      </Card>
      {request && traffic.data?.isRouted && <RequestTables request={request} />}
    </>
  );
}

/** Offers the revisions that have begun in the period, and the one before them. */
function RevisionSelect({ marks }: { marks: UsageMark[] }) {
  const [selected, select] = useParam("revision");
  const begun = marks.map(({ revision }) => revision).filter(Boolean);
  const choices = new Set([Math.min(...begun) - 1, ...begun, Number(selected)].filter((n) => n > 0 && n < Infinity));
  if (choices.size < 2 && !selected) return null;
  return (
    <select aria-label="Revision" value={selected} onChange={(event) => select(event.target.value)}>
      <option value="">All revisions</option>
      {[...choices].map((number) => (
        <option key={number} value={number}>
          Revision {number}
        </option>
      ))}
    </select>
  );
}

/** A history that has just begun is shown on an axis of this length. */
export const SPAN_MS_MIN = 120_000;

const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const formatRate = (rate: number) => `${short.format(rate)}/s`;

/** The units of charts. */
export const CORES = { format: formatCpu, formatTick: (millis: number) => short.format(millis / 1000), top: 10 };
export const BYTES = { format: formatBytes, formatTick: formatBytes, top: 2 ** 20, binary: true };
export const RATE = { format: formatRate, formatTick: formatRate, top: 1 };
const COUNT = { format: formatCount, formatTick: formatCount, top: 4 };
const LATENCY = { format: formatLatency, formatTick: formatLatency, top: 10 };
const formatThrottling = (millis: number) => formatPercent(millis / 1000);
const THROTTLING = { format: formatThrottling, formatTick: formatThrottling, top: 100 };

function Charts({ history, traffic }: { history: ResourceHistory; traffic: TrafficHistory | undefined }) {
  const { axis, cpuMillis, memoryBytes, replicas, restarts, throttledMillis, volumeBytes, marks } = history;
  const times = timesOf(axis, cpuMillis);
  const [first, last] = [times[cpuMillis.findIndex(Number.isFinite)], times.at(-1)];
  const coverage = <Coverage of={[history.coverage, traffic?.coverage]} />;
  if (first === undefined || last === undefined) {
    return (
      <>
        <Empty title="No measurements">Nodes measure their replicas every 10 seconds, and keep two weeks.</Empty>
        {coverage}
      </>
    );
  }
  const toMs = Math.max(last, timesOf(traffic?.axis, traffic?.requests ?? []).at(-1) ?? 0);
  const span = { fromMs: Math.min(first, toMs - SPAN_MS_MIN), toMs };
  const layout = { span, marks: marks.map(({ atMs }) => Number(atMs)) };
  const line = (label: string, values: number[], color: string) => ({
    ...layout,
    axis,
    title: label,
    series: [{ label, values, color }],
  });
  const isUsed = (values: number[]) => values.some((value) => value > 0);
  const hasGaps = span.fromMs < first || cpuMillis.slice(times.indexOf(first)).some(Number.isNaN);
  return (
    <>
      <div className="charts">
        <Chart {...line("CPU", cpuMillis, "--series-1")} {...CORES} />
        <Chart {...line("Memory", memoryBytes, "--series-4")} {...BYTES} />
        {traffic && <TrafficCharts traffic={traffic} {...layout} />}
        {traffic && <LatencyChart traffic={traffic} {...layout} />}
        <Chart
          {...layout}
          {...COUNT}
          axis={axis}
          title="Replicas"
          series={[
            { label: "Replicas", values: replicas, color: "--series-3", shape: "steps" },
            { label: "Restarts", values: restarts, color: "--bad", shape: "steps" },
          ]}
        />
        {isUsed(throttledMillis) && <Chart {...line("Throttling", throttledMillis, "--warn")} {...THROTTLING} />}
        {isUsed(volumeBytes) && <Chart {...line("Volumes", volumeBytes, "--series-5")} {...BYTES} />}
      </div>
      {(first !== times[0] || hasGaps) && (
        <p className="caption">
          Measured since {formatMoment(first)}. {hasGaps && "Shaded times were not measured."}
        </p>
      )}
      <Marks marks={marks} />
      {coverage}
    </>
  );
}

const MARKS_NAMED = 8;

/** Names the vertical lines of the charts, the newest last. */
function Marks({ marks }: { marks: UsageMark[] }) {
  if (marks.length === 0) return null;
  const named = marks.slice(-MARKS_NAMED).map(({ atMs, text }) => `${formatMoment(atMs)} ${text}`);
  const earlier = marks.length > named.length ? [`${marks.length - named.length} earlier ones`] : [];
  return <p className="caption">Vertical lines: {[...earlier, ...named].join(" · ")}</p>;
}

interface TrafficProps {
  traffic: TrafficHistory;
  span: Span;
  marks?: number[];
  bare?: boolean;
  heightPx?: number;
}

/** An interval that was measured and had no request is drawn as zero, since it is no gap. */
function LatencyChart({ traffic, ...layout }: TrafficProps) {
  const orZero = (values: number[]) => values.map((value, index) => (traffic.requests[index] === 0 ? 0 : value));
  const series = [
    { label: "95th percentile", values: orZero(traffic.p95Ms), color: "--series-6" },
    { label: "Median", values: orZero(traffic.p50Ms), color: "--series-2" },
  ];
  return <Chart title="Latency" axis={traffic.axis} series={series} {...LATENCY} {...layout} />;
}

/** The rates of requests and of errors. */
export function TrafficCharts(props: TrafficProps) {
  const { traffic, ...layout } = props;
  const shared = { ...layout, ...RATE, axis: traffic.axis };
  const errors = [
    { label: "4xx", values: traffic.clientErrors, color: "--warn" },
    { label: "5xx", values: traffic.serverErrors, color: "--bad" },
  ];
  const requests = [{ label: "Requests", values: traffic.requests, color: "--series-2" }];
  return (
    <>
      <Chart title="Requests" series={requests} {...shared} />
      <Chart title="Errors" series={errors} {...shared} />
    </>
  );
}

/** States why sums are incomplete, if they are. */
export function Coverage({ of }: { of: (UsageCoverage | undefined)[] }) {
  const gaps = [...new Set(of.flatMap((coverage) => coverage?.gaps ?? []))];
  if (gaps.length === 0) return null;
  return (
    <Notice tone="neutral" title="The real values may be higher">
      {gaps.map((gap) => (
        <div key={gap}>{gap}</div>
      ))}
    </Notice>
  );
}
