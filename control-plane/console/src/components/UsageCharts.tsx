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

/** Returns the length of the history that the address selects, and the control that changes it. */
export function usePeriod(fallback: "10m" | "1h") {
  const [range, setRange] = useParam("usage", fallback);
  const selector = <Segmented label="Period" value={range} options={RANGES} onChange={setRange} />;
  return { windowSeconds: range === "10m" ? 600 : 3600, selector };
}

/** A card of charts. The ingress does not count requests by node or replica. */
export function UsageCharts({ scope }: { scope: UsageScope }) {
  return <UsageCard key={JSON.stringify(scope)} {...scope} />;
}

function UsageCard(scope: UsageScope) {
  const { windowSeconds, selector } = usePeriod("1h");
  const { namespace, service } = scope;
  const resources = useQuery(Usage.method.getResourceHistory, { ...scope, windowSeconds }, POLLING);
  const traffic = useQuery(
    Usage.method.getTrafficHistory,
    scope.node || scope.replica ? null : { namespace, service, windowSeconds },
    POLLING,
  );
  return (
    <Card title="Usage" actions={selector}>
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
export const SPAN_MS_MIN = 120_000;

const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const formatRate = (rate: number) => `${short.format(rate)}/s`;

/** The units of charts. */
export const CORES = { format: formatCpu, formatTick: (millis: number) => short.format(millis / 1000), top: 10 };
export const BYTES = { format: formatBytes, formatTick: formatBytes, top: 2 ** 20, binary: true };
export const RATE = { format: formatRate, formatTick: formatRate, top: 1 };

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
  const hasGaps = span.fromMs < first || cpuMillis.slice(times.indexOf(first)).some(Number.isNaN);
  return (
    <>
      <div className="charts">
        <Chart title="CPU" axis={axis} span={span} series={cpu} {...CORES} />
        <Chart title="Memory" axis={axis} span={span} series={memory} {...BYTES} />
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

/** The rates of requests and of errors. */
export function TrafficCharts(props: { traffic: TrafficHistory; span: Span; bare?: boolean; heightPx?: number }) {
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
