//! Validates what an agent declares about its node, so that a compromised node cannot attract replicas and their secrets.
//!
//! A rejected declaration is omitted from the stored facts. The node itself is still accepted, so its replicas keep
//! running.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::container::AttachedContainer;
use gantry_model::object::{Availability, NODE_CONDITIONS_MAX, Node, NodeFacts, check_provider_id};
use gantry_model::system_ports::host_of;
use gantry_model::{NodeId, Timestamp, TunnelKey};
use gantry_state::State;

/// Replaces the declared facts of `node` by the accepted ones and returns warnings for the operator.
pub(crate) fn validate(state: &State, node: &mut Node, now: Timestamp) -> Vec<String> {
    let known = state.node(node.id).map(|known| &known.facts);
    let mut warnings = Vec::new();
    if let Some(known) = known.filter(|known| known.labels != node.facts.labels) {
        if node.availability == Availability::Active {
            node.facts.labels.clone_from(&known.labels);
            warnings.push(format!(
                "ignored changed agent labels: run `gantry node cordon {}` and restart the agent to apply them",
                node.name
            ));
        } else {
            warnings.push("applied changed agent labels".to_string());
        }
    }
    if let Some(owner) = owner_of_new_key(state, node, known) {
        [node.facts.tunnel_key, node.facts.second_tunnel_key] = known.map(tunnel_keys).unwrap_or_default();
        warnings.push(format!(
            "ignored a WireGuard key that node {} has: reboot a cloned machine, or check whether either node is compromised",
            owner.name
        ));
    }
    warnings.extend(settle_provider_id(state, node, known));
    node.facts.volumes = volumes(state, node, known, now);
    let conditions = std::mem::take(&mut node.facts.conditions);
    node.facts.conditions = conditions.into_iter().take(NODE_CONDITIONS_MAX).collect();
    let earlier: BTreeSet<(Ipv4Addr, &str)> = known
        .into_iter()
        .flat_map(|known| &known.attached)
        .map(|container| (container.address, container.network.as_str()))
        .collect();
    let declared = std::mem::take(&mut node.facts.attached);
    let (accepted, refused): (Vec<_>, Vec<_>) = declared
        .into_iter()
        .partition(|container| may_attach(state, node, &earlier, container));
    let refused: BTreeSet<String> = refused.into_iter().map(|container| container.network).collect();
    node.facts.attached = accepted;
    node.facts.refused_networks = refused.into_iter().collect();
    warnings
}

/// Keeps a stored provider ID, and returns a warning if the declared one is ignored. An autoscaler deletes the machine that the ID names,
/// so a node must not take that of another.
fn settle_provider_id(state: &State, node: &mut Node, known: Option<&NodeFacts>) -> Option<String> {
    let stored = known.and_then(|known| known.provider_id.clone());
    let declared = std::mem::replace(&mut node.facts.provider_id, stored)?;
    if let Some(stored) = &node.facts.provider_id {
        return (*stored != declared)
            .then(|| format!("ignored --provider-id: to change it from {stored}, remove the node and join it again"));
    }
    if let Err(error) = check_provider_id(&declared) {
        return Some(format!("ignored --provider-id: {error}"));
    }
    if let Some(owner) = state
        .nodes()
        .find(|other| other.facts.provider_id.as_ref() == Some(&declared))
    {
        return Some(format!(
            "ignored --provider-id, which node {} has: correct it, or remove that node",
            owner.name
        ));
    }
    node.facts.provider_id = Some(declared);
    None
}

/// Returns the node that has a key which `node` newly declares. WireGuard identifies a peer by its key, so a copy would replace the owner's
/// endpoint and subnet on every other node. A machine that joins again without a reboot still has the keys of its former node.
fn owner_of_new_key<'a>(state: &'a State, node: &Node, known: Option<&NodeFacts>) -> Option<&'a Node> {
    let stored = known.map(tunnel_keys).unwrap_or_default();
    tunnel_keys(&node.facts)
        .into_iter()
        .filter(|key| key.is_some() && !stored.contains(key))
        .find_map(|key| {
            state.nodes().find(|other| {
                tunnel_keys(&other.facts).contains(&key) && host_of(&other.address) != host_of(&node.address)
            })
        })
}

fn tunnel_keys(facts: &NodeFacts) -> [Option<TunnelKey>; 2] {
    [facts.tunnel_key, facts.second_tunnel_key]
}

/// The node with the latest use of a volume gets the replicas that mount it. So a node may report a new use of a volume that another
/// node also has only if one of its own replicas mounts the volume. Otherwise the stored time stays, and a new volume ranks last.
fn volumes(state: &State, node: &Node, known: Option<&NodeFacts>, now: Timestamp) -> BTreeMap<String, Timestamp> {
    let mounted = std::cell::LazyCell::new(|| mounted_volumes(state, node.id));
    let is_elsewhere = |name: &String| {
        let mut others = state.nodes().filter(|other| other.id != node.id);
        others.any(|other| other.facts.volumes.contains_key(name))
    };
    let accepted = |name: &String, used_at: Timestamp| match known.and_then(|known| known.volumes.get(name)) {
        Some(stored) if used_at <= *stored => used_at,
        _ if mounted.contains(name) || !is_elsewhere(name) => used_at.min(now),
        stored => stored.copied().unwrap_or(Timestamp(0)),
    };
    let declared = node.facts.volumes.iter();
    declared
        .map(|(name, used_at)| (name.clone(), accepted(name, *used_at)))
        .collect()
}

/// Returns the names of the volumes that the replicas assigned to the node mount.
fn mounted_volumes(state: &State, node: NodeId) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for replica in state.replicas_on(node) {
        let spec = state.effective_spec(replica);
        let Some(spec) = spec else { continue };
        let mounts = spec.containers().flat_map(|container| &container.mounts);
        let volumes = mounts.filter_map(|mount| mount.kind.node_name());
        names.extend(volumes.map(|name| replica.slot.volume_name(name)));
    }
    names
}

/// A standalone container needs an address of its own node and a network that is user-defined or attachable. An accepted attachment
/// stays valid when the network's services change.
fn may_attach(state: &State, node: &Node, earlier: &BTreeSet<(Ipv4Addr, &str)>, attached: &AttachedContainer) -> bool {
    let network = &attached.network;
    let is_attachable = || {
        let mut attachments = state
            .network_users(network)
            .filter_map(|service| service.networks.get(network));
        attachments.any(|attachment| attachment.attachable)
    };
    node.subnet
        .standalone_range()
        .is_some_and(|pool| pool.contains(attached.address))
        && (earlier.contains(&(attached.address, network.as_str()))
            || state.network(network).is_some()
            || is_attachable())
}
