//! What this node knows about the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::assignment::{FrontendAssignment, NodeAssignment, PeerAssignment, PodAssignment, ReplicaAssignment};
use gantry_model::object::DataRecord;
use gantry_model::phase::Desired;
use gantry_model::spec::ServiceSpec;
use gantry_model::{DataId, Name, NodeId, ReplicaId, ServiceId};
use imbl::OrdMap;

use gantry_lifecycle::AssignmentSet;

/// The cluster data cached on this node, from the assignment set.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterView {
    /// This node, or `None` before the first full set.
    pub node: Option<NodeAssignment>,
    /// Configs and secrets.
    pub data: Arc<BTreeMap<DataId, DataRecord>>,
    /// The latest assignments of the pods.
    pub pods: BTreeMap<ReplicaId, Arc<PodAssignment>>,
    /// Services that this node can route to.
    pub services: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    /// The other nodes.
    pub peers: OrdMap<NodeId, Arc<PeerAssignment>>,
    /// All assigned replicas, including those that are stopping.
    pub assigned: Vec<(ReplicaKey, Arc<ServiceSpec>)>,
    /// The replicas that the leader wants to run.
    pub running: Vec<(ReplicaId, Arc<ServiceSpec>)>,
    /// Whether any replica on this node requires the lease.
    pub is_leased: bool,
}

impl ClusterView {
    /// Extracts the view from an assignment set.
    #[must_use]
    pub fn of(set: &AssignmentSet) -> Self {
        let running = set.replicas().filter(|replica| replica.desired == Desired::Run);
        Self {
            node: set.node().cloned(),
            data: Arc::clone(set.data()),
            pods: set
                .replicas()
                .filter_map(|replica| Some((replica.id, replica.pod.clone()?)))
                .collect(),
            services: set.services().clone(),
            peers: set.peers().clone(),
            assigned: set
                .replicas()
                .map(|replica| (ReplicaKey::of(replica), replica.changed_spec()))
                .collect(),
            running: running.map(|replica| (replica.id, replica.changed_spec())).collect(),
            is_leased: set.replicas().any(|replica| replica.spec.is_leased()),
        }
    }

    /// Returns whether something that a pod of `before` can refer to may have changed.
    #[must_use]
    pub fn changes_pods_of(&self, before: &Self) -> bool {
        let differs = |(id, old): (&ReplicaId, &Arc<PodAssignment>)| self.pods.get(id).is_some_and(|new| new != old);
        !Arc::ptr_eq(&self.data, &before.data) || before.pods.iter().any(differs)
    }

    /// Returns the other nodes in the order of IDs, starting after `node` and wrapping around.
    pub fn peers_after(&self, node: NodeId) -> impl Iterator<Item = &Arc<PeerAssignment>> {
        let after = self.peers.values().filter(move |peer| peer.id > node);
        after.chain(self.peers.values().filter(move |peer| peer.id < node))
    }

    /// Returns the services that autoscale on request rate, keyed by their name in ingress reports.
    #[must_use]
    pub fn request_scaled(&self) -> BTreeMap<String, ServiceId> {
        let is_counted =
            |service: &&Arc<FrontendAssignment>| service.ingress.as_ref().is_some_and(|ingress| ingress.is_counted);
        let counted = self.services.values().filter(is_counted);
        let named = counted.map(|service| (format!("{}/{}", service.namespace, service.name), service.id));
        named.collect()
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
