// The CPU, memory and requests of the cluster, a node, an application, a service or a replica, for up to an hour.

import { Usage, type ResourceHistory, type TrafficHistory, type UsageCoverage } from "@proto/usage_pb";
import { useQuery } from "@/api/query";
import { formatBytes, formatClock, formatCpu } from "@/format";
import { useParam } from "@/paths";
import { Chart, timesOf } from "./Chart";
import { Segmented } from "./Filters";
import { Card } from "./Page";
import type { Span } from "./plot";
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
  { value: "10m", label: "10 minutes" },
  { value: "1h", label: "1 hour" },
];

/** A card of charts. The ingress does not count requests by node or replica. */
export function UsageCharts({ scope }: { scope: UsageScope }) {
  return <UsageCard key={JSON.stringify(scope)} {...scope} />;
}

function UsageCard(scope: UsageScope) {
  const [range, setRange] = useParam("usage", "1h");
  const windowSeconds = range === "10m" ? 600 : 3600;
  const { namespace, service } = scope;
  const resources = useQuery(Usage.method.getResourceHistory, { ...scope, windowSeconds }, POLLING);
  const traffic = useQuery(
    Usage.method.getTrafficHistory,
    scope.node || scope.replica ? null : { namespace, service, windowSeconds },
    POLLING,
  );
  return (
    <Card title="Usage" actions={<Segmented label="Period" value={range} options={RANGES} onChange={setRange} />}>
      <div className="stack">
        <Loaded query={resources} rows={5} background>
          {(history) => <Charts history={history} traffic={traffic.data?.isRouted ? traffic.data : undefined} />}
        </Loaded>
        {traffic.error && !resources.error && <ErrorNotice error={traffic.error} />}
      </div>
    </Card>
  );
}

/** A history that has just begun is shown on an axis of this length. */
const SPAN_MS_MIN = 120_000;

const MEBIBYTE = 2 ** 20;

function Charts({ history, traffic }: { history: ResourceHistory; traffic: TrafficHistory | undefined }) {
  const { axis, cpuMillis, memoryBytes } = history;
  const times = timesOf(axis, cpuMillis);
  const [first, last] = [times[cpuMillis.findIndex(Number.isFinite)], times.at(-1)];
  const coverage = <Coverage of={[history.coverage, traffic?.coverage]} />;
  if (first === undefined || last === undefined) {
    return (
      <>
        <Empty title="No measurements">Nodes measure their replicas every 10 seconds, and keep an hour.</Empty>
        {coverage}
      </>
    );
  }
  const toMs = Math.max(last, timesOf(traffic?.axis, traffic?.requests ?? []).at(-1) ?? 0);
  const span = { fromMs: Math.min(first, toMs - SPAN_MS_MIN), toMs };
  const cpu = [{ label: "CPU", values: cpuMillis, color: "--series-1" }];
  const memory = [{ label: "Memory", values: memoryBytes, color: "--series-4" }];
  const bytes = { format: formatBytes, formatTick: formatBytes, top: MEBIBYTE, binary: true };
  const hasGaps = span.fromMs < first || cpuMillis.slice(times.indexOf(first)).some(Number.isNaN);
  return (
    <>
      <div className="charts">
        <Chart title="CPU" axis={axis} span={span} series={cpu} format={formatCpu} formatTick={formatCores} top={10} />
        <Chart title="Memory" axis={axis} span={span} series={memory} {...bytes} />
        {traffic && <TrafficCharts traffic={traffic} span={span} />}
      </div>
      {(first !== times[0] || hasGaps) && (
        <p className="caption">
          Measured since {formatClock(first)}. {hasGaps && "Shaded times were not measured."}
        </p>
      )}
      {coverage}
    </>
  );
}

const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const formatCores = (millis: number) => short.format(millis / 1000);
const formatRate = (rate: number) => `${short.format(rate)}/s`;

/** The rates of requests and of errors. */
export function TrafficCharts(props: { traffic: TrafficHistory; span: Span; bare?: boolean; heightPx?: number }) {
  const { traffic, ...layout } = props;
  const shared = { ...layout, axis: traffic.axis, format: formatRate, formatTick: formatRate, top: 1 };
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
