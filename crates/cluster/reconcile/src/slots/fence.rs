//! Fencing: determines when an exclusive replica on an unreachable node is guaranteed to have stopped.
//! `gantry_model::fence` defines the timing.
//!
//! **Invariant:** a successor is created only once the old replica has stopped and can never run again. The old replica
//! is evicted first; its node learns of that before it regains a lease, and the eviction fails if the node has
//! reconnected.
//!
//! # Example
//!
//! An exclusive replica runs on node alpha, with a lease of 5 s and a grace period of 10 s. Alpha becomes unreachable.
//!
//! 1. The lease expires. Alpha's agent, if it is alive, begins to stop the replica. [`is_clear`] is false, and requeues the service.
//! 2. About 12 s later, which is the [`wait`], the replica must have stopped. One plan evicts it, and [`is_clear`] is still false.
//! 3. The next plan sees the committed eviction. [`is_clear`] is true, and the successor is created.
//!
//! If alpha reconnects before step 2 is committed, the replica is not evicted. If the replica has no lease, because it is pinned to
//! its data, or if alpha does not fence, step 2 never comes: the slot waits until alpha reports the exit or is removed.
//! Unless the replica is pinned, the out-of-service taint ends that wait too.

use gantry_model::csi::{CsiAttachment, TAINT_OUT_OF_SERVICE};
use gantry_model::fence::replacement_delay;
use gantry_model::object::{Node, NodeStatus, Replica, Slot, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::volume_move::{MovePhase, VolumeMove};
use gantry_model::{DurationMs, Hint, Remedy, hint};
use gantry_state::State;

use crate::builder::{Disposition, PlanBuilder};
use crate::names::display_name;
use crate::plan::View;
use crate::requirements::exclusive::is_exclusive;
use crate::slots::placement_status::{may_still_run, node_is_live};

/// Whether all unreachable `replicas` of an exclusive slot are fenced. Evicts those guaranteed to have stopped, and
/// requeues the service for the others.
pub(crate) fn is_clear(builder: &mut PlanBuilder<'_>, replicas: &[&Replica]) -> bool {
    let mut is_clear = true;
    // Every replica is visited, so that all evictions are in one plan.
    for replica in replicas {
        if !may_run_unreachably(builder.view, replica) || is_superseded(builder.view.state, replica) {
            continue;
        }
        is_clear &= fence(builder, replica);
    }
    is_clear
}

/// Takes the next step in fencing an unreachable replica. Returns whether none is left.
fn fence(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let Some(left) = time_until_fenced(builder.view, replica) else {
        // No amount of waiting guarantees that it has stopped.
        return false;
    };
    if left > DurationMs::ZERO {
        builder.requeue_at(builder.view.now.after(left));
        return false;
    }
    if replica.desired < Desired::Stop {
        // Until this is committed, the node would start the replica again if it reconnected.
        let reason = reason_of_eviction(builder.view.state, replica);
        builder.terminate(replica, reason, Disposition::Stop);
        return false;
    }
    true
}

/// Returns why a replica is evicted once it is guaranteed to have stopped.
fn reason_of_eviction(state: &State, replica: &Replica) -> StopReason {
    let node = replica.node.and_then(|id| state.node(id));
    let message = match node.is_some_and(Node::was_shut_down) {
        true => "its node was shut down",
        false => "its node lost its lease and stopped it",
    };
    StopReason::new(StopCause::NodeDown, message)
}

/// Whether a replica may be running on a node that cannot report its exit.
fn may_run_unreachably(view: &View<'_>, replica: &Replica) -> bool {
    may_still_run(view, replica) && !node_is_live(view, replica)
}

/// Evicts the replicas whose volumes are taken from their unreachable node, once they are guaranteed to have stopped or an operator has
/// asserted that. Returns whether the plan changes a replica.
///
/// They are marked as lost only after the volumes have left. Until then a successor may start on the same node, and must wait for them.
pub(crate) fn give_up_for_failover(builder: &mut PlanBuilder<'_>) -> bool {
    const REASON: &str = "its node is down, and its volumes are replaced on another node";
    let mut has_changed = false;
    for replica in builder.replicas() {
        let Some(record) = builder.holding_move(replica) else {
            continue;
        };
        if !record.transfer.is_failover() || !may_run_unreachably(builder.view, replica) {
            continue;
        }
        if record.phase == MovePhase::Activating {
            builder.mark_lost(replica, REASON.to_string());
            has_changed = true;
        } else if record.phase == MovePhase::Stopping && replica.desired < Desired::Stop {
            match time_until_stopped(builder.view, record, replica) {
                Some(DurationMs::ZERO) => {
                    builder.terminate(replica, REASON, Disposition::Stop);
                    has_changed = true;
                }
                Some(left) => builder.requeue_at(builder.view.now.after(left)),
                // The leader aborts the move for this.
                None => {}
            }
        }
    }
    has_changed
}

/// Returns the time until a user of a failover's volumes counts as stopped, or `None` if it never will.
pub(crate) fn time_until_stopped(view: &View<'_>, record: &VolumeMove, replica: &Replica) -> Option<DurationMs> {
    match record.is_forced {
        true => Some(DurationMs::ZERO),
        false => time_until_fenced(view, replica),
    }
}

/// Whether an unscheduled replica must wait because another may be running in its exclusive slot. A replica created
/// before the service became exclusive is deleted, since the other may be waiting for it to serve.
pub(crate) fn blocks_placement(builder: &mut PlanBuilder<'_>, pending: &Replica) -> bool {
    let view = builder.view;
    let mut running = builder
        .slot(pending.slot)
        .iter()
        .filter(|other| may_still_run(view, other));
    if !builder.is_exclusive() {
        // The placement must fail if the service becomes exclusive before it is committed.
        if running.next().is_some() {
            builder.require_unchanged_service();
        }
        return false;
    }
    if running.all(|other| has_ended_unreachably(builder, other)) {
        return false;
    }
    if !is_exclusive(&builder.effective_spec(pending)) {
        builder.delete_replica(pending);
    }
    true
}

/// Whether a replica has stopped for good, although its node cannot report that.
fn has_ended_unreachably(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    !node_is_live(builder.view, replica) && (is_superseded(builder.view.state, replica) || is_fenced(builder, replica))
}

/// Whether an unreachable replica is guaranteed to have stopped and was evicted.
pub(crate) fn is_fenced(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    if node_is_live(builder.view, replica) || replica.desired < Desired::Stop {
        return false;
    }
    is_superseded(builder.view.state, replica) || time_until_fenced(builder.view, replica) == Some(DurationMs::ZERO)
}

/// Describes a replica that may keep running in an exclusive slot while its node is unreachable, such as one from
/// before the service was exclusive.
pub(crate) fn unfenced(builder: &PlanBuilder<'_>, slot: Slot) -> Option<String> {
    let state = builder.view.state;
    for replica in builder.slot(slot) {
        if builder.is_exclusive()
            && time_until_fenced(builder.view, replica).is_none()
            && let Some((reason, hint)) = explain(state, replica)
        {
            return Some(format!("{}: {reason}; {}", display_name(state, replica), hint.text));
        }
    }
    None
}

/// Returns whether a replica may be removed with its unreachable node, whose lease expired `expired_for` ago: it has no data there, and
/// may run twice or is guaranteed to have stopped, or it has been fenced and replaced.
#[must_use]
pub fn may_abandon(state: &State, node: &Node, replica: &Replica, expired_for: DurationMs) -> bool {
    // The removal would force a detach.
    let mut attachments = replica
        .csi_volumes()
        .filter_map(|volume| state.csi_attachment(&volume.id, node.id));
    if attachments.any(CsiAttachment::may_be_sole_writer) {
        return false;
    }
    let Some(spec) = state.effective_spec(replica) else {
        return true;
    };
    let has_stopped =
        replica.desired >= Desired::Stop && wait(state, node, replica).is_some_and(|wait| wait <= expired_for);
    let may_be_replaced = has_stopped || !is_exclusive(&spec);
    (may_be_replaced && !spec.is_pinned()) || is_superseded(state, replica)
}

/// Whether the slot has a later replica, which means that a leader has already fenced this one. This does not apply to a replica
/// without a lease, or if the service has a revision that is not exclusive: under that one, a replica of any revision may have
/// been created alongside it.
fn is_superseded(state: &State, replica: &Replica) -> bool {
    let is_leased = state.effective_spec(replica).is_some_and(|spec| spec.is_leased());
    is_leased
        && state
            .revisions_of(replica.service)
            .all(|revision| is_exclusive(&revision.spec))
        && state
            .replicas_of(replica.service)
            .any(|other| is_later_in_slot(other, replica))
}

/// Whether `other` was created after `replica`, in the same slot. The ID only breaks a tie.
fn is_later_in_slot(other: &Replica, replica: &Replica) -> bool {
    other.slot == replica.slot && (other.created_at, other.id) > (replica.created_at, replica.id)
}

/// Returns how much longer an unreachable node may take to stop a leased replica; `None` if waiting would change nothing.
pub(crate) fn time_left_to_stop(view: &View<'_>, replica: &Replica) -> Option<DurationMs> {
    if !may_run_unreachably(view, replica) || is_superseded(view.state, replica) {
        return None;
    }
    time_until_fenced(view, replica).filter(|left| *left > DurationMs::ZERO)
}

/// Returns the time until the replica is guaranteed to have stopped, or `None` if there is no guarantee.
fn time_until_fenced(view: &View<'_>, replica: &Replica) -> Option<DurationMs> {
    let state = view.state;
    let node = state.node(replica.node?)?;
    let wait = wait(state, node, replica)?;
    match view.acks.since_lease_expiry(node.id) {
        // The subtraction saturates at zero.
        Some(waited) => Some(wait - waited),
        // While the lease may still be valid, check again after the shortest possible wait.
        None => Some(wait),
    }
}

/// Returns how long a successor waits after the node's lease expires, or `None` if the node does not self-fence the
/// replica.
pub(crate) fn wait(state: &State, node: &Node, replica: &Replica) -> Option<DurationMs> {
    let spec = state.effective_spec(replica)?;
    let lease = state
        .cluster()
        .map(|cluster| cluster.config.inherited_lease())
        .unwrap_or_default();
    let self_fences = node.facts.fences && spec.is_leased();
    self_fences.then(|| replacement_delay(lease, &spec))
}

/// Describes what the slot of an unreachable exclusive replica is waiting for, with a hint.
pub(crate) fn explain(state: &State, replica: &Replica) -> Option<(String, Hint)> {
    let node = state.node(replica.node?)?;
    let waits = is_exclusive(&state.service(replica.service)?.spec) && !is_superseded(state, replica);
    if !waits || node.status == NodeStatus::Ready || !replica.holds_resources() {
        return None;
    }
    let hint = match replica.csi_volumes().next() {
        Some(_) => out_of_service_hint(node),
        None => hint!(
            "if the machine is permanently off, run {}",
            Remedy::remove_node(&node.name)
        ),
    };
    let Some(wait) = wait(state, node, replica) else {
        let rule = if replica.is_member() {
            "never runs twice,"
        } else {
            "is exclusive"
        };
        let reason = format!(
            "it {rule} and may still be running: node {} does not stop it when disconnected",
            node.name
        );
        return Some((reason, hint));
    };
    let lease = state.cluster().map(|cluster| cluster.config.lease).unwrap_or_default();
    let reason = format!(
        "it is exclusive: a replacement starts once node {} is guaranteed to have stopped it, {} after its lease of {lease} expires",
        node.name,
        round_up_to_secs(wait)
    );
    Some((reason, hint))
}

/// Returns how an operator frees the replicas and the CSI volumes of a node that is down.
pub(crate) fn out_of_service_hint(node: &Node) -> Hint {
    let name = &node.name;
    hint!(
        "make sure that the machine is off, then run `kubectl taint node {name} \
         {TAINT_OUT_OF_SERVICE}=nodeshutdown:NoExecute`; if it is permanently off, run {}",
        Remedy::remove_node(name)
    )
}

/// Rounds up to whole seconds.
fn round_up_to_secs(wait: DurationMs) -> DurationMs {
    DurationMs::secs(wait.0.div_ceil(1_000))
}
