// One node: its conditions, packing, usage, replicas and volumes.

import { Cluster } from "@proto/cluster_pb";
import { Availability, NodeStatus, type Node } from "@proto/node_pb";
import { Summaries, type NodeDetail, type NodeSummary } from "@proto/summaries_pb";
import { useParams } from "wouter";
import { useCan } from "@/api/access";
import { useQuery, useStream } from "@/api/query";
import { Badge, StatusBadge, toneOf } from "@/components/Badge";
import { Card, Facts, Page, Tabs } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { ErrorNotice, Loaded, Notice } from "@/components/States";
import { Time } from "@/components/Time";
import { UsageCharts } from "@/components/UsageCharts";
import { formatCount } from "@/format";
import { paths } from "@/paths";
import { NextSteps } from "../actions/NextSteps";
import { NodeActions } from "./NodeActions";
import { NodeReplicas, NodeServices, NodeVolumes } from "./NodeTables";

const DRAIN_REFRESH_MS = 3_000;

export default function NodePage() {
  const { node = "", tab } = useParams<{ node: string; tab?: string }>();
  const query = useStream(Summaries.method.watchNode, { node });
  const canUpdate = useCan("update", "nodes");
  const summary = query.data?.summary;
  return (
    <Page
      title={summary?.name ?? node}
      crumbs={[{ label: "Nodes", href: "/nodes" }]}
      badge={summary && <StatusBadge status={summary.status} />}
      actions={summary && canUpdate && <NodeActions node={summary} />}
    >
      <Loaded query={query} rows={8}>
        {(detail) => summary && <Sections detail={detail} summary={summary} href={paths.node(node)} tab={tab} />}
      </Loaded>
    </Page>
  );
}

function Sections({
  detail,
  summary,
  href,
  tab,
}: {
  detail: NodeDetail;
  summary: NodeSummary;
  href: string;
  tab?: string;
}) {
  const tabs = [
    { href, label: "Overview" },
    {
      href: `${href}/replicas`,
      label: (
        <>
          Replicas <Badge>{formatCount(summary.replicas)}</Badge>
        </>
      ),
    },
    {
      href: `${href}/volumes`,
      label: (
        <>
          Volumes <Badge>{formatCount(detail.volumesTotal)}</Badge>
        </>
      ),
    },
  ];
  return (
    <>
      <Conditions summary={summary} />
      <Tabs label="Node" tabs={tabs} />
      {tab === "replicas" && <NodeReplicas node={summary.id} />}
      {tab === "volumes" && <NodeVolumes detail={detail} />}
      {tab !== "replicas" && tab !== "volumes" && (
        <>
          <NodeServices summary={summary} />
          <NodeUsage node={summary.id} />
          {detail.node && <Machine node={detail.node} summary={summary} />}
        </>
      )}
    </>
  );
}

function NodeUsage({ node }: { node: string }) {
  return useCan("get", "metrics") && <UsageCharts scope={{ node }} />;
}

function Conditions({ summary: { id, status, conditions, availability } }: { summary: NodeSummary }) {
  const reason = status?.reason ?? "";
  const isDraining = availability === Availability.DRAIN;
  return (
    <>
      {reason && !conditions.some((condition) => reason.includes(condition)) && (
        <Notice tone={toneOf(status)} title={<Prose text={reason} />} />
      )}
      {conditions.map((condition) => (
        <Notice key={condition} tone="warn" title={<Prose text={condition} />} />
      ))}
      {isDraining && <Remaining node={id} />}
    </>
  );
}

/** Why each replica is still on a draining node. */
function Remaining({ node }: { node: string }) {
  const canExplain = useCan("list", "replicas");
  const { data, error } = useQuery(Cluster.method.explain, canExplain ? { node } : null, {
    refreshMs: DRAIN_REFRESH_MS,
  });
  if (error) return <ErrorNotice error={error} />;
  if (!data?.reasons.length) return null;
  return (
    <Notice
      tone={data.failure ? "bad" : "info"}
      title={data.failure ? <Prose text={data.failure} /> : "Still on this node"}
    >
      <ul className="drain-remaining" tabIndex={0} aria-label="Remaining replicas">
        {data.reasons.map((reason) => (
          <li key={reason}>{reason}</li>
        ))}
      </ul>
      {data.hint && (
        <p className="muted">
          <Prose text={data.hint} />
        </p>
      )}
      <NextSteps remedies={data.remedies} />
    </Notice>
  );
}

function Machine({ node, summary }: { node: Node; summary: NodeSummary }) {
  const { facts } = node;
  const labels = Object.entries({ ...facts?.labels, ...node.labels }).map(([key, value]) => `${key}=${value}`);
  return (
    <Card title="Machine">
      <Facts
        facts={{
          Address: node.address,
          "Replica subnet": node.subnet,
          Platform: facts && `${facts.os}/${facts.arch}`,
          Kernel: facts?.kernel,
          Agent: summary.version,
          Joined: <Time ms={node.joinedAtMs} />,
          "Ingress ports": facts?.ingress.join(", "),
          Conditions: node.status === NodeStatus.DOWN ? "Unknown" : summary.conditions.length || "None",
          ID: <span className="mono">{node.id}</span>,
          Labels: labels.length > 0 && (
            <div className="row wrap">
              {labels.map((label) => (
                <Badge key={label} title={label}>
                  {label}
                </Badge>
              ))}
            </div>
          ),
        }}
      />
    </Card>
  );
}
