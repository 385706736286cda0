//! Queries about the attachments of CSI volumes: what keeps a node from getting one, and when one may be taken from a lost node.
//! See `docs/design/csi.md`.
//!
//! Out of scope: changing attachments (`leader/src/attachments`).

use gantry_model::claim_volumes::claim_of;
use gantry_model::csi::{CsiAttachment, CsiFailure, CsiPhase, CsiVolume};
use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::object::{Node, Replica};
use gantry_model::phase::Desired;
use gantry_model::{DurationMs, Hint, hint};
use gantry_state::State;

use crate::slots::fence;

/// Iterates over the replicas that may be using an attachment.
pub fn users<'a>(state: &'a State, attachment: &'a CsiAttachment) -> impl Iterator<Item = &'a Replica> {
    let of_volume = state.csi_users(&attachment.volume.id);
    of_volume.filter(|replica| replica.node == Some(attachment.node))
}

/// Returns a node that may have got a single-node volume in the history that a restore has lost, and has not reported since.
#[must_use]
pub fn unreported_node<'a>(state: &'a State, volume: &CsiVolume) -> Option<&'a Node> {
    if volume.is_multi_node || state.recovery().is_none() {
        return None;
    }
    // It may have got the driver in that history too.
    state
        .nodes()
        .find(|node| node.facts.is_outdated && !node.is_out_of_service())
}

/// Returns an attachment to another node that excludes one to `node`.
#[must_use]
pub fn conflicting<'a>(state: &'a State, volume: &CsiVolume, node: &Node) -> Option<&'a CsiAttachment> {
    let mut others = state
        .csi_attachments_of(&volume.id)
        .filter(|other| other.node != node.id);
    others.find(|other| !(volume.is_multi_node && other.volume.is_multi_node))
}

/// Returns whether another node may have the volume, so that `node` must not get it.
#[must_use]
pub fn is_withheld(state: &State, volume: &CsiVolume, node: &Node) -> bool {
    conflicting(state, volume, node).is_some() || unreported_node(state, volume).is_some()
}

/// Returns how long after the expiry of its lease a node may lose an attachment without its consent. `None` if the detach would not
/// cut off its access, or a replica there has no lease or is not evicted yet.
#[must_use]
pub fn forced_detach_delay(state: &State, node: &Node, attachment: &CsiAttachment) -> Option<DurationMs> {
    if !detach_fences(state, attachment) {
        return None;
    }
    users(state, attachment).try_fold(DurationMs::ZERO, |longest, replica| {
        let wait = fence::wait(state, node, replica)?;
        (replica.desired >= Desired::Stop).then_some(longest.max(wait))
    })
}

fn detach_fences(state: &State, attachment: &CsiAttachment) -> bool {
    !attachment.skips_attach && state.csi_driver(&attachment.volume.id.driver).detach_fences
}

/// Explains why the node of a placed replica may not mount one of its volumes yet.
#[must_use]
pub fn explain_attachment(state: &State, replica: &Replica) -> Option<Explanation> {
    if !replica.is_active() || replica.observed.ready {
        return None;
    }
    replica.csi_volumes().find_map(|volume| {
        let node = state.node(replica.node?).filter(|node| state.is_ready(node.id))?;
        let (reason, hint) = obstacle(state, volume, node)?;
        let summary = about_volume(volume, &reason);
        Some(Explanation::new(WaitReason::Volume, summary, hint))
    })
}

/// Describes a call that fails for a volume of a ready replica, such as an expansion, with the remedy.
pub(crate) fn explain_mounted(state: &State, replica: &Replica) -> Option<(String, Hint)> {
    replica.csi_volumes().find_map(|volume| {
        let node = replica
            .node
            .filter(|node| replica.is_active() && replica.observed.ready && state.is_ready(*node))?;
        let (reason, hint) = fault(state, state.csi_attachment(&volume.id, node)?)?;
        Some((about_volume(volume, &reason), hint))
    })
}

fn about_volume(volume: &CsiVolume, reason: &str) -> String {
    let name = claim_of(&volume.claim).map_or_else(|| volume.name.clone(), |(_, claim)| claim);
    format!("volume {name}: driver {}: {reason}", volume.id.driver)
}

fn obstacle(state: &State, volume: &CsiVolume, node: &Node) -> Option<(String, Hint)> {
    let name = &node.name;
    if let Some(refusal) = node.facts.csi.refused_drivers.get(&volume.id.driver) {
        let hint = hint!("correct that, and restart the agent of {name}");
        return Some((format!("refused on node {name}: {refusal}"), hint));
    }
    if !node.facts.csi.drivers.contains_key(&volume.id.driver) {
        let hint = hint!("check the driver's pod on {name}");
        return Some((format!("not registered on node {name}"), hint));
    }
    if let Some(silent) = unreported_node(state, volume) {
        let reason = format!(
            "node {} may have the volume, and has not reported since the restore",
            silent.name
        );
        return Some((reason, fence::out_of_service_hint(silent)));
    }
    let own = state.csi_attachment(&volume.id, node.id);
    match conflicting(state, volume, node).or(own) {
        None => Some((format!("attaching to node {name}"), Hint::default())),
        Some(attachment) if attachment.node == node.id && attachment.phase == CsiPhase::Attached => None,
        Some(attachment) => Some(fault(state, attachment).unwrap_or_else(|| progress(attachment))),
    }
}

/// Describes the failed call or the lost node that holds up an attachment, with the remedy.
#[must_use]
pub fn fault(state: &State, attachment: &CsiAttachment) -> Option<(String, Hint)> {
    let name = &attachment.node_name;
    if let Some(CsiFailure { call, message }) = &attachment.failure {
        let hint = "see the logs of the driver's controller; the call is retried";
        return Some((format!("{call} for node {name}: {message}"), hint.into()));
    }
    if matches!(attachment.phase, CsiPhase::Attaching | CsiPhase::Detaching) {
        return None;
    }
    let node = state.node(attachment.node)?;
    if !state.is_ready(node.id) {
        let outlook = if !detach_fences(state, attachment) {
            "a detach is not known to cut off its access"
        } else if users(state, attachment).any(|replica| fence::wait(state, node, replica).is_none()) {
            "a replica without a lease may still be writing"
        } else {
            "it is detached once the replicas there must have stopped"
        };
        let reason = format!("still attached to node {name}, which is down: {outlook}");
        return Some((reason, fence::out_of_service_hint(node)));
    }
    let CsiFailure { call, message } = node.facts.csi.volume(&attachment.volume.id)?.failure.as_ref()?;
    let hint = hint!("see the logs of the driver's pod on {name}; the call is retried");
    Some((format!("{call} on node {name}: {message}"), hint))
}

/// Describes what an attachment without a fault waits for.
fn progress(attachment: &CsiAttachment) -> (String, Hint) {
    const CHECK_CONTROLLER: &str = "if this lasts, check the driver's controller and its attacher";
    let (reason, hint) = match attachment.phase {
        CsiPhase::Attaching => ("waiting for ControllerPublishVolume for", CHECK_CONTROLLER),
        CsiPhase::Attached => (
            "still in use on",
            "only one node can have the volume: stop what uses it there",
        ),
        CsiPhase::Releasing => (
            "waiting for NodeUnstageVolume on",
            "if this lasts, check the driver's pod there",
        ),
        CsiPhase::Detaching => ("waiting for ControllerUnpublishVolume for", CHECK_CONTROLLER),
    };
    (format!("{reason} node {}", attachment.node_name), hint.into())
}
