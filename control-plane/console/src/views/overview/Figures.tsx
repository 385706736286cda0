// The key figures of the cluster.

import type { ConditionCounts, Overview } from "@proto/summaries_pb";
import { Meter } from "@/components/Meter";
import { Stat } from "@/components/Page";
import { formatCount, formatPercent } from "@/format";
import { DIMENSIONS } from "../nodes/dimensions";

const CONDITIONS = [
  { key: "healthy", color: "var(--ok)" },
  { key: "progressing", color: "var(--info)" },
  { key: "degraded", color: "var(--warn)" },
  { key: "failed", color: "var(--bad)" },
  { key: "inactive", color: "var(--neutral)" },
] as const;

/** Nodes, services, replicas and reservations. */
export function Figures({ overview }: { overview: Overview }) {
  const { ready = 0, desired = 0, completed = 0 } = overview.replicas ?? {};
  const replicas = [
    { key: "ready", value: ready, color: "var(--ok)" },
    { key: "completed", value: completed, color: "var(--neutral)" },
  ];
  const caption = `${formatCount(desired)} desired${completed > 0 ? `, ${formatCount(completed)} completed` : ""}`;
  return (
    <div className="stats">
      {overview.nodes && <Conditions label="Nodes" counts={overview.nodes} countsUp />}
      {overview.services && <Conditions label="Services" counts={overview.services} />}
      <Stat label="Replicas" value={formatCount(ready)} unit="ready">
        <Meter label={`${ready} ready, ${caption}`} total={desired} segments={replicas} />
        <span className="caption">{caption}</span>
      </Stat>
      {DIMENSIONS.map(({ name, of, formatShare }) => {
        const [reserved, capacity] = [of(overview.reserved), of(overview.capacity)];
        const share = formatShare(reserved, capacity);
        // The sum includes replicas that wait for a node.
        const color = reserved > capacity ? "var(--warn)" : "var(--series-1)";
        return (
          <Stat
            key={name}
            label={name}
            value={capacity > 0 ? formatPercent(reserved / capacity) : "–"}
            unit="requested"
          >
            <Meter label={share} total={capacity} segments={[{ key: name, value: reserved, color }]} />
            <span className="caption">{share}</span>
          </Stat>
        );
      })}
    </div>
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
  return (
    <Stat label={label} value={formatCount(count)} unit={`of ${formatCount(counts.total)} ${state}`}>
      <Meter label={caption} total={counts.total} segments={segments} />
      <span className="caption">{caption}</span>
    </Stat>
  );
}
