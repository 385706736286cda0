//! The volumes that a drain waits for or leaves behind, and what CSI volumes add to them.

use gantry_model::NodeId;
use gantry_model::csi::{CsiAttachment, CsiPhase};
use gantry_state::State;

use crate::csi_placement::inline_drivers;
use crate::{move_group, volumes};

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
    let is_unused = |attachment: &&CsiAttachment| {
        state
            .csi_users(&attachment.volume.id)
            .all(|user| user.node != Some(node))
    };
    state
        .csi_attachments_on(node)
        .filter(is_unused)
        .map(describe_detach)
        .collect()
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
