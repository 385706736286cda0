//! Network membership of services and nodes. A node is a member of a network if it has a non-terminated replica or a
//! standalone container on it.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::id_map::IdMap;
use gantry_model::object::{Node, Replica};
use gantry_model::{NodeId, ServiceId, SmallMap, Text};
use gantry_state::{Claimant, Frontend, State};

use super::targets::is_host_pod;

/// An interned network name, valid while the network has members. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NetworkId(u64);

/// The networks of which a node is a member.
pub type Networks = SmallMap<NetworkId, ()>;

/// An index of network membership.
#[derive(Debug, Default)]
pub struct Members {
    services: IdMap<ServiceId, Presence>,
    index: NetworkIndex,
}

/// The networks and nodes of a service.
#[derive(Debug, Default)]
struct Presence {
    networks: Box<[NetworkId]>,
    /// Replica count per node.
    nodes: Counts,
}

#[derive(Debug, Default)]
struct NetworkIndex {
    ids: BTreeMap<Text, NetworkId>,
    last_id: u64,
    networks: IdMap<NetworkId, Network>,
    by_node: IdMap<NodeId, Networks>,
}

#[derive(Debug, Default)]
struct Network {
    name: Text,
    services: BTreeSet<ServiceId>,
    /// Number of services and containers that each node has on the network.
    nodes: Counts,
}

#[derive(Debug, Default)]
struct Counts(SmallMap<NodeId, u32>);

/// Returns the service and node of a replica that makes its node a member of networks.
fn place(replica: &Replica) -> Option<(ServiceId, NodeId)> {
    let node = replica.node.filter(|_| replica.holds_resources())?;
    Some((replica.service, node))
}

impl Counts {
    /// Counts the nodes of entries that are sorted by node.
    fn of<T>(entries: &[(T, NodeId)]) -> Self {
        let runs = entries.chunk_by(|first, other| first.1 == other.1);
        let counts = runs.map(|run| (run[0].1, u32::try_from(run.len()).unwrap_or(u32::MAX)));
        Self(counts.collect())
    }

    /// Increments the node's count. Returns whether it was zero.
    fn add(&mut self, node: NodeId) -> bool {
        let known = self.0.get_mut(&node).map(|count| *count += 1);
        known.is_none() && self.0.insert(node, 1).is_none()
    }

    /// Decrements the node's count. Returns whether it reached zero.
    fn remove(&mut self, node: NodeId) -> bool {
        let Some(count) = self.0.get_mut(&node) else {
            return false;
        };
        *count -= 1;
        *count == 0 && self.0.remove(&node).is_some()
    }
}

impl Members {
    /// Builds the index from a state.
    pub fn of(state: &State) -> Self {
        let mut members = Self::default();
        for frontend in state.all_claimants().filter_map(Claimant::frontend) {
            members.join(frontend.id, Some(frontend));
        }
        members.place_all(state.replicas().filter_map(place).collect());
        for node in state.nodes() {
            members.attach(None, Some(node));
        }
        members
    }

    /// Adds all replicas to an index that has no nodes yet. Adding them one by one would copy three maps for each.
    fn place_all(&mut self, mut places: Vec<(ServiceId, NodeId)>) {
        places.sort_unstable();
        let mut memberships: Vec<(NetworkId, NodeId)> = Vec::with_capacity(places.len());
        for same_service in places.chunk_by(|first, other| first.0 == other.0) {
            let presence = self.services.entry(same_service[0].0).or_default();
            presence.nodes = Counts::of(same_service);
            for network in &presence.networks {
                memberships.extend(presence.nodes.0.keys().map(|node| (*network, *node)));
            }
        }
        memberships.sort_unstable();
        let mut by_node: IdMap<NodeId, Vec<(NetworkId, ())>> = IdMap::default();
        for same_network in memberships.chunk_by(|first, other| first.0 == other.0) {
            let id = same_network[0].0;
            let nodes = Counts::of(same_network);
            for node in nodes.0.keys() {
                by_node.entry(*node).or_default().push((id, ()));
            }
            self.index.networks.entry(id).or_default().nodes = nodes;
        }
        self.index.by_node = by_node
            .into_iter()
            .map(|(node, networks)| (node, Networks::from_iter(networks)))
            .collect();
    }

    /// Sets a frontend's networks, or clears them if it was deleted. Returns the nodes that run the service that owns it.
    pub fn join(&mut self, id: ServiceId, record: Option<Frontend<'_>>) -> Vec<NodeId> {
        let presence = self.services.entry(id).or_default();
        let index = &mut self.index;
        let nodes: Vec<NodeId> = presence.nodes.0.keys().copied().collect();
        // A pod on the host network uses the names and virtual IPs of the pod network through its node.
        let is_guest = |frontend: &Frontend<'_>| {
            frontend.owner().is_some_and(|service| is_host_pod(&service.spec))
                && !frontend.networks.contains_key(POD_NETWORK)
        };
        let names = record
            .iter()
            .flat_map(|service| service.networks.keys())
            .map(String::as_str);
        let names = names.chain(record.filter(is_guest).map(|_| POD_NETWORK));
        let before = std::mem::replace(&mut presence.networks, names.map(|name| index.id(name)).collect());
        for &network in presence.networks.iter().filter(|network| !before.contains(network)) {
            index.edit(network, |network| network.services.insert(id));
            for node in &nodes {
                index.enter(network, *node);
            }
        }
        for &network in before.iter().filter(|network| !presence.networks.contains(network)) {
            for node in &nodes {
                index.leave(network, *node);
            }
            index.edit(network, |network| network.services.remove(&id));
        }
        self.remove_if_unused(id);
        nodes
    }

    fn remove_if_unused(&mut self, id: ServiceId) {
        if self
            .services
            .get(&id)
            .is_some_and(|presence| presence.networks.is_empty() && presence.nodes.0.is_empty())
        {
            self.services.remove(&id);
        }
    }

    /// The networks of a service.
    pub fn of_service(&self, service: ServiceId) -> &[NetworkId] {
        self.services.get(&service).map_or(&[], |presence| &presence.networks)
    }

    /// The services on a network.
    pub fn on(&self, network: NetworkId) -> impl Iterator<Item = ServiceId> + '_ {
        self.index
            .networks
            .get(&network)
            .into_iter()
            .flat_map(|members| &members.services)
            .copied()
    }

    /// Returns the member nodes of the service's networks.
    pub fn nodes_with(&self, service: ServiceId) -> impl Iterator<Item = NodeId> + '_ {
        let networks = self
            .of_service(service)
            .iter()
            .filter_map(|id| self.index.networks.get(id));
        networks.flat_map(|network| network.nodes.0.keys()).copied()
    }

    /// Returns the networks of which the node is a member.
    pub fn networks_of(&self, node: NodeId) -> Option<&Networks> {
        self.index.by_node.get(&node)
    }

    /// Applies a replica's change. Returns whether a node's membership changed.
    pub fn replace(&mut self, before: Option<&Replica>, after: Option<&Replica>) -> bool {
        let before = before.and_then(place);
        let after = after.and_then(place);
        if before == after {
            return false;
        }
        let mut has_changed = false;
        if let Some((service, node)) = before
            && let Some(presence) = self.services.get_mut(&service)
            && presence.nodes.remove(node)
        {
            for network in &presence.networks {
                has_changed |= self.index.leave(*network, node);
            }
            self.remove_if_unused(service);
        }
        if let Some((service, node)) = after
            && let presence = self.services.entry(service).or_default()
            && presence.nodes.add(node)
        {
            for network in &presence.networks {
                has_changed |= self.index.enter(*network, node);
            }
        }
        has_changed
    }

    /// Applies a change to a node's standalone containers. Returns whether its membership changed.
    pub fn attach(&mut self, before: Option<&Node>, after: Option<&Node>) -> bool {
        let mut has_changed = false;
        for (node, act) in [after, before]
            .into_iter()
            .zip([NetworkIndex::enter, NetworkIndex::leave])
        {
            let Some(node) = node else { continue };
            for container in &node.facts.attached {
                let network = self.index.id(&container.network);
                has_changed |= act(&mut self.index, network, node.id);
            }
        }
        has_changed
    }
}

impl NetworkIndex {
    fn id(&mut self, name: &str) -> NetworkId {
        *self.ids.entry(name.into()).or_insert_with_key(|name| {
            self.last_id += 1;
            self.networks.entry(NetworkId(self.last_id)).or_default().name = name.clone();
            NetworkId(self.last_id)
        })
    }

    /// Edits a network, and removes it if it has no members left.
    fn edit(&mut self, id: NetworkId, edit: impl FnOnce(&mut Network) -> bool) -> bool {
        let Some(network) = self.networks.get_mut(&id) else {
            return false;
        };
        let result = edit(network);
        if network.services.is_empty() && network.nodes.0.is_empty() {
            self.ids.remove(&network.name);
            self.networks.remove(&id);
        }
        result
    }

    /// Returns whether the node became a member.
    fn enter(&mut self, id: NetworkId, node: NodeId) -> bool {
        self.edit(id, |network| network.nodes.add(node))
            && self.by_node.entry(node).or_default().insert(id, ()).is_none()
    }

    /// Returns whether the node ceased to be a member.
    fn leave(&mut self, id: NetworkId, node: NodeId) -> bool {
        let has_left = self.edit(id, |network| network.nodes.remove(node));
        if has_left && let Some(networks) = self.by_node.get_mut(&node) {
            networks.remove(&id);
            if networks.is_empty() {
                self.by_node.remove(&node);
            }
        }
        has_left
    }
}
