//! Grants the static addresses that nodes request for their standalone containers.
//!
//! **Invariant:** a new grant rewrites its network under a precondition, so two concurrent requests for an address cannot both commit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::object::Node;
use gantry_model::resource::{Kind, ResourceKey};
use gantry_state::{Key, Op, Precondition, State, Transaction};

/// Moves the addresses that `node` cannot have to its refused ones. The caller then adds the node to `transaction`.
pub(crate) fn grant(state: &State, node: &mut Node, transaction: &mut Transaction) {
    let known = state
        .node(node.id)
        .map_or(&[][..], |known| known.facts.attached.as_slice());
    let held: BTreeSet<(Ipv4Addr, &str)> = known
        .iter()
        .filter_map(|container| Some((container.static_address?, container.network.as_str())))
        .collect();
    let mut rewritten = BTreeSet::new();
    let mut refused = BTreeMap::new();
    for container in &mut node.facts.attached {
        let Some(address) = container.static_address else {
            continue;
        };
        if held.contains(&(address, container.network.as_str())) {
            continue;
        }
        if let Some(reason) = refusal(state, transaction, &container.network, address) {
            container.static_address = None;
            refused.insert(address, reason);
        } else if rewritten.insert(container.network.clone())
            && let Some(network) = state.resource(&ResourceKey::new(Kind::Network, "", &container.network))
        {
            let key = Key::Resource(network.key());
            let modified = state.modified(&key);
            transaction.require.push(Precondition::Unchanged { key, modified });
            transaction.ops.push(Op::put(network.clone()));
        }
    }
    node.facts.refused_addresses = refused;
}

/// Returns why a container cannot have the address.
fn refusal(state: &State, transaction: &Transaction, network: &str, address: Ipv4Addr) -> Option<String> {
    let Some(subnet) = state.network(network).and_then(|record| record.subnet) else {
        return Some("the network was not created with --subnet".to_string());
    };
    let edges = [Some(subnet.base()), subnet.address(subnet.size() - 1)];
    if !subnet.contains(address) || edges.contains(&Some(address)) {
        return Some(format!("it is not a host address of subnet {subnet}"));
    }
    if let Some(claimant) = state.claimants_of_vip(address.into()).next() {
        return Some(format!("already used by {}", claimant.object()));
    }
    let prefix = format!("{address}:");
    let holder = |node: &Node| {
        if node.address.starts_with(&prefix) {
            return Some(format!("it is the address of node {}", node.name));
        }
        let mut attached = node.facts.attached.iter();
        let container = attached.find(|attached_container| attached_container.static_address == Some(address))?;
        Some(format!(
            "already used by container {} on node {}",
            container.name, node.name
        ))
    };
    let pending = |op: &Op| {
        let node = op.object()?.as_node()?;
        holder(node)
    };
    state
        .nodes()
        .find_map(holder)
        .or_else(|| transaction.ops.iter().find_map(pending))
}
