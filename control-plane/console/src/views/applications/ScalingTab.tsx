// The demand for a service, its replicas and the autoscaler's decisions, on one time axis.

import type { Event } from "@proto/records_pb";
import { Kind, Resources } from "@proto/resources_pb";
import type { ScaleTarget, ServiceSpec } from "@proto/service_spec_pb";
import { Summaries, type ServiceSummary } from "@proto/summaries_pb";
import { Usage, type ResourceHistory, type TrafficHistory } from "@proto/usage_pb";
import { Scaling } from "lucide-react";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { useQuery, useSource, useStream } from "@/api/query";
import { Chart, timesOf, type Series } from "@/components/Chart";
import { Card, Facts } from "@/components/Page";
import { Empty, ErrorNotice, Loaded, Notice } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time, useNow } from "@/components/Time";
import { BYTES, CORES, Coverage, POLLING, RATE, SPAN_MS_MIN, usePeriod } from "@/components/UsageCharts";
import { capitalize, formatBytes, formatClock, formatCount, formatCpu, formatPeriod } from "@/format";

/** The events that change the count, by the autoscaler and by users, and a search that matches few others. */
const KINDS = ["autoscaled", "scaled"];
const DECISIONS = { search: "service scaled", limit: 200 };

const COLUMNS: Column<Event>[] = [
  { header: "Time", width: "92px", cell: ({ atMs }) => formatClock(atMs) },
  { header: "Decision and reason", wrap: true, cell: describe },
  { header: "Age", width: "92px", optional: true, end: true, cell: ({ atMs }) => <Time ms={atMs} /> },
];

function describe({ message, actor }: Event): string {
  return `${capitalize(message)}${actor && ` (by ${actor})`}`;
}

/** The rules of a replicated service, and what they did. */
export function ScalingTab({ service }: { service: ServiceSummary }) {
  const { namespace, name } = service;
  const spec = useSpec(service);
  const canMeasure = useCan("get", "metrics", namespace);
  const canWatch = useCan("watch", "events", namespace);
  const request = { namespace, service: name, window: DECISIONS };
  const events = useStream(Summaries.method.watchEventSummaries, canWatch ? request : null);
  const decisions = (events.data?.events ?? []).flatMap(({ event }) =>
    event && KINDS.includes(event.kind) ? [event] : [],
  );
  const empty = <Empty icon={Scaling} title="No decisions among the cluster's last 10,000 events" />;
  return (
    <>
      {spec.error ? <ErrorNotice error={spec.error} /> : spec.data && <Rules spec={spec.data} />}
      {canMeasure && <DemandCard service={service} spec={spec.data} decisions={decisions} />}
      {canWatch && (
        <Card flush title="Decisions">
          <Loaded query={events}>
            {() => (
              <Table
                label="Decisions"
                columns={COLUMNS}
                rows={decisions}
                rowKey={({ sequence }) => `${sequence}`}
                empty={empty}
              />
            )}
          </Loaded>
        </Card>
      )}
    </>
  );
}

/** Reads the spec, and again after each change. */
function useSpec({ id, namespace, name, updatedAtMs }: ServiceSummary) {
  const key = useCan("get", "services", namespace, name) ? `${id} ${updatedAtMs}` : null;
  return useSource<ServiceSpec | undefined>(key, { keepPrevious: true }, async ({ signal, emit }) => {
    const { spec } = await call(Resources.method.get, { kind: Kind.SERVICE, namespace, name }, { signal });
    emit(spec.case === "service" ? spec.value.spec : undefined);
  });
}

function Rules({ spec: { autoscale, demand } }: { spec: ServiceSpec }) {
  if (!autoscale && !demand?.sleepAfterMs) {
    return (
      <Notice tone="neutral" title="This service has a fixed number of replicas">
        With <code>x-gantry.autoscale</code> it follows its load, and with <code>sleep_after</code> it sleeps when idle.
      </Notice>
    );
  }
  const { requestsPerSecond, concurrency, cpu, memory, schedule = [], scaleDownAfterMs } = autoscale ?? {};
  const targets = [
    requestsPerSecond && `${formatCount(requestsPerSecond)} requests/s`,
    concurrency && `${formatCount(concurrency)} in progress`,
    cpu && formatTarget(cpu, "CPU", formatCpu),
    memory && formatTarget(memory, "memory", formatBytes),
  ];
  const facts = {
    Replicas: autoscale && `${formatCount(autoscale.min)} to ${formatCount(autoscale.max)}`,
    Schedule: schedule.map(({ from, min, max }) => `${min} to ${max} from “${from}”`).join("; "),
    "Target per replica": targets.filter(Boolean).join(", "),
    "Limit per replica": demand?.maxConcurrency && `${formatCount(demand.maxConcurrency)} in progress`,
    "Scales in after": scaleDownAfterMs !== undefined && formatPeriod(scaleDownAfterMs),
    "Sleeps after": demand?.sleepAfterMs !== undefined && formatPeriod(demand.sleepAfterMs),
  };
  return (
    <Card title="Rules">
      <Facts facts={facts} />
    </Card>
  );
}

function formatTarget({ kind }: ScaleTarget, resource: string, format: (amount: bigint) => string): string {
  return kind.case === "each" ? format(kind.value) : `${kind.value}% of the reserved ${resource}`;
}

/** Returns a target in the unit of the reservation. */
function amountOf({ kind }: ScaleTarget, reserved: bigint | undefined): number {
  return kind.case === "percent" ? (Number(reserved ?? 0) * kind.value) / 100 : Number(kind.value);
}

interface DemandProps {
  service: ServiceSummary;
  spec: ServiceSpec | undefined;
  /** Newest first. */
  decisions: Event[];
}

function DemandCard(props: DemandProps) {
  const { windowSeconds, selector } = usePeriod("10m", 3600);
  const request = { namespace: props.service.namespace, service: props.service.name, windowSeconds };
  const resources = useQuery(Usage.method.getResourceHistory, request, POLLING);
  const traffic = useQuery(Usage.method.getTrafficHistory, request, POLLING);
  return (
    <Card title="Demand and replicas" actions={selector}>
      <div className="stack">
        <Loaded query={resources} rows={5} background>
          {(history) => (
            <Charts {...props} history={history} traffic={traffic.data?.isRouted ? traffic.data : undefined} />
          )}
        </Loaded>
        {traffic.error && !resources.error && <ErrorNotice error={traffic.error} />}
      </div>
    </Card>
  );
}

function Charts(props: DemandProps & { history: ResourceHistory; traffic: TrafficHistory | undefined }) {
  const { service, spec, decisions, history, traffic } = props;
  const { axis, replicas, cpuMillis, memoryBytes } = history;
  const { requestsPerSecond, concurrency, cpu, memory } = spec?.autoscale ?? {};
  const toMs = useNow();
  const firstMs = timesOf(axis, replicas)[replicas.findIndex(Number.isFinite)] ?? toMs;
  const span = { fromMs: Math.min(firstMs, toMs - SPAN_MS_MIN), toMs };
  const shared = { span, marks: decisions.map(({ atMs }) => Number(atMs)), heightPx: 130 };
  const cpuSeries = [
    { label: "CPU", values: cpuMillis, color: "--series-1" },
    ...targetLine(replicas, cpu && amountOf(cpu, service.reservation?.cpuMillis)),
  ];
  const memorySeries = [
    { label: "Memory", values: memoryBytes, color: "--series-4" },
    ...targetLine(replicas, memory && amountOf(memory, service.reservation?.memoryBytes)),
  ];
  return (
    <>
      {traffic && (
        <Chart
          title="Requests"
          axis={traffic.axis}
          series={[
            { label: "Requests", values: traffic.requests, color: "--series-2" },
            { label: "5xx", values: traffic.serverErrors, color: "--bad" },
            ...targetLine(replicasAt(timesOf(traffic.axis, traffic.requests), history), requestsPerSecond),
          ]}
          {...RATE}
          {...shared}
        />
      )}
      {(cpu || !traffic) && <Chart title="CPU" axis={axis} series={cpuSeries} {...CORES} {...shared} />}
      {memory && <Chart title="Memory" axis={axis} series={memorySeries} {...BYTES} {...shared} />}
      <Chart
        title="Replicas"
        axis={axis}
        series={[{ label: "Replicas", values: replicas, color: "--series-3", shape: "steps" }]}
        format={formatCount}
        formatTick={formatCount}
        top={4}
        note={(ms) => <LastDecision decision={decisions.find(({ atMs }) => ms === undefined || atMs <= ms)} />}
        {...shared}
      />
      <p className="caption">
        Vertical lines are decisions. Replicas are counted every 10 seconds, so their line follows with that delay.
        {Boolean(concurrency) && " The concurrency has no history; each decision states it."}
      </p>
      <Coverage of={[history.coverage, traffic?.coverage]} />
    </>
  );
}

/** Returns the line of the load that `replicas` should handle, if the service has that target. */
function targetLine(replicas: number[], each: number | undefined): Series[] {
  if (!each) return [];
  return [{ label: "Target", values: replicas.map((count) => count * each), color: "--neutral", shape: "limit" }];
}

/** Returns the latest count at each of the times. */
function replicasAt(times: number[], { axis, replicas }: ResourceHistory): number[] {
  const indexOf = (ms: number) => Math.floor((ms - Number(axis?.firstMs)) / (axis?.stepMs ?? 1));
  // The two histories are polled separately, so the requests can be one count ahead.
  return times.map(indexOf).map((index) => replicas[index === replicas.length ? index - 1 : index] ?? NaN);
}

function LastDecision({ decision }: { decision: Event | undefined }) {
  return (
    <p className="last-decision">
      {decision && (
        <>
          <span className="muted">{formatClock(decision.atMs)}</span> {describe(decision)}
        </>
      )}
    </p>
  );
}
