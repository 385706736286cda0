//! The events of attachments, and the findings of `gantry doctor` about CSI volumes and drivers.

use gantry_model::csi::{CsiFailure, CsiPhase};
use gantry_model::event::EventKind;
use gantry_model::hint;
use gantry_reconcile::attachments::fault;
use gantry_state::{Change, Op, State};

use super::writes::{record, reference};
use crate::volumes::retention::Finding;

/// Returns the event for the result of an attach or a detach. Of the failures in one phase, only the first has one.
pub(crate) fn event(change: &Change) -> Option<Op> {
    let [before, after] = change.csi_attachments();
    let before = before.filter(|attachment| !attachment.skips_attach)?;
    let node = &before.node_name;
    let (kind, message) = match after {
        None => (EventKind::Updated, format!("detached from node {node}")),
        Some(after) if before.phase == CsiPhase::Attaching && after.phase == CsiPhase::Attached => {
            (EventKind::Updated, format!("attached to node {node}"))
        }
        Some(after) => {
            let CsiFailure { call, message } = after.failure.as_ref().filter(|_| before.failure.is_none())?;
            let driver = &after.volume.id.driver;
            (
                EventKind::Warning,
                format!("driver {driver}: {call} for node {node}: {message}"),
            )
        }
    };
    Some(record(&before.volume, kind, &message))
}

/// Returns the attachments that a failed call or a lost node holds up, and the refused drivers.
#[must_use]
pub fn findings(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    for attachment in state.csi_attachments() {
        let volume = &attachment.volume;
        findings.extend(fault(state, attachment).map(|(reason, remedy)| {
            Finding {
                object: format!("volume {}", reference(volume).qualified_name()),
                reason: format!("driver {}: {reason}", volume.id.driver),
                remedy,
                is_blocking: state
                    .csi_users(&volume.id)
                    .any(|replica| replica.is_active() && !replica.observed.ready),
            }
        }));
    }
    for node in state.nodes() {
        let name = &node.name;
        findings.extend(node.facts.csi.refused_drivers.iter().map(|(driver, reason)| Finding {
            object: format!("node {name}"),
            reason: format!("driver {driver} is refused: {reason}"),
            remedy: hint!("correct that, and restart the agent of {name}"),
            is_blocking: false,
        }));
    }
    findings
}
