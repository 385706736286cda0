// The key figures of the cluster.

import type { ConditionCounts, Overview } from "@proto/summaries_pb";
import { Usage } from "@proto/usage_pb";
import { useScopes } from "@/api/access";
import { call } from "@/api/client";
import { sleep } from "@/api/connection";
import { useSource } from "@/api/query";
import { Meter } from "@/components/Meter";
import { Stat } from "@/components/Page";
import { formatCount, formatPercent } from "@/format";
import { DIMENSIONS, type Amount, type Dimension } from "../nodes/dimensions";

const CONDITIONS = [
  { key: "healthy", color: "var(--ok)" },
  { key: "progressing", color: "var(--info)" },
  { key: "degraded", color: "var(--warn)" },
  { key: "failed", color: "var(--bad)" },
  { key: "inactive", color: "var(--neutral)" },
] as const;

const USAGE_REFRESH_MS = 10_000;

/** Returns what the replicas that the user may measure use now; undefined until that is known. */
function useUsed(): Amount | undefined {
  const [scope] = useScopes([{ verb: "get", resource: "metrics" }]) ?? [];
  const namespaces = scope?.everywhere ? [""] : (scope?.namespaces ?? []);
  const key = namespaces.length > 0 ? JSON.stringify(namespaces) : null;
  return useSource<Amount>(key, {}, async ({ signal, emit }) => {
    while (!signal.aborted) {
      const read = (namespace: string) =>
        call(Usage.method.getResourceHistory, { namespace, windowSeconds: 60 }, { signal });
      const histories = await Promise.all(namespaces.map(read));
      const total = (columns: number[][]) =>
        BigInt(Math.round(columns.reduce((sum, values) => sum + (values.findLast(Number.isFinite) ?? 0), 0)));
      if (histories.some(({ cpuMillis }) => cpuMillis.some(Number.isFinite))) {
        const cpuMillis = total(histories.map((history) => history.cpuMillis));
        emit({ cpuMillis, memoryBytes: total(histories.map((history) => history.memoryBytes)) });
      }
      await sleep(USAGE_REFRESH_MS, signal);
    }
  }).data;
}

/** Usage and reservations, nodes, services and replicas. */
export function Figures({ overview }: { overview: Overview }) {
  const used = useUsed();
  const { ready = 0, desired = 0, completed = 0 } = overview.replicas ?? {};
  const replicas = [
    { key: "ready", value: ready, color: "var(--ok)" },
    { key: "completed", value: completed, color: "var(--neutral)" },
  ];
  const caption = `${formatCount(desired)} desired${completed > 0 ? `, ${formatCount(completed)} completed` : ""}`;
  return (
    <div className="stats">
      {DIMENSIONS.map((dimension) => (
        <Resource key={dimension.name} {...{ dimension, overview, used }} />
      ))}
      {overview.nodes && <Conditions label="Nodes" counts={overview.nodes} countsUp />}
      {overview.services && <Conditions label="Services" counts={overview.services} />}
      <Stat label="Replicas" value={formatCount(ready)} unit="ready">
        <Meter label={`${ready} ready, ${caption}`} total={desired} segments={replicas} />
        <span className="caption">{caption}</span>
      </Stat>
    </div>
  );
}

/** Shows the usage, or the reservations while that is unknown. A user who may not read the nodes gets no share. */
function Resource({ dimension, overview, used }: { dimension: Dimension; overview: Overview; used?: Amount }) {
  const { name, of, format, formatShare } = dimension;
  const [reserved, capacity] = [of(overview.reserved), of(overview.capacity)];
  const amount = used ? of(used) : reserved;
  const share = capacity > 0 ? formatShare(amount, capacity) : format(amount);
  // The reservations include replicas that wait for a node.
  const color = Math.max(amount, reserved) > capacity ? "var(--warn)" : "var(--series-1)";
  const value = capacity > 0 ? formatPercent(amount / capacity) : format(amount);
  return (
    <Stat label={name} value={value} unit={used ? "used" : "requested"}>
      <Meter label={share} total={capacity} segments={[{ key: name, value: amount, color }]} />
      <span className="caption">{used ? `${share}, ${format(reserved)} requested` : share}</span>
    </Stat>
  );
}

/** With `countsUp`, the figure includes all that have not failed: a node with a port conflict still runs replicas. */
function Conditions({ label, counts, countsUp }: { label: string; counts: ConditionCounts; countsUp?: boolean }) {
  const segments = CONDITIONS.map(({ key, color }) => ({
    key,
    color,
    value: counts[key],
    title: `${formatCount(counts[key])} ${key}`,
  }));
  const others = segments.filter(({ key, value }) => key !== "healthy" && value > 0).map(({ title }) => title);
  const caption = others.join(", ") || (counts.total > 0 ? "All healthy" : "None yet");
  const [count, state] = countsUp ? [counts.total - counts.failed, "up"] : [counts.healthy, "healthy"];
  // A finished migration or a stopped service is not expected to be healthy.
  const expected = countsUp ? counts.total : counts.total - counts.inactive;
  return (
    <Stat label={label} value={formatCount(count)} unit={`of ${formatCount(expected)} ${state}`}>
      <Meter label={caption} total={counts.total} segments={segments} />
      <span className="caption">{caption}</span>
    </Stat>
  );
}
