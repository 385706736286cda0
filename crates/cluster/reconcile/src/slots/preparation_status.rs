//! Describes the images that nodes fetch for a service.

use std::collections::BTreeMap;

use gantry_model::object::Replica;
use gantry_model::plural;
use gantry_state::State;

/// Number of nodes whose progress a status lists.
const NODES_NAMED_MAX: usize = 8;

/// Describes why a node fails to prepare an image for the slot of one of these replicas.
pub(crate) fn failure(state: &State, replicas: &[&Replica]) -> Option<String> {
    let mut active = replicas.iter().filter(|replica| replica.is_active());
    let (node, report) = active.find_map(|replica| state.preparation_failure(replica))?;
    Some(format!(
        "node {node}: {}; the node keeps trying, and the running replicas keep serving",
        report.message
    ))
}

/// Describes how far each node is with the images for the slots of these replicas.
pub(crate) fn progress(state: &State, replicas: &[&Replica]) -> Option<String> {
    let mut by_node = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.is_active()) {
        if let Some((node, report)) = state.unprepared_image(replica) {
            by_node.insert(node, report.message.as_str());
        } else if let Some(message) = replica.observed.image_progress()
            && let Some(node) = replica.node.and_then(|id| state.node(id))
        {
            by_node.insert(node.name.as_str(), message);
        }
    }
    let named = by_node.iter().take(NODES_NAMED_MAX);
    let mut parts: Vec<String> = named.map(|(node, message)| format!("node {node}: {message}")).collect();
    if by_node.len() > NODES_NAMED_MAX {
        parts.push(format!("and {}", plural(by_node.len() - NODES_NAMED_MAX, "other node")));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}
