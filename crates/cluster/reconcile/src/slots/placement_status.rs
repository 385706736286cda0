//! Placement status: whether a replica may stay on its node.

use gantry_model::object::{Availability, Node, NodeStatus, Replica, StopCause, StopReason};
use gantry_model::spec::{ServiceSpec, TaintEffect};
use gantry_model::volume_move::Origin;
use gantry_model::{DurationMs, Timestamp};
use gantry_scheduler::{Disruption, may_stay};
use gantry_state::Key;

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::View;
use crate::storage::{csi_placement, volumes};

/// How long a replica waits for a node that lists no device of its kind. A driver may write its CDI spec minutes after the boot.
const CDI_SPEC_TIMEOUT: DurationMs = DurationMs::secs(300);

/// Whether a replica may stay on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PlacementStatus {
    /// It may stay, or has no node yet.
    Valid,
    /// It must move, and serves until its successor does.
    MustMigrate(StopReason),
    /// Its node is down or was removed.
    Unreachable(StopReason),
}

pub(crate) fn placement_status(builder: &PlanBuilder<'_>, replica: &Replica) -> PlacementStatus {
    match (node_placement_status(builder, replica), replica.relocation_reason()) {
        (PlacementStatus::Valid, Some(reason)) => {
            PlacementStatus::MustMigrate(StopReason::new(StopCause::Relocated, format!("relocated: {reason}")))
        }
        (placement_status, _) => placement_status,
    }
}

/// Like `placement_status`, but ignores relocation requests.
pub(crate) fn node_placement_status(builder: &PlanBuilder<'_>, replica: &Replica) -> PlacementStatus {
    let Some(id) = replica.node else {
        return PlacementStatus::Valid;
    };
    let Some(node) = builder.view.state.node(id) else {
        return PlacementStatus::Unreachable(format!("node {id} was removed").into());
    };
    if node.status == NodeStatus::Down {
        let message = format!("node {} is down", node.name);
        return PlacementStatus::Unreachable(StopReason::new(StopCause::NodeDown, message));
    }
    let spec = &*builder.effective_spec(replica);
    if let Some(reason) = volumes::moved_away(builder.view.state, replica, spec) {
        return PlacementStatus::MustMigrate(reason.into());
    }
    if let Some((_, reason)) = device_eviction(builder, replica).filter(|(due, _)| *due <= builder.view.now) {
        return PlacementStatus::MustMigrate(reason);
    }
    if builder.is_pinned(replica.slot, replica.revision) && replica.slot.index().is_some() {
        return PlacementStatus::Valid;
    }
    if node.availability == Availability::Drain {
        let message = format!("node {} is drained", node.name);
        return PlacementStatus::MustMigrate(StopReason::new(StopCause::Evicted, message));
    }
    // A ready replica may not need the disk, and that of a global service has no other node.
    if let Some(cause) = node
        .write_error()
        .filter(|_| !replica.observed.ready && replica.slot.index().is_some())
    {
        let message = format!("node {} cannot write to its disk: {cause}", node.name);
        return PlacementStatus::MustMigrate(StopReason::new(StopCause::Evicted, message));
    }
    if node.is_shutting_down() && can_run_elsewhere(builder, replica, spec) {
        return PlacementStatus::MustMigrate(format!("node {} is shutting down", node.name).into());
    }
    if let Some((_, reason)) =
        taint_eviction(builder.view, node, spec, replica).filter(|(due, _)| *due <= builder.view.now)
        && (replica.slot.index().is_some()
            || !csi_placement::outlasts_eviction(builder.view.state, spec, builder.tenant, node))
    {
        return PlacementStatus::MustMigrate(reason);
    }
    match may_stay(node, spec, builder.tenant) {
        Ok(()) => PlacementStatus::Valid,
        Err(reason) => PlacementStatus::MustMigrate(format!("node {} {reason}", node.name).into()),
    }
}

/// Returns when a replica is replaced because its node lacks one of its devices, and why. Its containers cannot start again, and only a
/// successor can be granted another device. A ready replica still has the device open.
pub(crate) fn device_eviction(builder: &PlanBuilder<'_>, replica: &Replica) -> Option<(Timestamp, StopReason)> {
    if replica.extra.devices.is_empty() || replica.observed.ready || !replica.is_active() {
        return None;
    }
    let node = builder.view.state.node(replica.node?)?;
    let mut devices = replica.extra.devices.iter();
    let lost = devices.find(|grant| grant.name.contains('=') && node.lacks_device(&grant.name))?;
    let (kind, _) = lost.name.split_once('=')?;
    let due = if !node.facts.distinct_devices(kind).is_empty() {
        Timestamp::ZERO
    } else if builder.is_pinned(replica.slot, replica.revision) || replica.slot.index().is_none() {
        // Its successor would wait for the same node.
        return None;
    } else {
        // A quick reboot does not change the node's status.
        let exited_at = replica.observed.last_exit.map_or(Timestamp::ZERO, |exit| exit.at);
        builder
            .view
            .deadline(node.status_since.max(exited_at), CDI_SPEC_TIMEOUT)
    };
    let message = format!("node {} no longer has device {}", node.name, lost.name);
    Some((due, StopReason::new(StopCause::Evicted, message)))
}

/// Whether another node could take over the slot. If not, the replica waits for the boot of its node, which then needs no server to
/// start it.
fn can_run_elsewhere(builder: &PlanBuilder<'_>, replica: &Replica, spec: &ServiceSpec) -> bool {
    replica.slot.index().is_some()
        && builder.recovers_replicas()
        && builder.view.state.nodes().any(|node| builder.can_place_on(node, spec))
}

/// Whether a serving replica is on a node that its namespace has lost, and no other node could run a successor of this revision. Stopping
/// it first would make no room, and it could not start again.
pub(crate) fn is_stranded(builder: &PlanBuilder<'_>, replica: &Replica, revision: u32) -> bool {
    let node = replica.node.and_then(|id| builder.view.state.node(id));
    replica.is_endpoint()
        && node.is_some_and(|node| !builder.tenant.may_use(node))
        && !can_run_elsewhere(builder, replica, builder.spec_of(revision))
}

/// Stops the replicas whose volumes are about to move. Jobs run to their end instead.
pub(crate) fn stop_for_moves(builder: &mut PlanBuilder<'_>) {
    if builder.service.spec.mode.is_job() {
        return;
    }
    for replica in builder
        .replicas()
        .filter(|replica| replica.is_active() && replica.node.is_some())
    {
        let holding = builder.holding_move(replica);
        if let Some(record) = holding.filter(|volume_move| replica.node == Some(volume_move.transfer.source))
            && node_is_live(builder.view, replica)
        {
            let reason = match record.transfer.origin {
                Origin::Source => format!("move of {}", record.transfer),
                Origin::Standby | Origin::Backup | Origin::Adopted => format!("replacement of {}", record.transfer),
            };
            let reason = StopReason::new(StopCause::VolumeMoved, reason);
            // A replica whose data is lost is outdated, so a budget of zero does not keep it running.
            let disruption = if record.transfer.is_failover() {
                builder.update
            } else {
                Disruption::Eviction
            };
            builder.stop_within_budget(replica, disruption, &reason);
        }
    }
}

/// Returns when a `NoExecute` taint of the node first evicts a replica of `spec`, and why. A toleration counts from the moment that both
/// the taint and the replica are there.
pub(crate) fn taint_eviction(
    view: &View<'_>,
    node: &Node,
    spec: &ServiceSpec,
    replica: &Replica,
) -> Option<(Timestamp, StopReason)> {
    if node.metadata.tainted_at.is_empty() {
        return None;
    }
    let taints = node
        .taints()
        .into_iter()
        .filter(|taint| taint.effect == TaintEffect::NoExecute);
    let evictions = taints.filter_map(|taint| {
        let mut tolerations = spec.placement.tolerations.iter();
        let Some(toleration) = tolerations.find(|toleration| toleration.tolerates(&taint)) else {
            return Some((Timestamp::default(), taint));
        };
        let since = node
            .metadata
            .tainted_at
            .get(&taint.key)
            .copied()
            .max(replica.assigned_at.get())?;
        Some((view.deadline(since, toleration.duration?), taint))
    });
    let (due, taint) = evictions.min()?;
    let message = format!("node {} has the taint {taint}", node.name);
    Some((due, StopReason::new(StopCause::Tainted, message)))
}

/// Whether the replica's node exists and is ready.
pub(crate) fn node_is_live(view: &View<'_>, replica: &Replica) -> bool {
    replica.node.is_some_and(|node| view.state.is_ready(node))
}

/// Whether the replica may still be running: it holds resources on a node of the cluster, reachable or not.
pub(crate) fn may_still_run(view: &View<'_>, replica: &Replica) -> bool {
    let known = replica.node.is_some_and(|node| view.state.node(node).is_some());
    known && replica.holds_resources()
}

/// Whether another node could run the replica's successor, once an operator has asserted that its machine is off.
fn can_be_replaced(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    replica.holds_resources() && replica.slot.index().is_some() && !builder.is_pinned(replica.slot, replica.revision)
}

/// Marks the replicas on nodes that are removed or out of service as lost. Returns whether there were any.
pub(crate) fn mark_lost(builder: &mut PlanBuilder<'_>) -> bool {
    let mut any = false;
    for replica in builder.replicas() {
        let Some(node) = replica.node else { continue };
        let record = builder.view.state.node(node);
        if record.is_none() && !replica.observed.phase.is_terminal() {
            builder.mark_lost(replica, format!("node {node} was removed from the cluster"));
            any = true;
        } else if record.is_some_and(Node::is_out_of_service) && can_be_replaced(builder, replica) {
            // The node may return before this is committed.
            builder.require_unchanged(Key::Node(node));
            let message = format!("node {} is out of service", builder.view.state.node_name(node));
            let reason = StopReason::new(StopCause::NodeDown, message.clone());
            builder.terminate(replica, reason, Disposition::Stop);
            builder.mark_lost(replica, message);
            any = true;
        }
    }
    any
}

/// Deletes a replica that is bound to a node on which it can no longer start, so that its successor is scheduled again. Returns whether
/// it does.
pub(crate) fn drop_stranded(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let Some(id) = replica.metadata().changes.node else {
        return false;
    };
    let node = builder.view.state.node(id);
    let is_stranded =
        node.is_none_or(|node| node.status == NodeStatus::Down || node.availability == Availability::Drain);
    if is_stranded {
        builder.delete_replica(replica);
    }
    is_stranded
}
