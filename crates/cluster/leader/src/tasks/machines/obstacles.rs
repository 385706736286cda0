//! The reasons in the state for which an empty machine is not deleted. The agent is asked for the others.
//!
//! **Invariant:** in doubt, a machine stays. What a node reports about itself can keep its own machine, and deletes no other.

use gantry_model::object::{Availability, ImageRecord, Machine, Node, NodeStatus, Replica, Suspension};
use gantry_model::spec::LocalKind;
use gantry_model::system_ports::host_of;
use gantry_model::{NodeId, Timestamp};
use gantry_reconcile::usable_copies::describe_any_data;
use gantry_reconcile::{is_node_directory, keeps_writable_layers};
use gantry_scheduler::nodes_needed;
use gantry_state::State;

/// Returns whether the node has only global replicas, as after a consolidation.
pub(super) fn is_empty(state: &State, node: NodeId) -> bool {
    let mut holding = state.replicas_on(node).filter(|replica| replica.holds_resources());
    holding.all(|replica| replica.slot.index().is_none())
}

/// Returns a host path that a replica on the node can write to, or could.
pub(super) fn written_path(state: &State, node: NodeId) -> Option<String> {
    state.replicas_on(node).find_map(|replica| bind_source(state, replica))
}

fn bind_source(state: &State, replica: &Replica) -> Option<String> {
    let spec = state.effective_spec(replica)?;
    let spec = spec.with_submitted(&replica.extra.submitted_volumes, replica.slot);
    let found = spec
        .local_data(&replica.namespace)
        .find(|(kind, path)| *kind == LocalKind::Bind && !is_node_directory(*kind, path));
    found.map(|(_, path)| path)
}

/// Returns why the machine must not be deleted. `servers` are their addresses. It reads all volumes and images.
pub(super) fn find(state: &State, servers: &[String], machine: &Machine, node: &Node) -> Option<String> {
    if node.facts.runs_server || servers.iter().any(|server| host_of(server) == host_of(&node.address)) {
        return Some("it runs a server".to_string());
    }
    if let Some(path) = &machine.written_path {
        return Some(format!("it has had a writable bind mount of {path}"));
    }
    describe_any_data(state, node)
        .or_else(|| stopped_files(state, node))
        .or_else(|| last_image(state, node))
        .or_else(|| is_last_ingress(state, node).then(|| "it is the last node that runs the ingress".to_string()))
}

fn stopped_files(state: &State, node: &Node) -> Option<String> {
    let stopped = state.replicas_on(node.id).find(|replica| keeps_files(state, replica))?;
    Some(format!("it has the files of the stopped {}", stopped.object()))
}

/// Returns whether a user has stopped the service, and expects the files of its containers at the next start.
fn keeps_files(state: &State, replica: &Replica) -> bool {
    let suspension = state.service(replica.service).and_then(|service| service.suspension);
    suspension == Some(Suspension::Stopped) && keeps_writable_layers(state, replica)
}

fn last_image(state: &State, node: &Node) -> Option<String> {
    // A copy that is not pinned may be collected at any time.
    let is_safe = |image: &ImageRecord| {
        let mut holders = image.pinned_on.iter().filter_map(|id| state.node(*id));
        holders.any(|holder| takes_over(holder, node))
    };
    let held = state.images().filter(|image| image.nodes.contains(&node.id));
    let mut endangered = held.filter(|image| image.removing_since.is_none() && !is_safe(image));
    let image = endangered.find(|image| is_retained(state, image))?;
    let tag = state.tags().find(|tag| tag.digest == image.digest);
    let name = tag.map_or(&image.digest, |tag| &tag.reference);
    Some(format!("it has the last copy of the image {name}"))
}

/// A new image is referenced before it is pinned.
fn is_retained(state: &State, image: &ImageRecord) -> bool {
    let tagged = state.tags().map(|tag| &tag.digest);
    let mut referenced = tagged
        .chain(state.images_of_services())
        .chain(state.images_of_revisions());
    !image.pinned_on.is_empty() || referenced.any(|digest| *digest == image.digest)
}

/// Without an ingress node, no request could wake a sleeping service.
fn is_last_ingress(state: &State, node: &Node) -> bool {
    let Some(rule) = state.cluster().map(|cluster| cluster.config.ingress_nodes) else {
        return false;
    };
    rule.includes(node)
        && state.all_claimants().any(|claimant| claimant.rules().next().is_some())
        && !state
            .nodes()
            .any(|other| rule.includes(other) && takes_over(other, node))
}

fn takes_over(other: &Node, leaving: &Node) -> bool {
    other.id != leaving.id && other.status == NodeStatus::Ready && other.availability != Availability::Drain
}

/// Returns whether the cluster's headroom for node failures needs all of its empty nodes.
pub(super) fn is_spare(state: &State, now: Timestamp) -> bool {
    let headroom = state
        .cluster()
        .map_or(0, |cluster| cluster.config.consolidation.headroom);
    let empty = state
        .nodes()
        .filter(|node| node.is_schedulable() && is_empty(state, node.id));
    headroom > 0 && empty.count() <= nodes_needed(state, headroom, now).spare
}
