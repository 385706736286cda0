//! The data on one node: what its removal would abandon, and what keeps a machine pool from deleting its machine.

use std::path::Path;

use gantry_model::object::{Node, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::CopyKind;
use gantry_state::State;

use super::SpareCopy;
use crate::storage::copies::Located;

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

/// Describes the data that prevents the removal of a node: originals, last copies, and copies with writes of their own.
#[must_use]
pub fn describe_data_holding(state: &State, node: &Node) -> Vec<String> {
    let records = state.volumes_holding(node);
    records
        .filter(|record| !is_node_directory(record.kind, &record.name))
        .map(|record| describe_original(state, record))
        .chain(describe_last_copies(state, node))
        .chain(describe_unique_copies(state, node))
        .collect()
}

/// Describes a volume, with a remark on a host path that no service uses any longer.
fn describe_original(state: &State, record: &VolumeRecord) -> String {
    if record.kind == LocalKind::Bind && state.users_of(record).is_empty() {
        format!("{} that this deleted workload has left", record.describe())
    } else {
        record.describe()
    }
}

/// Describes any data on a node, as a clause. It includes all that [`describe_data_holding`] returns, and also caches, spare and deleted
/// copies, and the volumes of standalone containers: a machine pool erases the disk, and asks no operator.
#[must_use]
pub fn describe_any_data(state: &State, node: &Node) -> Option<String> {
    let mut records = state
        .volumes("")
        .filter(|record| record.node == node.id && !is_node_directory(record.kind, &record.name));
    if let Some(record) = records.find(|record| record.lost.is_none() && record.kind != LocalKind::Memory) {
        return Some(format!("it has {}", record.describe()));
    }
    if let Some(last) = describe_last_copies(state, node).first() {
        return Some(format!("it has {last}"));
    }
    if let Some(copy) = node.facts.copies.values().next() {
        return Some(format!("it has the {} {}", copy.kind, copy.volume));
    }
    // The record of an ended move remains for an hour. What it has left on the node is in the node's facts.
    let is_target = state
        .volume_moves()
        .any(|record| record.transfer.target == node.id && !record.phase.has_ended());
    (is_target || !node.facts.volume_moves.is_empty()).then(|| "a volume move or a standby copy uses it".to_string())
}

fn describe_last_copies(state: &State, node: &Node) -> Vec<String> {
    let spares = SpareCopy::on(state, node);
    let last = spares.iter().filter(|spare| spare.is_last(state));
    last.map(|spare| spare.describe_as_last(state)).collect()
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
    let duplicates = Located::on(node).filter(|located| is_duplicate(state, node, located));
    volumes.extend(duplicates.map(|located| format!("a duplicate of volume {} with data of its own", located.name)));
    volumes
}

/// Whether the copy on the node has the name of a volume on another node, which does not have its writes.
fn is_duplicate(state: &State, node: &Node, located: &Located<'_>) -> bool {
    located.copy.kind == CopyKind::Current
        && !located.is_unverified()
        && state.record_of(located.name).is_some_and(|record| {
            let known = record.lineages.get(located.name);
            record.pinned && record.node != node.id && known.is_some_and(|known| !known.includes(&located.copy.lineage))
        })
}
