// The list of applications. An application is a namespace, whether it comes from Compose or from Kubernetes.

import { Summaries, type ApplicationSummary } from "@proto/summaries_pb";
import { Boxes, Rocket } from "lucide-react";
import { Link } from "wouter";
import { useScopes } from "@/api/access";
import { useStream } from "@/api/query";
import { LinkButton } from "@/components/Button";
import { Pager, ProblemsFilter, SearchInput, useWindow } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { formatCount } from "@/format";
import { paths } from "@/paths";
import { formatAmount, NoMatches, Readiness, StatusCell } from "./cells";

function formatOf({ services, kubernetesServices }: ApplicationSummary): string {
  if (!services?.total) return "";
  if (kubernetesServices === 0) return "Compose";
  return kubernetesServices === services.total ? "Kubernetes" : "Mixed";
}

const COLUMNS: Column<ApplicationSummary>[] = [
  { header: "Name", cell: ({ namespace }) => <Link href={paths.application(namespace)}>{namespace}</Link> },
  { header: "Status", width: "var(--status-width)", cell: ({ status }) => <StatusCell status={status} /> },
  { header: "Ready", width: "var(--readiness-width)", cell: ({ replicas }) => <Readiness counts={replicas} /> },
  { header: "Services", width: "76px", optional: true, cell: ({ services }) => formatCount(services?.total ?? 0) },
  { header: "Format", width: "96px", optional: true, cell: formatOf },
  { header: "Reserved", width: "150px", optional: true, cell: ({ reserved }) => formatAmount(reserved) || "–" },
  { header: "Updated", width: "92px", optional: true, end: true, cell: (row) => <Time ms={row.updatedAtMs} /> },
];

export default function ApplicationsPage() {
  const window = useWindow();
  const query = useStream(Summaries.method.watchApplications, { window }, { keepPrevious: true });
  const [scope] = useScopes([{ verb: "create", resource: "services" }]) ?? [];
  const deploy = (scope?.everywhere || Boolean(scope?.namespaces.length)) && (
    <LinkButton href={paths.deploy()} icon={Rocket} variant="primary">
      Deploy
    </LinkButton>
  );
  const empty = (
    <NoMatches window={window} noun="applications">
      <Empty icon={Boxes} title="No applications yet" action={deploy}>
        An application appears here when a Compose file or Kubernetes manifests are applied.
      </Empty>
    </NoMatches>
  );
  return (
    <Page title="Applications" actions={query.data?.total !== 0 && deploy}>
      <div className="toolbar">
        <SearchInput label="Search applications" />
        <ProblemsFilter />
      </div>
      <Card flush>
        <Loaded query={query}>
          {({ applications: rows, total }) => (
            <>
              <Table label="Applications" columns={COLUMNS} rows={rows} rowKey={(row) => row.namespace} empty={empty} />
              <Pager window={window} total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
