// One application: what needs attention, the graph and the table of its services, and its usage.

import { Cluster } from "@proto/cluster_pb";
import { Summaries, type ServiceSummaries, type ServiceSummary } from "@proto/summaries_pb";
import { Activity, Boxes, Rocket } from "lucide-react";
import { useMemo } from "react";
import { Link, useParams } from "wouter";
import { useCan } from "@/api/access";
import { useQuery, useStream } from "@/api/query";
import { LinkButton } from "@/components/Button";
import { Pager, ProblemsFilter, SearchInput, useWindow } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { UsageCharts } from "@/components/UsageCharts";
import { capitalize, formatCount, plural } from "@/format";
import { paths } from "@/paths";
import { WakeButton } from "./actions";
import { ApplicationActions } from "./ApplicationActions";
import { crumbsOf, formatImage, isAsleep, NoMatches, Readiness, StatusCell } from "./cells";
import { ExplainButton, ExplanationNotice, isProblem } from "./Explanation";
import { Releases } from "./Releases";
import { ServiceGraph } from "./ServiceGraph";

/** The services of one page, which also bounds the graph. */
const SERVICES_PER_PAGE = 30;

/** The number of problems that are explained without a click. */
const EXPLANATIONS_MAX = 3;

/** Releases have no stream. */
const RELEASES_REFRESH_MS = 3_000;

const subjectOf = ({ namespace, name, status }: ServiceSummary) => ({ namespace, object: name, name, status });
const linkTo = ({ namespace, name }: ServiceSummary) => <Link href={paths.service(namespace, name)}>{name}</Link>;

const COLUMNS: Column<ServiceSummary>[] = [
  { header: "Name", cell: linkTo },
  {
    header: "Status",
    width: "var(--status-width)",
    cell: (service) => (
      <StatusCell status={service.status}>
        <ExplainButton {...subjectOf(service)} />
      </StatusCell>
    ),
  },
  { header: "Ready", width: "var(--readiness-width)", cell: ({ replicas }) => <Readiness counts={replicas} /> },
  {
    header: "Image",
    optional: true,
    cell: ({ images }) => <span className="mono">{images.map(formatImage).join(", ")}</span>,
  },
  { header: "Kind", width: "100px", optional: true, cell: kindOf },
  { header: "Revision", width: "72px", optional: true, end: true, cell: ({ revision }) => revision },
  { header: "Updated", width: "92px", optional: true, end: true, cell: (row) => <Time ms={row.updatedAtMs} /> },
];

const KINDS: Record<string, string> = {
  cronjob: "CronJob",
  daemonset: "DaemonSet",
  replicaset: "ReplicaSet",
  statefulset: "StatefulSet",
};

function kindOf({ kubernetesObject, mode }: ServiceSummary): string {
  const kind = kubernetesObject.split("/")[0] || mode;
  return KINDS[kind] ?? capitalize(kind);
}

export default function ApplicationPage() {
  const { namespace = "" } = useParams();
  return <Application key={namespace} namespace={namespace} />;
}

function Application({ namespace }: { namespace: string }) {
  const window = useWindow(SERVICES_PER_PAGE);
  const query = useStream(Summaries.method.watchServices, { namespace, window }, { keepPrevious: true });
  const { services = [], counts } = query.data ?? {};
  const canMeasure = useCan("get", "metrics", namespace);
  const canList = useCan("list", "services", namespace);
  const history = useQuery(Cluster.method.listReleases, canList ? { namespace } : null, {
    refreshMs: RELEASES_REFRESH_MS,
  });
  const asleep = services.filter(isAsleep).map(({ name }) => name);
  const actions = (
    <>
      <Links namespace={namespace} />
      {asleep.length > 0 && <WakeButton namespace={namespace} services={asleep} />}
      {counts && counts.total > 0 && (
        <ApplicationActions {...{ namespace, counts }} canRollBack={Boolean(history.data?.previous)} />
      )}
    </>
  );
  const empty = (
    <NoMatches window={window} noun="services">
      <Empty icon={Boxes} title="This namespace has no services" />
    </NoMatches>
  );
  const filters = (
    <>
      <SearchInput label="Search services" />
      <ProblemsFilter />
    </>
  );
  return (
    <Page title={namespace} crumbs={crumbsOf()} description={describe(query.data)} actions={actions}>
      {services
        .filter(({ status }) => isProblem(status))
        .slice(0, EXPLANATIONS_MAX)
        .map((service) => (
          <ExplanationNotice key={service.id} title={linkTo(service)} {...subjectOf(service)} />
        ))}
      {services.length > 0 && <GraphCard services={services} total={counts?.total ?? 0} />}
      <Card flush title="Services" actions={filters}>
        <Loaded query={query}>
          {({ total }) => (
            <>
              <Table label="Services" columns={COLUMNS} rows={services} rowKey={({ id }) => id} empty={empty} />
              <Pager window={window} total={total} />
            </>
          )}
        </Loaded>
      </Card>
      <Releases namespace={namespace} history={history.data} />
      {canMeasure && Boolean(counts?.total) && <UsageCharts scope={{ namespace }} />}
    </Page>
  );
}

function describe(summaries: ServiceSummaries | undefined): string | undefined {
  if (!summaries?.counts?.total) return undefined;
  const { total, healthy, progressing, degraded, failed, inactive } = summaries.counts;
  const parts = Object.entries({ failed, degraded, progressing, healthy, inactive }).filter(([, count]) => count > 0);
  return `${plural(total, "service")}: ${parts.map(([name, count]) => `${formatCount(count)} ${name}`).join(", ")}`;
}

function Links({ namespace }: { namespace: string }) {
  const [canList, canDeploy] = [useCan("list", "events", namespace), useCan("create", "services", namespace)];
  return (
    <>
      {canList && (
        <LinkButton href={paths.events(namespace)} icon={Activity}>
          Events
        </LinkButton>
      )}
      {canDeploy && (
        <LinkButton href={paths.deploy(namespace)} icon={Rocket}>
          Deploy
        </LinkButton>
      )}
    </>
  );
}

function GraphCard({ services, total }: { services: ServiceSummary[]; total: number }) {
  // The server lists problems first. In order of name, a change of status does not move the boxes.
  const sorted = useMemo(() => [...services].sort((a, b) => a.name.localeCompare(b.name)), [services]);
  const part = `${formatCount(services.length)} of ${plural(total, "service")}, as in the table`;
  return (
    <Card flush title="Dependencies" description={services.length < total && part}>
      <ServiceGraph services={sorted} />
    </Card>
  );
}
