//! Decides which records of replicas outlast the removal of their node, and which data it abandons.

use std::collections::BTreeSet;
use std::path::Path;

use gantry_model::object::{Node, Replica, StopCause, StopReason, VolumeRecord};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::CopyKind;
use gantry_model::{NodeId, ServiceId};
use gantry_state::{Key, Op, State};

use crate::copies::Located;
use crate::waking::has_slept;

/// The directories in which drivers and log shippers expect the files of a kubelet.
const KUBELET_DIRECTORIES: [&str; 7] = [
    "/var/lib/kubelet/device-plugins",
    "/var/lib/kubelet/plugins",
    "/var/lib/kubelet/plugins_registry",
    "/var/lib/kubelet/pod-resources",
    "/var/lib/kubelet/pods",
    "/var/log/pods",
    "/var/log/containers",
];

/// Returns whether storage is a host path with the node's own sockets, mounts or logs, which no other node needs. Other
/// directories below `/var/log` and `/var/lib/kubelet` belong to applications.
#[must_use]
pub fn is_node_directory(kind: LocalKind, name: &str) -> bool {
    let path = Path::new(name);
    kind == LocalKind::Bind
        && !path.iter().any(|part| part == "..")
        && (path == Path::new("/var/log")
            || path == Path::new("/var/lib/kubelet")
            || KUBELET_DIRECTORIES.iter().any(|directory| path.starts_with(directory)))
}

/// Describes the data that prevents the removal of a node.
#[must_use]
pub fn describe_data_holding(state: &State, node: &Node) -> Vec<String> {
    let describe = |record: &VolumeRecord| {
        if record.kind == LocalKind::Bind && state.users_of(record).is_empty() {
            format!("{} that this deleted workload has left", record.describe())
        } else {
            record.describe()
        }
    };
    let records = state.volumes_holding(node);
    records
        .filter(|record| !is_node_directory(record.kind, &record.name))
        .map(describe)
        .chain(describe_unique_copies(state, node))
        .collect()
}

/// Describes the copies on a node that no record refers to, and that may have writes which exist nowhere else.
fn describe_unique_copies(state: &State, node: &Node) -> Vec<String> {
    let rivals = Located::on(node).filter(|located| {
        located.is_unverified() && located.copy.kind != CopyKind::Deleted && !located.copy.user.is_empty()
    });
    let rivals = rivals.filter(|located| {
        !state
            .record_of(located.name)
            .is_some_and(|record| located.is_bound(record))
    });
    let mut volumes = Vec::from_iter(rivals.map(|located| {
        format!(
            "{} {} ({}), which is newer than the cluster's backup",
            located.copy.kind, located.name, located.copy.user
        )
    }));
    let is_duplicate = |located: &Located<'_>| {
        let is_unrelated = |record: &VolumeRecord| {
            let known = record.lineages.get(located.name);
            record.pinned && record.node != node.id && known.is_some_and(|known| !known.includes(&located.copy.lineage))
        };
        located.copy.kind == CopyKind::Current
            && !located.is_unverified()
            && state.record_of(located.name).is_some_and(is_unrelated)
    };
    let duplicates = Located::on(node).filter(is_duplicate);
    volumes.extend(duplicates.map(|located| format!("a duplicate of volume {} with data of its own", located.name)));
    volumes
}

/// Returns the operations that remove a node with its replicas. The records that keep work from being repeated stay: those of jobs, of pods
/// without a workload, and of replicas that have completed or failed for good. The last kind runs again if its data is abandoned, which
/// it may have initialized. The records that show a service as asleep stay too.
#[must_use]
pub fn remove_node(state: &State, node: NodeId) -> Vec<Op> {
    let users = state.volumes_pinned_to(node).flat_map(|record| state.users_of(record));
    let without_data: BTreeSet<ServiceId> = users.map(|service| service.id).collect();
    let stays = |replica: &Replica| {
        let has_ended =
            replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Completed | Phase::Failed);
        state.service(replica.service).is_some_and(|service| {
            service.spec.mode.is_job()
                || service.metadata.single_replica.is_some()
                || service.is_orphan()
                || (service.is_asleep() && has_slept(replica))
                || (has_ended && !without_data.contains(&service.id))
        })
    };
    let deleted = state.replicas_on(node).filter(|replica| !stays(replica));
    let keys = deleted.map(|replica| Key::Replica(replica.id)).chain([Key::Node(node)]);
    keys.map(Op::Delete).collect()
}

/// Returns the operation that marks a pod without a workload as lost, when a restore finds that its node has removed it. If its record
/// were deleted like that of another replica, the same pod would run again, and perhaps on another node.
#[must_use]
pub fn end_removed_pod(state: &State, replica: &Replica) -> Option<Op> {
    let service = state.service(replica.service)?;
    let is_single = service.metadata.single_replica.is_some() && service.spec.behavior.needs_workload_to_recover();
    let has_started = replica.is_active() && replica.observed.phase > Phase::Assigned;
    // A leader that fails repeats the comparison.
    let is_marked = replica.desired_reason.is(StopCause::NodeDown);
    (is_single && (has_started || is_marked || replica.is_stopped_by_node())).then(|| Op::SetDesiredState {
        replica: replica.id,
        desired: Desired::Stop,
        reason: StopReason::new(StopCause::NodeDown, "its node removed it before the recovery"),
    })
}
