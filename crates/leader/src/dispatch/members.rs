//! Which nodes take part in which networks: those that have replicas there which have not ended, or containers run by hand.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use gantry_model::container::Attached;
use gantry_model::object::{Node, Replica, Service};
use gantry_model::{NodeId, ServiceId};
use gantry_state::State;

/// The networks that a node takes part in; in a large cluster there are more of these names than replicas, so they share memory.
pub type Networks = BTreeSet<Arc<str>>;

/// See the module.
#[derive(Debug, Default)]
pub struct Members {
    services: BTreeMap<ServiceId, Presence>,
    /// How many services and containers each node has on a network.
    nodes: HashMap<Arc<str>, BTreeMap<NodeId, u32>>,
    /// The same the other way round.
    networks: BTreeMap<NodeId, Networks>,
}

/// Where a service is.
#[derive(Debug, Default)]
struct Presence {
    networks: Vec<String>,
    /// How many replicas it has on each node that has any, in order of node.
    nodes: Vec<(NodeId, u32)>,
}

impl Members {
    /// As a state has them.
    pub fn of(state: &State) -> Self {
        let mut members = Self::default();
        for service in state.services() {
            members.join(service.id, Some(service));
        }
        for replica in state.replicas() {
            members.replace(None, Some(replica));
        }
        for node in state.nodes() {
            members.attach(None, Some(node));
        }
        members
    }

    /// The service is on the networks of this record from now on, or gone. Returns the nodes that it takes along.
    pub fn join(&mut self, id: ServiceId, record: Option<&Service>) -> Vec<NodeId> {
        let mut presence = self.services.remove(&id).unwrap_or_default();
        let nodes: Vec<NodeId> = presence.nodes.iter().map(|(node, _)| *node).collect();
        let mut networks: Vec<String> = record.iter().flat_map(|one| one.networks.keys()).cloned().collect();
        networks.shrink_to_fit();
        for node in &nodes {
            for network in &networks {
                self.enter_network(network, *node);
            }
            for network in &presence.networks {
                self.leave_network(network, *node);
            }
        }
        presence.networks = networks;
        self.services.insert(id, presence);
        self.forget_if_nowhere(id);
        nodes
    }

    fn forget_if_nowhere(&mut self, id: ServiceId) {
        if self
            .services
            .get(&id)
            .is_some_and(|one| one.networks.is_empty() && one.nodes.is_empty())
        {
            self.services.remove(&id);
        }
    }

    /// Nodes that take part in any network of the service.
    pub fn nodes_with(&self, service: ServiceId) -> impl Iterator<Item = NodeId> + '_ {
        let networks = self.services.get(&service).into_iter().flat_map(|one| &one.networks);
        let nodes = networks.filter_map(|network| self.nodes.get(network.as_str()));
        nodes.flat_map(BTreeMap::keys).copied()
    }

    /// The networks that the node takes part in.
    pub fn networks_of(&self, node: NodeId) -> Option<&Networks> {
        self.networks.get(&node)
    }

    /// A replica changed. Returns whether a node takes part in other networks now.
    pub fn replace(&mut self, before: Option<&Replica>, after: Option<&Replica>) -> bool {
        let place = |replica: Option<&Replica>| {
            let replica = replica.filter(|replica| replica.holds_resources())?;
            Some((replica.service, replica.node?))
        };
        let (before, after) = (place(before), place(after));
        if before == after {
            return false;
        }
        let left = before.is_some_and(|(service, node)| self.leave(service, node));
        let entered = after.is_some_and(|(service, node)| self.enter(service, node));
        left || entered
    }

    /// A node changed. Returns whether it takes part in other networks now, by the containers that people attached there.
    pub fn attach(&mut self, before: Option<&Node>, after: Option<&Node>) -> bool {
        let attached = |node: Option<&Node>| -> Vec<Attached> {
            let attached = node.map(|node| &node.facts.attached);
            attached.cloned().unwrap_or_default()
        };
        let Some(node) = before.or(after).map(|node| node.id) else {
            return false;
        };
        let (before, after) = (attached(before), attached(after));
        if before == after {
            return false;
        }
        let entered = after
            .iter()
            .filter(|one| self.enter_network(&one.network, node))
            .count();
        let left = before
            .iter()
            .filter(|one| self.leave_network(&one.network, node))
            .count();
        entered + left > 0
    }

    fn enter(&mut self, service: ServiceId, node: NodeId) -> bool {
        let nodes = &mut self.services.entry(service).or_default().nodes;
        match nodes.binary_search_by_key(&node, |(node, _)| *node) {
            Ok(place) => {
                nodes[place].1 += 1;
                return false;
            }
            Err(place) => nodes.insert(place, (node, 1)),
        }
        self.for_each_network(service, |members, network| members.enter_network(network, node))
    }

    /// Whether `act` gave news for any network of the service.
    fn for_each_network(&mut self, service: ServiceId, act: impl Fn(&mut Self, &str) -> bool) -> bool {
        let Some(networks) = self
            .services
            .get_mut(&service)
            .map(|one| std::mem::take(&mut one.networks))
        else {
            return false;
        };
        let news = networks.iter().filter(|network| act(self, network)).count();
        self.services.entry(service).or_default().networks = networks;
        news > 0
    }

    fn enter_network(&mut self, network: &str, node: NodeId) -> bool {
        let known = self.nodes.get_key_value(network);
        let name = known.map_or_else(|| Arc::from(network), |(name, _)| name.clone());
        let count = self.nodes.entry(name.clone()).or_default().entry(node).or_default();
        *count += 1;
        *count == 1 && self.networks.entry(node).or_default().insert(name)
    }

    fn leave(&mut self, service: ServiceId, node: NodeId) -> bool {
        let Some(Presence { nodes, .. }) = self.services.get_mut(&service) else {
            return false;
        };
        let Ok(place) = nodes.binary_search_by_key(&node, |(node, _)| *node) else {
            return false;
        };
        nodes[place].1 -= 1;
        if nodes[place].1 > 0 {
            return false;
        }
        nodes.remove(place);
        let left = self.for_each_network(service, |members, network| members.leave_network(network, node));
        self.forget_if_nowhere(service);
        left
    }

    fn leave_network(&mut self, network: &str, node: NodeId) -> bool {
        let Some(nodes) = self.nodes.get_mut(network) else {
            return false;
        };
        let Some(count) = nodes.get_mut(&node) else {
            return false;
        };
        *count -= 1;
        if *count > 0 {
            return false;
        }
        nodes.remove(&node);
        if nodes.is_empty() {
            self.nodes.remove(network);
        }
        if let Some(networks) = self.networks.get_mut(&node) {
            networks.remove(network);
            if networks.is_empty() {
                self.networks.remove(&node);
            }
        }
        true
    }
}
