// Small parts that the views of applications share.

import { PortMode, Protocol, type PortSpec } from "@proto/container_pb";
import type { ReplicaCounts } from "@proto/status_pb";
import { SummaryCondition, type ComputeAmount, type ServiceSummary, type SummaryStatus } from "@proto/summaries_pb";
import { CircleCheck, SearchX } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { StatusBadge } from "@/components/Badge";
import type { RowWindow } from "@/components/Filters";
import { Meter } from "@/components/Meter";
import { Empty } from "@/components/States";
import { formatBytes, formatCount, formatCpu } from "@/format";
import { paths } from "@/paths";
import "./applications.css";

/** Returns whether a service starts runs on a schedule, and so has no replicas of its own. */
export const isCronJob = ({ mode }: ServiceSummary) => mode === "cron job";

/** Returns whether the replicas of a service run to completion. */
export const isJob = ({ mode }: ServiceSummary) => mode === "job" || mode === "global job";

/** Returns whether a service sleeps. Any other replicated service that desires no replica is not healthy, but inactive. */
export const isAsleep = ({ mode, status, replicas }: ServiceSummary) =>
  mode === "replicated" && status?.condition === SummaryCondition.HEALTHY && !replicas?.desired;

/** A status with its reason unless it is healthy, followed by `children`. */
export function StatusCell({ status, children }: { status: SummaryStatus | undefined; children?: ReactNode }) {
  return (
    <div className="row status-cell">
      <StatusBadge status={status} />
      <span className="muted reason" title={status?.reason}>
        {status?.condition !== SummaryCondition.HEALTHY && status?.reason}
      </span>
      {children}
    </div>
  );
}

/** How many of the desired replicas are ready or have completed. */
export function Readiness({ counts }: { counts: ReplicaCounts | undefined }) {
  const { desired = 0, ready = 0, completed = 0 } = counts ?? {};
  const segments = [
    { key: "ready", value: ready, color: "var(--ok)" },
    { key: "completed", value: completed, color: "var(--neutral)" },
  ];
  return (
    <div className="row numeric readiness">
      <Meter label={`${ready} ready, ${completed} completed`} total={desired} segments={segments} />
      {formatCount(ready + completed)}/{formatCount(desired)}
    </div>
  );
}

/** The node of a replica, which has none until it is placed. */
export function NodeLink({ name }: { name: string }) {
  return name ? <Link href={paths.node(name)}>{name}</Link> : <span className="muted">–</span>;
}

/** The empty state of a list: `children`, unless the window has excluded the rows. */
export function NoMatches({ window, noun, children }: { window: RowWindow; noun: string; children: ReactNode }) {
  if (window.search || window.offset > 0) return <Empty icon={SearchX} title={`No ${noun} match`} />;
  return window.onlyProblems ? <Empty icon={CircleCheck} tone="ok" title={`No ${noun} have problems`} /> : children;
}

/** `0.5 CPU, 128 MiB`; empty if nothing is reserved. */
export function formatAmount(amount: ComputeAmount | undefined): string {
  const { cpuMillis, memoryBytes } = amount ?? {};
  return [cpuMillis && formatCpu(cpuMillis), memoryBytes && formatBytes(memoryBytes)].filter(Boolean).join(", ");
}

/** An image without Docker Hub's default prefix. */
export function formatImage(image: string): string {
  return image.replace(/^docker\.io\/(library\/)?/, "");
}

/** The published side of a port: `:8080`, `:5000-5010/udp` or `10.0.0.1:80`. */
export function formatPublished({ hostIp = "", published, publishedLast, protocol, mode }: PortSpec): string {
  const number = `${published ?? "any"}${publishedLast ? `-${publishedLast}` : ""}`;
  return `${hostIp}:${number}${protocol === Protocol.UDP ? "/udp" : ""}${mode === PortMode.HOST ? " (host)" : ""}`;
}

/** The views above a service or, with `service`, above a replica. */
export function crumbsOf(namespace?: string, service?: string) {
  const crumbs = [{ label: "Applications", href: "/applications" }];
  if (namespace) crumbs.push({ label: namespace, href: paths.application(namespace) });
  if (namespace && service) crumbs.push({ label: service, href: paths.service(namespace, service) });
  return crumbs;
}
