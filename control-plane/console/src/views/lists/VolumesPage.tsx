// The volumes of services, and the nodes that hold their data.

import { Summaries, type VolumeSummary } from "@proto/summaries_pb";
import { HardDrive } from "lucide-react";
import { Link } from "wouter";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { NamespaceSelect, Pager, ProblemsFilter, useWindow } from "@/components/Filters";
import { Time } from "@/components/Time";
import { formatBytes } from "@/format";
import { paths, useParam } from "@/paths";
import { Detailed, ListPage, Name, NAMESPACE, NONE, type List } from "./parts";

function lastBackup({ protection, backupFailure }: VolumeSummary) {
  if (!protection?.hasBackupPolicy) return NONE;
  const states: [boolean, string][] = [
    [protection.backupStartedAtMs !== undefined, " (running)"],
    [Boolean(protection.backupObstacle), " (blocked)"],
    [protection.isRepositoryDamaged, " (damaged)"],
    [Boolean(backupFailure), " (failed)"],
    [protection.isBackupOverdue, " (overdue)"],
  ];
  const problem = states.find(([applies]) => applies)?.[1];
  return (
    <span title={backupFailure || undefined}>
      {protection.backedUpAtMs === undefined ? "never" : <Time ms={protection.backedUpAtMs} />}
      {problem}
    </span>
  );
}

function standby({ protection, standbyFailure }: VolumeSummary) {
  if (!protection?.hasStandbyPolicy) return NONE;
  if (!protection.standbyNode) return "none";
  return (
    <span title={standbyFailure || undefined}>
      {protection.standbyNode},{" "}
      {protection.standbyTakenAtMs === undefined ? "incomplete" : <Time ms={protection.standbyTakenAtMs} />}
    </span>
  );
}

const LIST: List<VolumeSummary> = {
  title: "Volumes",
  description: "The data of services. A replica stays on the node that holds its volume.",
  noun: "volumes",
  icon: HardDrive,
  advice: "A volume is created when a replica that mounts it is placed on a node.",
  rowKey: ({ namespace, name }) => `${namespace}/${name}`,
  columns: [
    { header: "Volume", cell: ({ name, volume }) => <Name>{volume?.nameOnNode || name}</Name> },
    NAMESPACE,
    {
      header: "Service",
      width: "10%",
      optional: true,
      cell: ({ namespace, volume }) => {
        const service = volume?.status?.service;
        return service ? (
          <Link className="quiet" href={paths.service(namespace, service)}>
            {service}
          </Link>
        ) : (
          NONE
        );
      },
    },
    {
      header: "Node",
      width: "10%",
      cell: ({ node }) =>
        node ? (
          <Link className="quiet" href={paths.node(node)}>
            {node}
          </Link>
        ) : (
          NONE
        ),
    },
    {
      header: "Size",
      width: "12%",
      optional: true,
      cell: ({ sizeBytes, sizeLimitBytes }) => (
        <>
          {sizeBytes === undefined ? NONE : formatBytes(sizeBytes)}
          {sizeLimitBytes !== undefined && ` / ${formatBytes(sizeLimitBytes)}`}
        </>
      ),
    },
    { header: "Last backup", width: "12%", optional: true, cell: lastBackup },
    { header: "Standby", width: "12%", optional: true, cell: standby },
    {
      header: "Status",
      cell: ({ status }) => (
        <Detailed detail={status?.reason}>
          <StatusBadge status={status} />
        </Detailed>
      ),
    },
  ],
};

export default function VolumesPage() {
  const window = useWindow();
  const [namespace] = useParam("namespace");
  const query = useStream(Summaries.method.watchVolumes, { namespace, window }, { keepPrevious: true });
  return (
    <ListPage
      list={LIST}
      query={query}
      total={query.data?.total}
      rows={({ volumes }) => volumes}
      pager={({ total }) => <Pager window={window} total={total} />}
    >
      <NamespaceSelect />
      <ProblemsFilter />
    </ListPage>
  );
}
