// Cordons, drains and uncordons a node.

import { Cluster, type NodeRemovalImpact, type PlannedVolumeMove } from "@proto/cluster_pb";
import { Availability } from "@proto/node_pb";
import type { NodeSummary } from "@proto/summaries_pb";
import { Ban, CirclePlay, LogOut } from "lucide-react";
import { call } from "@/api/client";
import { useQuery } from "@/api/query";
import { ActionButton } from "@/components/ActionButton";
import { Badge } from "@/components/Badge";
import { Card } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { Empty, Loaded } from "@/components/States";
import { formatBytes, formatCount, plural } from "@/format";

/** The changes of availability that apply to the node. Needs `update nodes`. */
export function NodeActions({ node: { id, name, availability }, small }: { node: NodeSummary; small?: boolean }) {
  const set = (next: Availability) => () => call(Cluster.method.updateNode, { node: id, availability: next });
  const isActive = availability !== Availability.PAUSE && availability !== Availability.DRAIN;
  const look = { small, variant: small ? "ghost" : "default" } as const;
  const confirm = { title: `Drain ${name}?`, body: <DrainPreview node={id} />, danger: true, wide: true };
  return (
    <>
      {isActive ? (
        <ActionButton {...look} icon={Ban} run={set(Availability.PAUSE)} done={`${name} accepts no new replicas`}>
          Cordon
        </ActionButton>
      ) : (
        <ActionButton
          {...look}
          icon={CirclePlay}
          run={set(Availability.ACTIVE)}
          done={`${name} accepts replicas again`}
        >
          Uncordon
        </ActionButton>
      )}
      {availability !== Availability.DRAIN && (
        <ActionButton {...look} icon={LogOut} run={set(Availability.DRAIN)} done={`Draining ${name}`} confirm={confirm}>
          Drain
        </ActionButton>
      )}
    </>
  );
}

function DrainPreview({ node }: { node: string }) {
  const query = useQuery(Cluster.method.plan, { withoutNodes: [node] });
  return (
    <>
      <p className="muted">
        The node gets no new replicas, and its replicas move to other nodes. Those of global services stop.
      </p>
      <Loaded query={query} rows={3}>
        {({ removalImpacts, volumeMoves }) => (
          <>
            <Impacts impacts={removalImpacts.map(withVolumes)} />
            <VolumeMoves moves={volumeMoves} />
          </>
        )}
      </Loaded>
    </>
  );
}

/** Turns the impact of losing the node into that of a drain, which takes volumes along. */
function withVolumes(impact: NodeRemovalImpact): NodeRemovalImpact {
  const unschedulable = impact.unschedulable - impact.movedWithVolumes;
  const reason = unschedulable > 0 ? impact.reason : "";
  return { ...impact, moved: impact.moved + impact.movedWithVolumes, unschedulable, reason };
}

function VolumeMoves({ moves }: { moves: PlannedVolumeMove[] }) {
  return moves.map(({ volumes, sizeBytes, target, reason }) => (
    <p className="muted" key={volumes.join()}>
      {volumes.join(", ")} ({formatBytes(sizeBytes)}): {target ? `moves to ${target}` : `stays, ${reason}`}
      {target && reason && `, after ${reason}`}
    </p>
  ));
}

function Impacts({ impacts }: { impacts: NodeRemovalImpact[] }) {
  if (impacts.length === 0)
    return (
      <Card flush>
        <Empty title="No replicas would move" />
      </Card>
    );
  const sum = (field: "moved" | "unschedulable") => impacts.reduce((total, impact) => total + impact[field], 0);
  const sorted = impacts.toSorted((a, b) => b.unschedulable - a.unschedulable || b.losingVolumes - a.losingVolumes);
  const stuck = sum("unschedulable") > 0 && `${formatCount(sum("unschedulable"))} cannot`;
  return (
    <Card title={`${plural(sum("moved"), "replica")} would move${stuck ? `, ${stuck}` : ""}`} flush>
      <ul className="list drain-impacts" tabIndex={0} aria-label="Affected services">
        {sorted.map(({ namespace, service, moved, unschedulable, losingVolumes, reason }) => (
          <li key={`${namespace}/${service}`}>
            <div className="grow">
              <strong>
                {namespace}/{service}
              </strong>
              {reason && (
                <p className="muted">
                  <Prose text={reason} />
                </p>
              )}
            </div>
            {losingVolumes > 0 && <Badge tone="bad">{losingVolumes} without volume data</Badge>}
            {moved > 0 && <Badge tone="info">{moved} to move</Badge>}
            {unschedulable > 0 && <Badge tone="warn">{unschedulable} cannot move</Badge>}
          </li>
        ))}
      </ul>
    </Card>
  );
}
