//! Node selection for the registry.

use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, NodeId};
use gantry_proto::internal::Holder;
use gantry_registry_server::{Code, RegistryError};
use gantry_state::State;

use super::contents::rendezvous_order;

pub(crate) fn holder(node: &Node) -> Holder {
    Holder {
        node: node.id.to_string(),
        address: node.address.clone(),
    }
}

/// Returns the candidate nodes for new content with the given key, best first. Paused and draining nodes come last.
pub(super) fn storage_candidates<'a>(state: &'a State, key: &str) -> Vec<&'a Node> {
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    let mut ready = rendezvous_order(ready, key);
    ready.sort_by_key(|node| !node.is_schedulable());
    ready
}

/// Returns the node if it is ready.
pub(super) fn ready(state: &State, id: NodeId) -> Result<&Node, RegistryError> {
    let node = state.node(id).filter(|node| node.status == NodeStatus::Ready);
    node.ok_or_else(|| RegistryError::new(Code::Unavailable, "the node that holds the upload is unavailable"))
}

/// Returns the error for a push to a cluster without ready nodes.
pub(super) fn no_ready_node() -> RegistryError {
    let error = ApiError::unavailable("registry", "no ready node is available for storage")
        .hint("start an agent with `gantry agent --join`");
    RegistryError::from(error)
}
