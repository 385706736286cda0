//! Starts clones: restores in place whose data is that of another volume.
//!
//! **Invariant:** a clone writes no record of its source, and the source's credentials go only to a node that its namespace may use.
//! Out of scope: who may clone (`control-plane`).
//!
//! # Example
//!
//! `shop_data` is on node alpha, and `staging_data` on beta. A clone is a move of `staging_data` from beta to beta:
//!
//! | It reads | Alpha | Refused if |
//! |---|---|---|
//! | the current data of `shop_data` | serves it to beta, and freezes its users for the last pass | alpha is down, or may not have the newest data |
//! | a snapshot of `shop_data` | takes no part | `shop` may not use beta, which would get the repository's credentials |

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::VolumeRecord;
use gantry_model::spec::LocalKind;
use gantry_model::version::ClusterVersion;
use gantry_model::volume_move::{CloneSource, MOVE_REPORTS_MAX, Origin, VolumeMove};
use gantry_model::{ApiError, ErrorCode, MoveId, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies;
use gantry_reconcile::volume_moves::{MoveGroup, describe};
use gantry_scheduler::Tenant;
use gantry_state::{NewEvent, Op, State};

use super::volume_adoption::find_volume;
use super::volume_moves::{cannot, check_no_copy_to_choose, check_not_moving};
use crate::admission::Decision;
use crate::volume_moves::writes;

/// Maximum number of running clones that write or read on one node. Any editor can start one, so they must leave room for other moves.
const NODE_CLONES_MAX: usize = MOVE_REPORTS_MAX / 16;

/// How many running clones may write into one namespace, so that it leaves room for the others.
const NAMESPACE_CLONES_MAX: usize = NODE_CLONES_MAX / 2;

/// A user's request to replace a volume with the data of another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloneRequest {
    /// The key of the record whose data is replaced.
    pub key: String,
    /// What replaces it.
    pub source: CloneSource,
}

/// Returns the current data of a volume as the source of a clone.
///
/// # Errors
/// Fails unless the volume's node can serve its newest data.
pub fn current_data(state: &State, volume: &VolumeRecord) -> Result<CloneSource, ApiError> {
    let unfinished = state.move_of(&volume.key).filter(|other| !other.phase.has_outcome());
    let obstacle = unusable(state, volume)
        .or_else(|| unfinished.map(|other| format!("it is part of the {}", describe(state, other))))
        .or_else(|| copies::dispute(state, volume));
    match obstacle {
        Some(reason) => Err(cannot("clone", volume, reason).hint("if it has backups, add `--snapshot latest`")),
        None => Ok(CloneSource {
            namespace: volume.user.namespace.clone(),
            volume: volume.name.clone(),
            node: Some(volume.node),
        }),
    }
}

/// Checks a clone, and returns the node that writes it.
///
/// # Errors
/// Fails if the cluster version is too low, the target cannot be replaced now or by this source, or too many clones are running.
pub fn check(state: &State, request: &CloneRequest) -> Result<NodeId, ApiError> {
    let target = find_volume(state, &request.key)?;
    if state.cluster_version() < Some(ClusterVersion::TRIALS) {
        let reason = format!("a clone requires cluster version {}", ClusterVersion::TRIALS);
        return Err(ApiError::invalid(target.describe(), reason).hint("finish the upgrade of the cluster"));
    }
    if request.source.volume == target.name {
        let error = ApiError::invalid(target.describe(), "is its own source");
        return Err(error.hint("to restore one of its own snapshots, omit --from"));
    }
    if let Some(reason) = unusable(state, target) {
        return Err(cannot("restore", target, reason).hint("restore into a named volume on a node that is up"));
    }
    check_no_copy_to_choose(state, target)?;
    check_not_moving(state, target, &MoveGroup::alone(target))?;
    check_credentials(state, target, &request.source)?;
    check_room(state, target, &request.source)?;
    Ok(target.node)
}

/// Starts a clone with this id. `taken_at` is the time of its snapshot, if it reads one.
///
/// # Errors
/// As for [`check`].
pub fn start(
    state: &State,
    now: Timestamp,
    id: MoveId,
    request: &CloneRequest,
    taken_at: Option<Timestamp>,
) -> Result<Decision, ApiError> {
    let node = check(state, request)?;
    let target = find_volume(state, &request.key)?;
    let source = &request.source;
    let mut record = writes::new_move(state, now, id, (target, MoveGroup::alone(target)), node);
    record.transfer.origin = Origin::Backup;
    record.transfer.clone_of = Some(Box::new(source.clone()));
    record.taken_at = taken_at;
    // The size of the data that is replaced is no measure of the progress.
    record.size = Default::default();
    let mut transaction = writes::create(state, record);
    let object = ObjectRef::volume(&source.namespace, &source.volume);
    let message = format!("cloning {source} into volume {}/{}", target.user.namespace, target.name);
    let event = NewEvent::new(object, EventKind::Move, truncate(&message, MESSAGE_BYTES_MAX));
    transaction.ops.push(Op::Record(event));
    Ok(Decision::from(transaction))
}

/// Returns why a node can neither read nor replace the volume's directory.
fn unusable(state: &State, volume: &VolumeRecord) -> Option<String> {
    let reason = if volume.csi.is_some() {
        "it belongs to a CSI driver"
    } else if volume.kind != LocalKind::Named || volume.key != volume.name {
        "it is anonymous, in memory, or separate on each node"
    } else if volume.deleted_at.is_some() {
        "it was deleted"
    } else if let Some(reason) = &volume.lost {
        return Some(format!("its data is lost: {reason}"));
    } else if volume.renamed_from.is_some() {
        "it is being renamed"
    } else if !state.is_ready(volume.node) {
        return Some(format!("node {} is down", state.node_name(volume.node)));
    } else {
        return None;
    };
    Some(reason.to_string())
}

/// Checks that the target's node may get the credentials for a snapshot. With them, it could delete all backups of the source.
fn check_credentials(state: &State, target: &VolumeRecord, source: &CloneSource) -> Result<(), ApiError> {
    let tenant = Tenant::of(state, &source.namespace);
    if source.node.is_some() || state.node(target.node).is_some_and(|node| tenant.may_use(node)) {
        return Ok(());
    }
    let namespace = &source.namespace;
    let node = state.node_name(target.node);
    let reason = format!("node {node} would get the backup credentials of namespace {namespace}, which may not use it");
    let hint =
        format!("omit --snapshot, or first restore the snapshot into another volume of {namespace} and clone that");
    Err(cannot("restore", target, reason).hint(hint))
}

fn check_room(state: &State, target: &VolumeRecord, source: &CloneSource) -> Result<(), ApiError> {
    let running: Vec<&VolumeMove> = state
        .volume_moves()
        .filter(|other| other.transfer.clone_of.is_some() && other.phase.is_running())
        .collect();
    let is_full = |node: &NodeId| {
        let on_node = running
            .iter()
            .filter(|other| other.transfer.target == *node || other.transfer.cloned_node() == Some(*node));
        on_node.count() >= NODE_CLONES_MAX
    };
    let namespace = &target.user.namespace;
    let into_namespace = running.iter().filter(|other| other.namespace == *namespace).count();
    let reason = match std::iter::once(target.node).chain(source.node).find(is_full) {
        Some(node) => format!(
            "node {} already takes part in {NODE_CLONES_MAX} clones",
            state.node_name(node)
        ),
        None if into_namespace >= NAMESPACE_CLONES_MAX => {
            format!("{NAMESPACE_CLONES_MAX} clones into namespace {namespace} are already running")
        }
        None => return Ok(()),
    };
    Err(ApiError::new(ErrorCode::Exhausted, target.describe(), reason).hint("wait until one has ended"))
}
