//! Node selection for the registry.

use gantry_leader::image_nodes::{owner_of, storage_nodes};
use gantry_model::NodeId;
use gantry_model::object::{Node, NodeStatus};
use gantry_proto::internal::Holder;
use gantry_registry_server::{Code, RegistryError};
use gantry_scheduler::Tenant;
use gantry_state::State;

use super::contents::rendezvous_order;

pub(crate) fn holder(node: &Node) -> Holder {
    Holder {
        node: node.id.to_string(),
        address: node.address.clone(),
    }
}

/// Returns the candidate nodes for new content of a repository, best first. Paused and draining nodes come last.
pub(super) fn storage_candidates<'a>(state: &'a State, repository: &str) -> Vec<&'a Node> {
    let owner = owner_of(repository);
    let tenant = Tenant::of_owner(state, owner.as_ref());
    let mut ready = rendezvous_order(storage_nodes(state, tenant), repository);
    ready.sort_by_key(|node| !node.is_schedulable());
    ready
}

/// Returns the node if it is ready.
pub(super) fn ready(state: &State, id: NodeId) -> Result<&Node, RegistryError> {
    let node = state.node(id).filter(|node| node.status == NodeStatus::Ready);
    node.ok_or_else(|| RegistryError::new(Code::Unavailable, "the node that holds the upload is unavailable"))
}

/// Returns the error for a push to a repository that has no [`storage_candidates`].
pub(super) fn no_ready_node(state: &State, repository: &str) -> RegistryError {
    let owner = owner_of(repository);
    RegistryError::from(Tenant::of_owner(state, owner.as_ref()).no_ready_node("to store images on"))
}
