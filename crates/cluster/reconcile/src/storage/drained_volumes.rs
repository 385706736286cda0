//! The volumes that a drain waits for or leaves behind, and what CSI volumes and spare copies add to them.

use gantry_model::NodeId;
use gantry_model::csi::{CsiAttachment, CsiPhase};
use gantry_model::object::Node;
use gantry_model::volume_move::VolumeMove;
use gantry_state::State;

use crate::storage::csi_placement::inline_drivers;
use crate::storage::move_group::MoveGroup;
use crate::storage::usable_copies::SpareCopy;
use crate::storage::{move_group, volumes};

/// Data that is still on a drained node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainedVolume {
    /// The key of its record.
    pub key: String,
    /// Human-readable state, such as `volume shop_data (shop/db): waiting to be moved`.
    pub reason: String,
    /// It cannot move, or no node can take it.
    pub stays: bool,
}

/// Whether a replica with CSI volumes stays on a drained node for its node-local data.
pub(crate) fn has_pinned_user(state: &State, node: NodeId) -> bool {
    let mut users = state.replicas_on(node).filter(|replica| {
        replica.csi_volumes().next().is_some()
            || state
                .effective_spec(replica)
                .is_some_and(|spec| inline_drivers(&spec).next().is_some())
    });
    users.any(|user| volumes::explain(state, user).is_some()) && !move_group::has_leaving_volumes(state, node)
}

/// Returns the attachments that a drain waits for. Those with users are left out, since it waits for these or leaves them running.
pub(crate) fn left_to_detach(state: &State, node: NodeId) -> Vec<DrainedVolume> {
    state
        .csi_attachments_on(node)
        .filter(|attachment| is_unused_on(state, attachment, node))
        .map(describe_detach)
        .collect()
}

/// Whether no replica on the node uses the attached volume.
fn is_unused_on(state: &State, attachment: &CsiAttachment, node: NodeId) -> bool {
    state
        .csi_users(&attachment.volume.id)
        .all(|user| user.node != Some(node))
}

fn describe_detach(attachment: &CsiAttachment) -> DrainedVolume {
    let volume = &attachment.volume;
    let failure = attachment
        .failure
        .as_ref()
        .map(|failure| format!(": {}: {}", failure.call, failure.message));
    let action = match attachment.phase {
        CsiPhase::Attached | CsiPhase::Releasing => "unmount",
        CsiPhase::Attaching | CsiPhase::Detaching => "detach",
    };
    DrainedVolume {
        key: attachment.key(),
        reason: format!(
            "volume {}: waiting for driver {} to {action} it{}",
            volume.name,
            volume.id.driver,
            failure.unwrap_or_default()
        ),
        stays: false,
    }
}

/// Returns the spare copies that the node must not be switched off with: the last ones, and unless it keeps its volumes, the standby
/// copies that no other node has replaced yet.
pub(crate) fn needed_copies(state: &State, node: &Node) -> Vec<DrainedVolume> {
    let mut needed = Vec::new();
    for spare in SpareCopy::on(state, node) {
        if spare.is_last(state) {
            needed.push(DrainedVolume {
                key: spare.volume.key.clone(),
                reason: format!(
                    "{}: it may be the last copy, so it stays",
                    spare.describe_as_last(state)
                ),
                stays: true,
            });
        } else if let Some(record) = spare.protects(state).filter(|_| move_group::is_evacuating(node)) {
            needed.push(describe_replacement(state, &spare, record));
        }
    }
    needed
}

/// Describes how far another node has taken over a standby copy. `record` is the volume's current standby copy.
fn describe_replacement(state: &State, spare: &SpareCopy<'_>, record: &VolumeMove) -> DrainedVolume {
    let target = state.node_name(record.transfer.target);
    let progress = if record.transfer.target == spare.node.id {
        MoveGroup::to_replace(state, spare.volume)
            .and_then(|group| group.choose_standby(state, Some(spare.node.id)))
            .map(|_| "waiting to be replaced".to_string())
            .map_err(|error| format!("cannot be replaced: {error}"))
    } else if let Some(failure) = &record.failure {
        Err(format!("its successor on node {target} is failing: {failure}"))
    } else {
        Ok(format!("waiting until node {target} has a complete copy"))
    };
    let stays = progress.is_err();
    let (Ok(reason) | Err(reason)) = progress;
    DrainedVolume {
        key: spare.volume.key.clone(),
        reason: format!("{spare}: {reason}"),
        stays,
    }
}
