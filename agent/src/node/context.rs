//! State shared by all tasks of an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use gantry_model::assignment::{FrontendAssignment, NodeAssignment, PeerAssignment, PodAssignment};
use gantry_model::object::DataRecord;
use gantry_model::phase::Desired;
use gantry_model::spec::ServiceSpec;
use gantry_model::version::VersionRange;
use gantry_model::volume_move::MoveAssignment;
use gantry_model::{DataId, NodeId, ReplicaId, ServiceId};
use imbl::OrdMap;
use tokio::sync::watch;

use crate::data_dir::Disk;
use crate::drivers::Drivers;
use crate::drivers::volumes::gate::MoveGate;
use crate::host::clock::Clock;
use crate::node::ingress::NodeIngress;
use crate::node::lease::Lease;
use crate::node::one_off::OneOffs;
use crate::node::outbox::StatusOutbox;
use crate::node::pod_tokens::PodTokens;
use crate::node::report::NodeDynamicInfo;
use crate::usage::ReplicaKey;
use gantry_lifecycle::AssignmentSet;

/// The agent's shared state and dependencies.
pub struct Shared {
    /// The host drivers.
    pub drivers: Drivers,
    /// Status reports waiting to be sent.
    pub outbox: StatusOutbox,
    /// Persistent state.
    pub disk: Disk,
    /// The agent's clock.
    pub clock: Clock,
    /// The parts of the assignment set that replicas need in addition to their own assignment.
    pub cluster_view: ArcSwap<ClusterView>,
    /// The HTTP ingress.
    pub ingress: NodeIngress,
    /// The lease that exclusive replicas run under.
    pub lease: Lease,
    /// Node information that is sent to the leader whenever it changes.
    pub dynamic_info: watch::Sender<NodeDynamicInfo>,
    /// The replicas that the node evicts, each with its status message.
    pub evictions: watch::Sender<BTreeMap<ReplicaId, String>>,
    /// The number of in-place restarts that were requested of each replica.
    pub restarts: watch::Sender<BTreeMap<ReplicaId, u64>>,
    /// Whether a leader has sent a set. Notifies whenever a config, a secret or the assignment of a pod changes in `cluster_view`.
    pub pod_data: watch::Sender<bool>,
    /// The service account tokens of the pods.
    pub pod_tokens: PodTokens,
    /// The moves from and to this node; `None` until a leader has sent a set.
    pub volume_moves: watch::Sender<Option<Vec<MoveAssignment>>>,
    /// The volume names that moves have reserved.
    pub volume_gate: MoveGate,
    /// The one-off commands that start with a client attached.
    pub one_offs: OneOffs,
    /// Whether a session with the leader is open.
    pub has_session: AtomicBool,
    /// The IPv4 address of the server that accepted the latest session.
    pub session_server: watch::Sender<Option<std::net::SocketAddrV4>>,
    /// The standalone containers; set once the engine is open.
    pub standalone: std::sync::OnceLock<std::sync::Weak<dyn crate::drivers::StandaloneContainers>>,
    /// The cluster versions that the agent supports.
    pub versions: VersionRange,
}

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
    /// Replicas whose services autoscale on resource usage.
    pub measured: BTreeSet<ReplicaId>,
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
        let measured = set.replicas().filter(|replica| replica.spec.needs_replica_metrics());
        Self {
            node: set.node().cloned(),
            data: Arc::clone(set.data()),
            pods: set
                .replicas()
                .filter_map(|replica| Some((replica.id, replica.pod.clone()?)))
                .collect(),
            services: set.services().clone(),
            peers: set.peers().clone(),
            measured: measured.map(|replica| replica.id).collect(),
            assigned: set
                .replicas()
                .map(|replica| (ReplicaKey::of(replica), Arc::clone(&replica.spec)))
                .collect(),
            running: running.map(|replica| (replica.id, Arc::clone(&replica.spec))).collect(),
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
