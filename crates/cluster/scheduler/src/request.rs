//! What the scheduler is asked to place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::object::Slot;
use gantry_model::spec::{ConstraintSet, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu, Name, NodeId, ReplicaId, ServiceId};

/// A replica that needs a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The replica.
    pub replica: ReplicaId,
    /// Its service.
    pub service: ServiceId,
    /// Namespace of the service.
    pub namespace: Name,
    /// Name of the service.
    pub service_name: Name,
    /// The position it fills.
    pub slot: Slot,
    /// Its revision.
    pub revision: u32,
    /// The spec of its revision.
    pub spec: Arc<ServiceSpec>,
    /// The target node, for a global service or job.
    pub node: Option<NodeId>,
    /// Nodes on which earlier replicas of this slot failed. Used only as a last resort.
    pub avoid: Vec<NodeId>,
    /// Nodes that are preferred because they have the data of this slot.
    pub volumes_on: Vec<NodeId>,
    /// What its node-local data requires.
    pub volumes: VolumeDemand,
    /// The node that has prepared its images, or to which its slot moves. It is preferred unless `volumes_on` names a node.
    pub prepared_on: Option<NodeId>,
    /// Whether it may preempt lower-priority replicas. False if its slot was itself preempted, to prevent cascades.
    pub may_preempt: bool,
}

/// What node-local data requires of a replica's node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeDemand {
    /// The only acceptable nodes; `None` accepts all.
    pub nodes: Option<Vec<NodeId>>,
    /// The data of the replica and of all replicas that must share its node. Requests with a common key are placed together.
    pub keys: Vec<String>,
    /// Those of `keys` that only one replica may mount.
    pub exclusive_keys: Vec<String>,
    /// The total reservation of those replicas. The first placement prefers a node that fits all of them.
    pub reserved: (MilliCpu, ByteSize),
    /// The replica replaces one that has terminated on the only acceptable node. Node pressure does not reject it,
    /// since it adds no replica there.
    pub is_successor: bool,
    /// Its predecessor was stopped for a volume move. A paused or drained node takes it back if the move was aborted.
    pub is_resuming: bool,
    /// For messages: `volume shop_data`.
    pub description: String,
    /// Set if the replica has volumes of CSI drivers. `nodes` already reflects the stored state of those.
    pub csi: Option<Box<CsiDemand>>,
}

impl VolumeDemand {
    /// Whether the other placements of a batch leave it unchanged.
    #[must_use]
    pub fn is_independent(&self) -> bool {
        self.keys.is_empty()
            && self
                .csi
                .as_ref()
                .is_none_or(|csi| csi.limits.is_empty() && csi.real_nodes.is_none())
    }
}

/// What the scheduler needs to know about a replica's CSI volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CsiDemand {
    /// Why nodes are not acceptable: `driver disk.example.com is not registered`.
    pub obstacles: BTreeSet<String>,
    /// The limits of the nodes that have any.
    pub limits: BTreeMap<NodeId, Vec<AttachLimit>>,
    /// Whether no new node would be acceptable, because of other data, other users or a driver that is not installed.
    pub rejects_new_nodes: bool,
    /// The node affinity of each volume.
    pub affinities: Vec<Vec<ConstraintSet>>,
    /// Set in a trial with hypothetical nodes. Any node but these is assumed to get the drivers, and needs only the `affinities`.
    pub real_nodes: Option<BTreeSet<NodeId>>,
}

/// The room that a node has for the volumes of one driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachLimit {
    /// The name of the driver.
    pub driver: String,
    /// How many more volumes the node can have.
    pub free: usize,
    /// Identifies the replica's volumes that the node does not have yet.
    pub added: BTreeSet<String>,
}

impl AttachLimit {
    /// Describes that the limit is reached.
    #[must_use]
    pub fn obstacle(&self) -> String {
        format!("the volume limit of driver {} is reached", self.driver)
    }
}
