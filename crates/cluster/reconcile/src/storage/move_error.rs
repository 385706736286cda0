//! Why a group of volumes cannot move, or not to a given node.

use gantry_model::QualifiedName;
use gantry_model::object::Node;
use gantry_model::volume_move::MOVE_VOLUMES_MAX;
use gantry_scheduler::Exclusion;

/// Why a group cannot move. Volumes and services are named with their kind, such as `volume shop_data`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum MoveError {
    #[error("the data of {volume} is lost")]
    Lost { volume: String },
    #[error("{volume} is disputed: {reason}")]
    Disputed { volume: String, reason: String },
    #[error("{volume} ends with its pod")]
    Ephemeral { volume: String },
    #[error(
        "{volume} belongs to a CSI driver, and follows its replicas: drain their node, or change their constraints"
    )]
    Attached { volume: String },
    #[error("{volume} was deleted")]
    Deleted { volume: String },
    #[error("{volume} is being renamed")]
    Renaming { volume: String },
    #[error("{user} uses {volume}, which only its node has")]
    HostPath { user: QualifiedName, volume: String },
    #[error("{user} has a separate {volume} on each node")]
    VolumePerNode { user: QualifiedName, volume: String },
    #[error("more than {MOVE_VOLUMES_MAX} volumes would have to move together")]
    TooManyVolumes,
    #[error("{service} has separate data on each node")]
    DataPerNode { service: String },
    #[error("{service} mounts a device of its node")]
    Device { service: String },
    #[error("{service} mounts a PersistentVolume of its node")]
    NodeAffinity { service: String },
    #[error("node {node} {problem}")]
    Target { node: String, problem: TargetProblem },
    /// With the error of one node, as an example.
    #[error("no node is suitable: {0}")]
    NoSuitableNode(Box<MoveError>),
    #[error("no node is suitable: there is no other node")]
    NoOtherNode,
}

impl MoveError {
    pub(crate) fn target(node: &Node, problem: TargetProblem) -> Self {
        Self::Target {
            node: node.name.clone(),
            problem,
        }
    }
}

/// Why a node cannot receive a group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum TargetProblem {
    #[error("already has the data")]
    IsSource,
    #[error("accepts no replicas: it is down, paused, drained, under pressure or without a network")]
    Unschedulable,
    #[error("has not yet retired its copy from the last move")]
    Retiring,
    #[error("is already the target of {max} moves")]
    TooManyMoves { max: usize },
    #[error("already has another volume named {name}")]
    NameTaken { name: String },
    #[error("lacks the {resource} for the replicas")]
    LacksResource { resource: &'static str },
    #[error("cannot run {service}: it {filter}")]
    Ineligible { service: String, filter: String },
    #[error("{0}")]
    Excluded(Exclusion),
    #[error("takes no more standby copies")]
    TooManyStandbys,
}
