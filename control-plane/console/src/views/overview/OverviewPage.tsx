// The state of the whole cluster, starting with what is unhealthy and why.

import { Summaries, type Overview, type Problem } from "@proto/summaries_pb";
import { Usage } from "@proto/usage_pb";
import { Rocket } from "lucide-react";
import { useCan, useScopes } from "@/api/access";
import { useQuery, useStream } from "@/api/query";
import { LinkButton } from "@/components/Button";
import { Card, Page } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { Loaded, Notice } from "@/components/States";
import { paths } from "@/paths";
import { EventList } from "../events/EventList";
import { Figures } from "./Figures";
import { Findings } from "./Findings";
import { Problems } from "./Problems";
import { Servers } from "./Servers";
import "./overview.css";

const EVENTS_SHOWN = 10;

export default function OverviewPage() {
  const query = useStream(Summaries.method.watchOverview, {});
  const [deploying] = useScopes([{ verb: "create", resource: "services" }]) ?? [];
  const canDeploy = deploying?.everywhere || Boolean(deploying?.namespaces.length);
  const deploy = canDeploy && (
    <LinkButton variant="primary" icon={Rocket} href={paths.deploy()}>
      Deploy
    </LinkButton>
  );
  return (
    <Page title="Overview" actions={deploy}>
      <Loaded query={query} rows={8}>
        {(overview) => <Sections overview={overview} />}
      </Loaded>
    </Page>
  );
}

/** Adds the problems that clients notice. The overview knows sooner whether a service is unavailable, and only gets the details of that. */
function withProblems(overview: Overview, found: Problem[]): Overview {
  const added = found.filter(({ status }) => status?.label !== "unavailable");
  const dated = overview.problems.map((problem) => {
    const isOwn = ({ kind, namespace, name, status }: Problem) =>
      status?.label === "unavailable" &&
      kind === problem.kind &&
      namespace === problem.namespace &&
      name === problem.name;
    const outage = found.find(isOwn);
    return outage && problem.status
      ? { ...outage, status: { ...problem.status, reason: outage.status?.reason ?? "" } }
      : problem;
  });
  const isFailure = ({ status }: Problem) => status?.label === "requests failing";
  const problems = [...added.filter(isFailure), ...dated, ...added.filter((problem) => !isFailure(problem))];
  // Such a service is healthy by its replicas.
  const failing = added.filter(
    (problem) =>
      isFailure(problem) && !dated.some((own) => own.namespace === problem.namespace && own.name === problem.name),
  ).length;
  const services = overview.services && {
    ...overview.services,
    healthy: Math.max(overview.services.healthy - failing, 0),
    failed: overview.services.failed + failing,
  };
  return { ...overview, services, problems, problemsTotal: overview.problemsTotal + added.length };
}

function Sections(props: { overview: Overview }) {
  const found = useQuery(Usage.method.listProblems, {}, { refreshMs: (reply) => reply.refreshAfterMs });
  const overview = withProblems(props.overview, found.data?.problems ?? []);
  const canDiagnose = useCan("get", "servers");
  const { cluster } = overview;
  return (
    <>
      {cluster?.recoveryHold && (
        <Notice tone="warn" title="Scheduling is on hold">
          <Prose text={cluster.recoveryHold} />
        </Notice>
      )}
      <Problems overview={overview} />
      <Figures overview={overview} />
      {overview.isPartial && (
        <p className="muted">Services, replicas and reservations cover only the namespaces that you may read.</p>
      )}
      <div className="columns overview-columns">
        <div className="stack">
          {cluster && <Servers cluster={cluster} hasQuorum={overview.freshness?.hasQuorum ?? false} />}
          {canDiagnose && <Findings problems={overview.problems} />}
        </div>
        <Card
          title="Recent events"
          flush
          actions={
            <LinkButton small variant="ghost" href={paths.events()}>
              All events
            </LinkButton>
          }
        >
          <EventList events={overview.events.slice(0, EVENTS_SHOWN)} />
        </Card>
      </div>
    </>
  );
}
