// One service. A single stream feeds the header and the rollout; every tab has its own address.

import {
  Summaries,
  SummaryCondition,
  type ReplicaSummary,
  type ServiceDetail,
  type ServiceSummary,
} from "@proto/summaries_pb";
import { Usage } from "@proto/usage_pb";
import { lazy } from "react";
import { useParams } from "wouter";
import { useCan } from "@/api/access";
import { useQuery, useStream } from "@/api/query";
import { StatusBadge, toneOf } from "@/components/Badge";
import { LinkButton } from "@/components/Button";
import { useWindow, type RowWindow } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Loaded, Notice } from "@/components/States";
import { UsageCharts } from "@/components/UsageCharts";
import { capitalize } from "@/format";
import { paths } from "@/paths";
import { EventTable } from "../events/EventTable";
import { YamlLink } from "../objects/YamlLink";
import { RolloutTab } from "../rollout/RolloutTab";
import { ServiceActions } from "./actions";
import { crumbsOf, formatAmount, formatImage, isCronJob } from "./cells";
import { ExplainButton, ExplanationNotice, isProblem, isUnsettled } from "./Explanation";
import { NetworkTab } from "./NetworkTab";
import { ReplicasTab } from "./ReplicasTab";
import { RunsTab } from "./RunsTab";
import { ScalingTab } from "./ScalingTab";
import { ServiceTerminal } from "./ServiceTerminal";
import { LogViewer, TabbedContent, type Tab } from "./TabbedContent";

const HistoryTab = lazy(() => import("../rollout/HistoryTab"));

/** The slots of one page of the time line. */
const SLOTS_PER_PAGE = 12;

export default function ServicePage() {
  const { namespace = "", service = "", tab = "" } = useParams();
  return <Service key={`${namespace}/${service}`} namespace={namespace} service={service} tab={tab} />;
}

function Service({ namespace, service, tab }: { namespace: string; service: string; tab: string }) {
  const window = useWindow(SLOTS_PER_PAGE);
  // The filters in the address of another tab are not for slots.
  const slots = tab === "rollout" ? window : { limit: SLOTS_PER_PAGE };
  const query = useStream(Summaries.method.watchService, { namespace, service, slots }, { keepPrevious: true });
  const summary = query.error ? undefined : query.data?.summary;
  return (
    <Page
      title={service}
      crumbs={crumbsOf(namespace)}
      badge={summary && <StatusBadge status={summary.status} />}
      description={summary && describe(summary)}
      actions={
        summary &&
        query.data && (
          <>
            <YamlLink service={summary} />
            <ServiceActions detail={query.data} summary={summary} />
          </>
        )
      }
    >
      {summary && query.data ? (
        <Content detail={query.data} summary={summary} tab={tab} window={window} />
      ) : (
        <Card flush>
          <Loaded query={query}>{() => null}</Loaded>
        </Card>
      )}
    </Page>
  );
}

function describe({ kubernetesObject, mode, images, revision, reservation }: ServiceSummary): string {
  const reserved = formatAmount(reservation);
  const parts = [kubernetesObject || capitalize(mode), images.map(formatImage).join(", "), `revision ${revision}`];
  return [...parts, reserved && `${reserved} per replica`].filter(Boolean).join(" · ");
}

/** Returns the newest replica that has failed the rollout or is failing now, as long as the service is impaired. */
function failedReplica({ summary, slots, rollout }: ServiceDetail) {
  const hasFailed = ({ id, status, isRestarting }: ReplicaSummary) =>
    rollout?.failed.includes(id) || status?.condition === SummaryCondition.FAILED || isRestarting;
  const failed = slots.flatMap(({ replicas }) => replicas).filter((one) => one.startedAtMs && hasFailed(one));
  return isProblem(summary?.status) ? failed.sort((a, b) => Number(b.createdAtMs - a.createdAtMs))[0] : undefined;
}

function Content(props: { detail: ServiceDetail; summary: ServiceSummary; tab: string; window: RowWindow }) {
  const { detail, summary, tab, window } = props;
  const { namespace, name: service } = summary;
  const containers = detail.slots[0]?.replicas.at(-1)?.containers;
  const hasReplicas = !isCronJob(summary);
  const tabs: Tab[] = [
    {
      id: "",
      label: hasReplicas ? "Replicas" : "Runs",
      allowed: useCan("watch", hasReplicas ? "replicas" : "services", namespace),
      content: hasReplicas ? <ReplicasTab service={summary} /> : <RunsTab service={summary} />,
    },
    { id: "rollout", label: "Rollout", allowed: hasReplicas, content: <RolloutTab {...{ detail, summary, window }} /> },
    { id: "history", label: "History", allowed: true, content: <HistoryTab {...{ detail, summary }} /> },
    {
      id: "scaling",
      label: "Scaling",
      allowed: summary.mode === "replicated",
      content: <ScalingTab service={summary} />,
    },
    {
      id: "usage",
      label: "Usage",
      allowed: useCan("get", "metrics", namespace),
      content: <UsageCharts scope={{ namespace, service }} />,
    },
    { id: "network", label: "Network", allowed: true, content: <NetworkTab detail={detail} /> },
    {
      id: "events",
      label: "Events",
      allowed: useCan("watch", "events", namespace),
      content: <EventTable namespace={namespace} service={service} />,
    },
    {
      id: "logs",
      label: "Logs",
      allowed: useCan("get", "replicas/log", namespace),
      content: <LogViewer {...{ namespace, service, containers }} failed={failedReplica(detail)} />,
    },
    {
      id: "terminal",
      label: "Terminal",
      allowed: useCan("create", "replicas/exec", namespace) && hasReplicas,
      content: <ServiceTerminal service={summary} />,
    },
  ];
  return (
    <TabbedContent tabs={tabs} current={tab} hrefOf={(id) => paths.service(namespace, service, id)}>
      {tab === "" && hasReplicas && <Attention service={summary} />}
    </TabbedContent>
  );
}

/** What clients notice although the replicas are ready. */
function Symptoms({ namespace, name }: { namespace: string; name: string }) {
  const found = useQuery(Usage.method.listProblems, { namespace }, { refreshMs: (reply) => reply.refreshAfterMs });
  const own = found.data?.problems.filter((problem) => problem.name === name);
  return own?.map(({ status }) => (
    <Notice key={status?.label} tone={toneOf(status)} title={capitalize(status?.label ?? "")}>
      {status?.reason}
    </Notice>
  ));
}

/** Explains a service that is not as desired. */
function Attention({ service }: { service: ServiceSummary }) {
  const { namespace, name, status, isRollingOut } = service;
  const subject = { namespace, object: name, name, status };
  if (isProblem(status)) return <ExplanationNotice {...subject} />;
  if (!isUnsettled(status)) return <Symptoms namespace={namespace} name={name} />;
  const watch = isRollingOut && (
    <LinkButton small href={paths.service(namespace, name, "rollout")}>
      Watch the rollout
    </LinkButton>
  );
  return (
    <Notice
      title={capitalize(status?.reason || status?.label || "")}
      actions={watch || <ExplainButton {...subject} />}
    />
  );
}
