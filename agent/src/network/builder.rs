//! Converts assignment sets into the input of the network plan, reusing what has not changed since the previous set.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_lifecycle::AssignmentSet;
use gantry_model::assignment::{PeerAssignment, ReplicaAssignment};
use gantry_model::{NodeId, ReplicaId, ServiceId};
use gantry_netplan::{NodeNetwork, Peer};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// The last network, and what it was built from.
#[derive(Default)]
pub(crate) struct NetworkBuilder {
    network: Option<NodeNetwork>,
    peers: OrdMap<NodeId, Arc<PeerAssignment>>,
    replicas: OrdMap<ReplicaId, Arc<ReplicaAssignment>>,
    terminated: BTreeSet<ReplicaId>,
}

impl NetworkBuilder {
    /// Returns the network of a set, or `None` if the set lacks the node. Terminated replicas are omitted, because their addresses
    /// may have been reassigned.
    pub(crate) fn build(&mut self, set: &AssignmentSet, terminated: BTreeSet<ReplicaId>) -> Option<NodeNetwork> {
        let mut network = NodeNetwork::new(set.node()?);
        if let Some(last) = self.network.take() {
            network.peers = last.peers;
            network.services = last.services;
            network.replicas = last.replicas;
            network.transitional = last.transitional;
            network.held_ports = last.held_ports;
        }
        if !self.peers.ptr_eq(set.peers()) {
            self.peers = set.peers().clone();
            network.peers = self.peers.iter().map(|(id, peer)| (*id, Peer::from(&**peer))).collect();
        }
        let outdated = self.outdated_services(&network, set, &terminated);
        network.services = set.services().clone();
        if !outdated.is_empty() {
            for replica in self
                .replicas
                .values()
                .filter(|replica| outdated.contains(&replica.service))
            {
                network.remove_replica(replica.id);
            }
            for replica in set.replicas().filter(|replica| outdated.contains(&replica.service)) {
                if !terminated.contains(&replica.id) {
                    network.add_replica(replica);
                }
            }
        }
        self.replicas = set.replicas_by_id().clone();
        self.terminated = terminated;
        self.network = Some(network.clone());
        Some(network)
    }

    /// Returns the services whose local replicas may differ from those in `last`.
    fn outdated_services(
        &self,
        last: &NodeNetwork,
        set: &AssignmentSet,
        terminated: &BTreeSet<ReplicaId>,
    ) -> BTreeSet<ServiceId> {
        let with_other_replicas = self.replicas.diff(set.replicas_by_id()).map(|item| match item {
            DiffItem::Add(_, replica) | DiffItem::Remove(_, replica) | DiffItem::Update { new: (_, replica), .. } => {
                replica.service
            }
        });
        let with_other_networks = last.services.diff(set.services()).filter_map(|item| match item {
            DiffItem::Add(id, _) | DiffItem::Remove(id, _) => Some(*id),
            DiffItem::Update { old, new } => (old.1.networks != new.1.networks).then_some(*new.0),
        });
        let ended = self.terminated.symmetric_difference(terminated);
        let with_other_phases = ended.filter_map(|id| Some(set.replica(*id)?.service));
        with_other_replicas
            .chain(with_other_networks)
            .chain(with_other_phases)
            .collect()
    }
}
