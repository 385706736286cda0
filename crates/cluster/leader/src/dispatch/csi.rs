//! The CSI drivers and attachments in a node's assignment.

use std::collections::BTreeSet;

use gantry_model::NodeId;
use gantry_model::csi::{CsiAssignment, CsiAttachment, CsiPhase};
use gantry_model::object::Node;
use gantry_reconcile::attachments::is_withheld;
use gantry_state::{Change, State};

/// Returns what a node needs to use CSI volumes; `None` if it has no driver and no attachment.
#[must_use]
pub fn csi_assignment(state: &State, node: &Node) -> Option<CsiAssignment> {
    let report = &node.facts.csi;
    let drivers = report.drivers.keys().map(|name| (name.clone(), state.csi_driver(name)));
    let attachments = state.csi_attachments_on(node.id);
    let assignment = CsiAssignment {
        drivers: drivers.collect(),
        refused_drivers: report.refused_drivers.clone(),
        attachments: attachments
            .map(|attachment| as_granted(state, node, attachment))
            .collect(),
    };
    (assignment != CsiAssignment::default()).then_some(assignment)
}

/// After a restore, a node does not learn that a volume is attached while another may have it.
fn as_granted(state: &State, node: &Node, attachment: &CsiAttachment) -> CsiAttachment {
    let mut granted = attachment.clone();
    if granted.phase == CsiPhase::Attached && state.recovery().is_some() && is_withheld(state, &granted.volume, node) {
        granted.phase = CsiPhase::Attaching;
    }
    granted
}

/// Returns the nodes whose [`csi_assignment`] a change may affect, apart from a node that is itself changed.
pub(super) fn affected_nodes(state: &State, change: &Change) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    let [before, after] = change.csi_attachments();
    if let Some(attachment) = after.or(before) {
        nodes.insert(attachment.node);
        if state.recovery().is_some() && before.is_some() != after.is_some() {
            nodes.extend(state.csi_attachments_of(&attachment.volume.id).map(|other| other.node));
        }
    }
    if let Some(driver) = change.csi_driver() {
        let with_driver = state.nodes().filter(|node| node.facts.csi.drivers.contains_key(driver));
        nodes.extend(with_driver.map(|node| node.id));
    }
    let former = change.before.as_ref().and_then(|object| object.as_node());
    if former.is_some_and(|node| node.facts.is_outdated) {
        nodes.extend(state.csi_attachments().map(|attachment| attachment.node));
    }
    nodes
}
