// How a service is reached: through the ingress, through published ports, and from other services.

import { PortMode, Protocol, type PortMapping, type PortSpec } from "@proto/container_pb";
import type { FrontendSummary, RouteSummary, ServiceDetail } from "@proto/summaries_pb";
import { Unplug } from "lucide-react";
import { StatusBadge } from "@/components/Badge";
import { Card } from "@/components/Page";
import { Empty } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { formatPublished, StatusCell } from "./cells";

const ROUTES: Column<RouteSummary>[] = [
  { header: "Host and path", cell: ({ matches }) => matches },
  { header: "Status", cell: ({ status }) => <StatusCell status={status} /> },
  { header: "Target", optional: true, cell: ({ target }) => target },
  {
    header: "Certificate",
    optional: true,
    cell: ({ certificate }) => (certificate ? <StatusBadge status={certificate.status} /> : "None"),
  },
];

const PORTS: Column<PortSpec>[] = [
  { header: "Port", cell: formatPublished },
  { header: "Open on", cell: ({ mode }) => (mode === PortMode.HOST ? "The nodes of its replicas" : "Every node") },
  { header: "Container port", cell: ({ target }) => target },
  { header: "Name", optional: true, cell: ({ name }) => name ?? "–" },
];

const formatMapping = ({ port, protocol, target, targetName }: PortMapping) =>
  `${port}${protocol === Protocol.UDP ? "/udp" : ""} → ${targetName ?? target}`;

const FRONTENDS: Column<FrontendSummary>[] = [
  { header: "DNS name", cell: ({ name }) => name },
  { header: "Virtual IPs", wrap: true, cell: ({ addresses }) => addresses.join(", ") || "None" },
  { header: "Ports", width: "50%", wrap: true, cell: ({ ports }) => ports.map(formatMapping).join(", ") || "All" },
];

/** A table for each way in that the service has. */
export function NetworkTab({ detail: { routes, frontends } }: { detail: ServiceDetail }) {
  if (routes.length + frontends.length === 0) {
    return (
      <Card>
        <Empty icon={Unplug} title="No name, port or route leads to this service" />
      </Card>
    );
  }
  const ports = frontends.flatMap(({ published }) => published);
  return (
    <>
      <Section title="Routes" description="HTTP requests through the ingress" columns={ROUTES} rows={routes} />
      <Section title="Published ports" description="Connections from outside" columns={PORTS} rows={ports} />
      <Section title="Frontends" description="Connections from other services" columns={FRONTENDS} rows={frontends} />
    </>
  );
}

function Section<Row>(props: { title: string; description: string; columns: Column<Row>[]; rows: Row[] }) {
  const { title, description, columns, rows } = props;
  const none = <p className="card-body muted">None</p>;
  return (
    <Card flush title={title} description={description}>
      <Table label={title} columns={columns} rows={rows} rowKey={(row) => `${rows.indexOf(row)}`} empty={none} />
    </Card>
  );
}
