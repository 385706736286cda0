// Joins the reservations of nodes with their measured usage, and gives the largest services a colour.

import type { NodeSummary } from "@proto/summaries_pb";
import { Usage, type MeasuredNode } from "@proto/usage_pb";
import { useCan } from "@/api/access";
import { useQuery } from "@/api/query";
import { CPU, MEMORY, type Amount } from "./dimensions";

/** What one service has on one node. An amount is absent if the server did not list it. */
export interface Share {
  /** `NAMESPACE/SERVICE`. */
  key: string;
  namespace: string;
  service: string;
  replicas: number;
  reserved?: Amount;
  used?: Amount;
}

/** A node with its services. */
export interface PackedNode {
  node: NodeSummary;
  shares: Share[];
  /** Absent without a measurement. */
  used?: Amount;
  /** Why there is no measurement; empty while it is being read. */
  gap: string;
}

/** The nodes of one view. */
export interface Packing {
  nodes: PackedNode[];
  /** The CSS colours of the largest services by key, in the order of their segments. */
  colors: Map<string, string>;
}

/** The colour of all other services. */
export const OTHER_COLOR = "var(--border-strong)";

const DENIED = "it needs the permission to get metrics in the whole cluster";

const COLORS = [1, 2, 3, 4, 5, 6, 7, 8].map((number) => `var(--series-${number})`);

/** Returns the packing of at most 64 nodes, and keeps the usage current. */
export function usePacking(summaries: NodeSummary[]): Packing {
  const canMeasure = useCan("get", "metrics");
  const ids = summaries.map(({ id }) => id).sort();
  const usage = useQuery(Usage.method.listNodeUsage, canMeasure && ids.length > 0 ? { nodes: ids } : null, {
    keepPrevious: true,
    refreshMs: (reply) => reply.refreshAfterMs,
  });
  const nodes = summaries.map((node) => {
    const measured = usage.data?.nodes.find((other) => other.node === node.id);
    const gap = canMeasure === false ? DENIED : (usage.error?.message ?? measured?.gap ?? "");
    return { node, gap, shares: sharesOf(node, measured), used: gap ? undefined : measured };
  });
  return { nodes, colors: colorsOf(nodes) };
}

function sharesOf(node: NodeSummary, measured: MeasuredNode | undefined): Share[] {
  const shares = new Map<string, Share>();
  for (const { namespace, service, replicas, reserved } of node.services) {
    const key = `${namespace}/${service}`;
    shares.set(key, { key, namespace, service, replicas, reserved });
  }
  for (const used of measured?.services ?? []) {
    const { namespace, service, replicas } = used;
    const key = `${namespace}/${service}`;
    shares.set(key, { key, namespace, service, replicas, ...shares.get(key), used });
  }
  return [...shares.values()];
}

/** Ranks by reservations, and by usage only among equals, so that colours do not change with every measurement. */
function colorsOf(nodes: PackedNode[]): Map<string, string> {
  const sizes = new Map<string, { reserved: number; used: number }>();
  for (const { node, shares } of nodes) {
    for (const { key, reserved, used } of shares) {
      const size = sizes.get(key) ?? { reserved: 0, used: 0 };
      for (const { of } of [CPU, MEMORY]) size.reserved += of(reserved) / (of(node.capacity) || 1);
      size.used += MEMORY.of(used);
      sizes.set(key, size);
    }
  }
  const ranked = [...sizes].sort(([, a], [, b]) => b.reserved - a.reserved || b.used - a.used);
  return assignColors(ranked.slice(0, COLORS.length).map(([key]) => key));
}

/** The service that last had each colour, which keeps it from one view to the next. */
const owners: (string | undefined)[] = COLORS.map(() => undefined);

function assignColors(keys: string[]): Map<string, string> {
  for (const key of keys.filter((key) => !owners.includes(key))) {
    owners[owners.findIndex((owner) => owner === undefined || !keys.includes(owner))] = key;
  }
  const entries = COLORS.map((color, index) => [owners[index] ?? "", color] as const);
  return new Map(entries.filter(([key]) => keys.includes(key)));
}
