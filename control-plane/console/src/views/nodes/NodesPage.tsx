// All nodes, and how services are packed onto them.

import { Summaries, type NodeSummaries } from "@proto/summaries_pb";
import { Server } from "lucide-react";
import { useState } from "react";
import { Link } from "wouter";
import { useCan } from "@/api/access";
import { useStream } from "@/api/query";
import { StatusBadge, toneOf } from "@/components/Badge";
import { Pager, ProblemsFilter, SearchInput, useWindow, type RowWindow } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { formatCount, plural } from "@/format";
import { paths } from "@/paths";
import { DIMENSIONS } from "./dimensions";
import { NodeActions } from "./NodeActions";
import { usePacking, type PackedNode, type Packing } from "./packing";
import { Legend, PackingBars } from "./PackingBars";

/** The server queries each node of a page for its usage. */
const NODES_PER_PAGE = 12;

export default function NodesPage() {
  const window = useWindow(NODES_PER_PAGE);
  const query = useStream(Summaries.method.watchNodes, { window }, { keepPrevious: true });
  const counts = query.data?.counts;
  return (
    <Page title="Nodes">
      <div className="toolbar">
        <SearchInput label="Search nodes" />
        <ProblemsFilter />
        {counts && (
          <span className="muted push">
            {formatCount(counts.healthy)} of {plural(counts.total, "node")} healthy
          </span>
        )}
      </div>
      <Card flush>
        <Loaded query={query} rows={6}>
          {(summaries) => <NodeList summaries={summaries} window={window} />}
        </Loaded>
      </Card>
      {query.data?.isPartial && (
        <p className="muted">Replicas and reservations cover only the namespaces that you may read.</p>
      )}
    </Page>
  );
}

function NodeList({ summaries, window }: { summaries: NodeSummaries; window: RowWindow }) {
  const { nodes, colors } = usePacking(summaries.nodes);
  const [highlight, setHighlight] = useState<string>();
  if (summaries.counts?.total === 0) {
    return (
      <Empty icon={Server} title="No nodes yet">
        Start <code>gantry agent</code> on a machine to add one.
      </Empty>
    );
  }
  return (
    <>
      <Legend colors={colors} onHighlight={setHighlight} />
      {nodes.length === 0 && <Empty icon={Server} title="No nodes match" />}
      <ul className="list node-list" aria-label="Nodes">
        {nodes.map((packed) => (
          <NodeRow key={packed.node.id} packed={packed} colors={colors} highlight={highlight} />
        ))}
      </ul>
      <Pager window={window} total={summaries.total} />
    </>
  );
}

function NodeRow(props: { packed: PackedNode; colors: Packing["colors"]; highlight?: string }) {
  const { node } = props.packed;
  const canUpdate = useCan("update", "nodes");
  return (
    <li aria-label={node.name}>
      <div className="node-heading">
        <Link href={paths.node(node.name)}>
          <strong>{node.name}</strong>
        </Link>
        <StatusBadge status={node.status} />
        <span className="muted">
          {node.address} · {plural(node.replicas, "replica")}
          {node.runsServer && " · server"}
        </span>
        {node.status?.reason && <span className={`toned tone-${toneOf(node.status)}`}>{node.status.reason}</span>}
        {canUpdate && (
          <div className="row push">
            <NodeActions node={node} small />
          </div>
        )}
      </div>
      {DIMENSIONS.map((dimension) => (
        <div key={dimension.name} className="node-dimension">
          <span>{dimension.name}</span>
          <PackingBars {...props} dimension={dimension} />
        </div>
      ))}
    </li>
  );
}
