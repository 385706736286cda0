//! What this node knows about the cluster.

use std::sync::Arc;

use gantry_model::assignment::{
    FrontendAssignment, GatewayAssignment, NodeAssignment, PeerAssignment, PodAssignment, ReplicaAssignment,
    RouteAssignment,
};
use gantry_model::object::{DataRecord, LABEL_INGRESS, reserved_for};
use gantry_model::phase::Desired;
use gantry_model::resource::Isolation;
use gantry_model::{DataId, Name, NodeId, ReplicaId, ServiceId};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use gantry_lifecycle::AssignmentSet;

/// The cluster data cached on this node, from the assignment set.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterView {
    /// This node, or `None` before the first full set.
    pub node: Option<NodeAssignment>,
    /// Configs and secrets.
    pub data: OrdMap<DataId, Arc<DataRecord>>,
    /// All assigned replicas, including those that are stopping.
    pub replicas: OrdMap<ReplicaId, Arc<ReplicaAssignment>>,
    /// Services that this node can route to.
    pub services: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    /// The other nodes.
    pub peers: OrdMap<NodeId, Arc<PeerAssignment>>,
    /// The stored routes, if this node runs the ingress.
    pub routes: OrdMap<ServiceId, Arc<RouteAssignment>>,
    /// The gateways.
    pub gateways: OrdMap<ServiceId, Arc<GatewayAssignment>>,
}

impl ClusterView {
    /// Extracts the view from an assignment set.
    #[must_use]
    pub fn of(set: &AssignmentSet) -> Self {
        Self {
            node: set.node().cloned(),
            data: set.data().clone(),
            replicas: set.replicas_by_id().clone(),
            services: set.services().clone(),
            peers: set.peers().clone(),
            routes: set.routes().clone(),
            gateways: set.gateways().clone(),
        }
    }

    /// Returns what a namespace has been given, if it is isolated.
    #[must_use]
    pub fn isolation(&self, namespace: &Name) -> Option<&Isolation> {
        self.node.as_ref()?.isolated.get(namespace)
    }

    /// Returns whether this node is reserved, and not for the namespace.
    #[must_use]
    pub fn is_reserved_for_others(&self, namespace: &Name) -> bool {
        let tenants = Vec::from_iter(self.node.iter().flat_map(|node| reserved_for(&node.labels)));
        !tenants.is_empty() && !tenants.contains(&namespace.as_str())
    }

    /// Returns the latest assignment of a pod.
    #[must_use]
    pub fn pod(&self, id: ReplicaId) -> Option<&Arc<PodAssignment>> {
        self.replicas.get(&id)?.pod.as_ref()
    }

    /// Iterates over the replicas that the leader wants to run.
    pub fn running(&self) -> impl Iterator<Item = &ReplicaAssignment> {
        let replicas = self.replicas.values().map(Arc::as_ref);
        replicas.filter(|replica| replica.desired == Desired::Run)
    }

    /// Returns whether any replica on this node requires the lease.
    #[must_use]
    pub fn is_leased(&self) -> bool {
        self.replicas.values().any(|replica| replica.spec.is_leased())
    }

    /// Returns whether the operator has excluded this node from the ingress.
    #[must_use]
    pub fn is_excluded_from_ingress(&self) -> bool {
        let label = self.node.as_ref().and_then(|node| node.labels.get(LABEL_INGRESS));
        label.is_some_and(|value| value != "true")
    }

    /// Returns whether this node is excluded, but may still finish its requests.
    #[must_use]
    pub fn is_ingress_draining(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_ingress_draining)
    }

    /// Returns whether something that a pod of `before` can refer to may have changed.
    #[must_use]
    pub fn changes_pods_of(&self, before: &Self) -> bool {
        let mut changes = before.replicas.diff(&self.replicas);
        before.data.diff(&self.data).next().is_some()
            || changes.any(|item| matches!(item, DiffItem::Update { old, new } if old.1.pod != new.1.pod))
    }

    /// Returns the other nodes in the order of IDs, starting after `node` and wrapping around.
    pub fn peers_after(&self, node: NodeId) -> impl Iterator<Item = &Arc<PeerAssignment>> {
        let after = self.peers.values().filter(move |peer| peer.id > node);
        after.chain(self.peers.values().filter(move |peer| peer.id < node))
    }
}

/// Identifies the usage series of a replica, also after the replica has been removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaKey {
    pub(crate) namespace: Name,
    pub(crate) service: Name,
    pub(crate) id: ReplicaId,
}

impl ReplicaKey {
    /// Returns the key of a replica.
    #[must_use]
    pub fn of(replica: &ReplicaAssignment) -> Self {
        Self {
            namespace: replica.namespace.clone(),
            service: replica.service_name.clone(),
            id: replica.id,
        }
    }
}
