// The reservations of services beside their usage, and the number of nodes that they need.

import { Capacity, type Advice, type NodeAdvice, type ReplicaSize, type ServiceAdvice } from "@proto/capacity_pb";
import { Copy } from "lucide-react";
import { Link } from "wouter";
import { useQuery } from "@/api/query";
import { ActionButton } from "@/components/ActionButton";
import { Button } from "@/components/Button";
import { NamespaceSelect, useNamespace } from "@/components/Filters";
import { Card, Page, Stat } from "@/components/Page";
import { Empty, Loaded, Notice } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { capitalize, formatBytes, formatCount, formatCpu, formatDuration } from "@/format";
import { paths } from "@/paths";
import "./advice.css";

const PERMISSION = { verb: "get", resource: "metrics" };

const nameOf = ({ namespace, service }: ServiceAdvice) => `${namespace}/${service}`;

const COLUMNS: Column<ServiceAdvice>[] = [
  { header: "Service", wrap: true, cell: (row) => <Subject advice={row} /> },
  { header: "Reserved", width: "max(88px, 13vw)", wrap: true, cell: ({ reserved }) => <Size size={reserved} /> },
  { header: "Used", width: "13vw", wrap: true, optional: true, cell: ({ used }) => <Size size={used} /> },
  { header: "Recommended", width: "max(116px, 13vw)", wrap: true, cell: (row) => <Recommendation advice={row} /> },
  {
    header: "History",
    width: "80px",
    optional: true,
    end: true,
    cell: ({ measuredMs }) => (measuredMs ? formatDuration(measuredMs) : "–"),
  },
];

function Subject({ advice }: { advice: ServiceAdvice }) {
  return (
    <>
      <Link href={paths.service(advice.namespace, advice.service)}>{nameOf(advice)}</Link>
      <div className="caption">{capitalize(advice.notes.join("; "))}</div>
    </>
  );
}

function Size({ size }: { size: ReplicaSize | undefined }) {
  if (!size) return "–";
  return (
    <span className="size">
      <span>{formatCpu(size.cpuMillis)},</span> <span>{formatBytes(size.memoryBytes)}</span>
    </span>
  );
}

function Recommendation({ advice: { reserved, recommended } }: { advice: ServiceAdvice }) {
  if (!recommended) return <span className="muted">Not measured</span>;
  const isKept = recommended.cpuMillis === reserved?.cpuMillis && recommended.memoryBytes === reserved.memoryBytes;
  if (isKept) return <span className="muted">No change</span>;
  return (
    <strong>
      <Size size={recommended} />
    </strong>
  );
}

export default function AdvicePage() {
  const namespace = useNamespace(PERMISSION);
  // Each request runs the scheduler, so the view does not poll.
  const query = useQuery(Capacity.method.getAdvice, namespace === undefined ? null : { namespace });
  return (
    <Page
      title="Advice"
      description="What one replica of each service reserves, uses and should reserve."
      actions={<Button onClick={query.refresh}>Refresh</Button>}
    >
      <div className="toolbar">
        <NamespaceSelect permission={PERMISSION} />
      </div>
      <Loaded query={query}>{(advice) => <Sections advice={advice} />}</Loaded>
    </Page>
  );
}

function Sections({ advice }: { advice: Advice }) {
  const namespaces = new Set(advice.services.map(({ namespace }) => namespace));
  return (
    <>
      {advice.nodes && <NodeCounts nodes={advice.nodes} />}
      {advice.gaps.length > 0 && (
        <Notice tone="warn" title="Measurements are missing">
          {capitalize(advice.gaps.join("; "))}
        </Notice>
      )}
      <Card flush>
        <Table
          label="Services"
          columns={COLUMNS}
          rows={advice.services}
          rowKey={nameOf}
          empty={<Empty title="No services yet" />}
        />
      </Card>
      {!advice.composeOverride && namespaces.size > 1 && (
        <p className="caption">For a Compose override file, select the namespace of a project.</p>
      )}
      <Snippet title="Compose override file" text={advice.composeOverride} />
      <Snippet title="Commands for Kubernetes workloads" text={advice.kubectlCommands.join("\n")} />
    </>
  );
}

function NodeCounts({ nodes }: { nodes: NodeAdvice }) {
  return (
    <>
      <div className="stats">
        <Stat label="Nodes ready" value={formatCount(nodes.ready)} />
        <Stat label="In use" value={formatCount(nodes.inUse)} />
        <Stat label="Needed" value={formatCount(nodes.needed)} />
        <Stat label="Needed with this advice" value={formatCount(nodes.neededWithAdvice)} />
      </div>
      {nodes.notes.length > 0 && <p className="muted">{capitalize(nodes.notes.join("; "))}.</p>}
    </>
  );
}

function Snippet({ title, text }: { title: string; text: string }) {
  if (!text) return null;
  const copy = (
    <ActionButton small icon={Copy} run={async () => navigator.clipboard.writeText(text)} done="Copied">
      Copy
    </ActionButton>
  );
  return (
    <Card title={title} actions={copy}>
      <pre className="snippet" tabIndex={0}>
        {text}
      </pre>
    </Card>
  );
}
