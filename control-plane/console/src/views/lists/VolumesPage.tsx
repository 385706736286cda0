// The volumes of services, and the nodes that hold their data.

import { Summaries, type VolumeSummary } from "@proto/summaries_pb";
import { BackupObstacle } from "@proto/volume_policy_pb";
import { HardDrive } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCan } from "@/api/access";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { DialogButton } from "@/components/DialogButton";
import { NamespaceSelect, Pager, ProblemsFilter, Segmented, useWindow } from "@/components/Filters";
import { Time } from "@/components/Time";
import { formatBytes } from "@/format";
import { paths, useParam } from "@/paths";
import { BackupDialog, PromoteDialog, RestoreDialog } from "../actions/volumes";
import { DeletedVolumes } from "./DeletedVolumes";
import { actionsColumn, Detailed, ListPage, Name, NAMESPACE, NONE, type List } from "./parts";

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
  if (!protection?.standbyNode) return "none";
  return (
    <span title={standbyFailure || undefined}>
      {protection.standbyNode},{" "}
      {protection.standbyTakenAtMs === undefined ? "incomplete" : <Time ms={protection.standbyTakenAtMs} />}
    </span>
  );
}

function Actions({ namespace, name, protection, isUnreachable }: VolumeSummary) {
  const mayBackUp = useCan("create", "volumes/snapshots", namespace);
  const mayReplace = useCan("update", "volumes");
  const target = { namespace, volume: name };
  const hasBackups = protection?.hasBackupPolicy === true;
  const isNew = protection?.backupObstacle === BackupObstacle.NEW_VOLUME;
  return (
    <>
      <DialogButton
        small
        variant="ghost"
        when={mayBackUp && hasBackups && !isUnreachable}
        dialog={(props) => <BackupDialog {...props} {...target} isNew={isNew} />}
      >
        Back up
      </DialogButton>
      <DialogButton
        small
        variant="ghost"
        when={mayReplace && isUnreachable && protection?.standbyTakenAtMs !== undefined}
        dialog={(props) => <PromoteDialog {...props} {...target} isUnreachable />}
      >
        Promote
      </DialogButton>
      <DialogButton
        small
        variant="ghost"
        when={mayReplace && hasBackups}
        dialog={(props) => <RestoreDialog {...props} {...target} isUnreachable={isUnreachable} />}
      >
        Restore
      </DialogButton>
    </>
  );
}

const LIST: List<VolumeSummary> = {
  title: "Volumes",
  description: "The data of services. A replica stays on the node that holds its volume.",
  noun: "volumes",
  icon: HardDrive,
  advice: "A volume is created when a replica that mounts it is placed on a node.",
  isWide: true,
  rowKey: ({ namespace, name }) => `${namespace}/${name}`,
  columns: [
    { header: "Volume", cell: ({ name, volume }) => <Name>{volume?.nameOnNode || name}</Name> },
    { ...NAMESPACE, width: "10%" },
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
      width: "8%",
      optional: true,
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
      width: "9%",
      optional: true,
      cell: ({ sizeBytes, sizeLimitBytes }) => (
        <>
          {sizeBytes === undefined ? NONE : formatBytes(sizeBytes)}
          {sizeLimitBytes !== undefined && ` / ${formatBytes(sizeLimitBytes)}`}
        </>
      ),
    },
    {
      header: "Last backup",
      width: "15%",
      optional: true,
      cell: (row) => (
        <>
          <div className="truncate">{lastBackup(row)}</div>
          {row.protection?.hasStandbyPolicy && <div className="muted detail">standby: {standby(row)}</div>}
        </>
      ),
    },
    {
      header: "Status",
      cell: ({ status }) => (
        <Detailed detail={status?.reason}>
          <StatusBadge status={status} />
        </Detailed>
      ),
    },
    actionsColumn("160px", (row) => <Actions {...row} />),
  ],
};

const STATES = [
  { value: "", label: "Current" },
  { value: "deleted", label: "Deleted" },
];

export default function VolumesPage() {
  const [state, setState] = useParam("state");
  const mayRecover = useCan("create", "nodes/proxy");
  const choice = mayRecover && <Segmented label="State" value={state} options={STATES} onChange={setState} />;
  return state === "deleted" ? <DeletedVolumes>{choice}</DeletedVolumes> : <CurrentVolumes>{choice}</CurrentVolumes>;
}

function CurrentVolumes({ children }: { children: ReactNode }) {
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
      {children}
      <NamespaceSelect />
      <ProblemsFilter />
    </ListPage>
  );
}
