//! Decides which nodes request a volume, and the next step of an attachment. `docs/design/csi.md` has the table of transitions.

use std::collections::BTreeSet;

use gantry_model::DurationMs;
use gantry_model::csi::{CsiAttachment, CsiPhase, CsiVolume, CsiVolumeId};
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_reconcile::View;
use gantry_reconcile::attachments::{conflicting, forced_detach_delay, users};
use gantry_state::State;

/// How often a node that is down is checked while it may hold a lease of the previous leader.
const LEASE_CHECK_INTERVAL: DurationMs = DurationMs::secs(1);

/// What to do with an attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Its phase stays until the state changes.
    Keep,
    /// Decide again after this time.
    Wait(DurationMs),
    /// Ask the node to unstage the volume.
    Release,
    /// The same, unless the node needs it again soon.
    ReleaseLater,
    /// The node has not staged the volume, and will not.
    Detach,
    /// Detach without the node's confirmation, for this reason.
    ForceDetach(&'static str),
}

/// Iterates over the volumes into which a backup is being restored.
pub(super) fn restored_volumes(state: &State) -> impl Iterator<Item = &CsiVolume> {
    let unfinished = state.volume_moves().filter(|record| !record.phase.has_ended());
    let names = unfinished.flat_map(|record| &record.transfer.names);
    names.filter_map(|name| state.csi_volume(name))
}

/// Iterates over the volumes that a node is backing up. Its report counts only for those whose backups are assigned to it.
pub(super) fn backed_up_volumes<'a>(state: &'a State, node: &'a Node) -> impl Iterator<Item = &'a CsiVolume> {
    node.facts.volume_backups.keys().filter_map(move |claim| {
        let record = state.volume(claim).filter(|record| record.node == node.id)?;
        let source = record.csi.as_ref()?;
        state.backup_policy(record)?;
        state.csi_volume(claim).filter(|volume| volume.id == source.id)
    })
}

/// Returns the nodes that need a volume, could stage it and have no attachment: that of a restore, and then by their oldest replica.
/// A backup requests only a volume that no replica needs.
pub(super) fn requests<'a>(state: &'a State, id: &CsiVolumeId) -> Vec<(&'a Node, &'a CsiVolume)> {
    let mut replicas: Vec<&Replica> = state.csi_users(id).filter(|replica| replica.is_active()).collect();
    replicas.sort_by_key(|replica| replica.created_at);
    let mut of_backups = Vec::new();
    if replicas.is_empty() {
        for node in state.csi_nodes() {
            let found = backed_up_volumes(state, node).find(|volume| volume.id == *id);
            of_backups.extend(found.map(|volume| (node.id, volume)));
        }
    }
    let of_replicas = replicas
        .into_iter()
        .filter_map(|replica| replica.node.zip(replica.csi_volumes().find(|volume| volume.id == *id)));
    let of_restores = restored_volumes(state)
        .filter(|volume| volume.id == *id)
        .filter_map(|volume| Some((state.csi_maintenance_node(&volume.claim)?, volume)));
    let mut seen = BTreeSet::new();
    of_restores
        .chain(of_replicas)
        .chain(of_backups)
        .filter(|(node, _)| seen.insert(*node) && state.is_ready(*node) && state.csi_attachment(id, *node).is_none())
        .filter_map(|(node, volume)| Some((state.node(node)?, volume)))
        .filter(|(node, _)| !node.facts.is_outdated && node.facts.csi.drivers.contains_key(&id.driver))
        .collect()
}

/// Returns the next step. `is_awaited` is whether the attachment keeps another node from getting the volume.
pub(super) fn next(view: &View<'_>, attachment: &CsiAttachment, is_awaited: bool) -> Step {
    let state = view.state;
    if attachment.phase == CsiPhase::Detaching {
        return Step::Keep;
    }
    let Some(node) = state.node(attachment.node) else {
        return Step::ForceDetach("the node was removed");
    };
    if let Some(step) = take_from_lost_node(view, node, attachment) {
        return step;
    }
    if node.facts.is_outdated {
        return Step::Keep;
    }
    let is_confirmed = node.facts.csi.released.contains(&attachment.uid) && !is_reported(node, attachment);
    match attachment.phase {
        CsiPhase::Attaching if may_cancel(state, node, attachment) => Step::Detach,
        CsiPhase::Attached if is_stale(state, node, attachment) => Step::Release,
        CsiPhase::Attached if users(state, attachment).next().is_some() || is_maintained(state, attachment) => {
            Step::Keep
        }
        CsiPhase::Attached if is_awaited || !node.is_schedulable() => Step::Release,
        CsiPhase::Attached => Step::ReleaseLater,
        CsiPhase::Releasing if is_confirmed => Step::Detach,
        CsiPhase::Attaching | CsiPhase::Releasing | CsiPhase::Detaching => Step::Keep,
    }
}

/// Returns the step for a node that is down, if the volume can be taken from it now or after a wait.
fn take_from_lost_node(view: &View<'_>, node: &Node, attachment: &CsiAttachment) -> Option<Step> {
    if node.status == NodeStatus::Ready {
        return None;
    }
    if node.is_out_of_service() {
        return Some(Step::ForceDetach("the node is out of service"));
    }
    let is_unstaged = node.was_shut_down() && !node.facts.is_outdated && !is_reported(node, attachment);
    if is_unstaged && !users(view.state, attachment).any(Replica::is_active) {
        return Some(Step::ForceDetach("the node was shut down"));
    }
    let delay = forced_detach_delay(view.state, node, attachment)?;
    Some(match view.acks.since_lease_expiry(node.id) {
        Some(waited) if waited >= delay => Step::ForceDetach("the node has lost its lease"),
        Some(waited) => Step::Wait(delay - waited),
        None => Step::Wait(LEASE_CHECK_INTERVAL),
    })
}

/// Whether an attachment that its node has never been granted is no longer needed.
fn may_cancel(state: &State, node: &Node, attachment: &CsiAttachment) -> bool {
    // After a restore the disk may be attached already, and an attacher detaches only what it has tried to attach.
    let would_detach = state.recovery().is_none() || attachment.failure.is_some();
    let is_needed = users(state, attachment).any(Replica::is_active) || is_maintained(state, attachment);
    let must_yield = conflicting(state, &attachment.volume, node).is_some();
    would_detach && !is_reported(node, attachment) && (must_yield || !is_needed)
}

/// Whether a restore has left an attachment that the node cannot use: another node has one too, or the lost history may have detached it.
fn is_stale(state: &State, node: &Node, attachment: &CsiAttachment) -> bool {
    let Some(recovery) = state.recovery() else {
        return false;
    };
    let Some(report) = node.facts.csi.volume(&attachment.volume.id) else {
        return conflicting(state, &attachment.volume, node).is_some();
    };
    let is_serving = users(state, attachment).any(|replica| replica.observed.ready);
    attachment.since <= recovery.at && report.failure.is_some() && !is_serving
}

/// Whether the volume may have been staged at the node's last report.
fn is_reported(node: &Node, attachment: &CsiAttachment) -> bool {
    node.facts.csi.volume(&attachment.volume.id).is_some()
}

/// Whether a backup or a restore uses the attachment.
fn is_maintained(state: &State, attachment: &CsiAttachment) -> bool {
    state.csi_maintenance_node(&attachment.volume.claim) == Some(attachment.node)
}
