//! A replica has all earlier writes to its volumes, unless the manifest, a node removal or a promotion allows otherwise.
//!
//! The check uses the contents of the simulated disks, not the cluster's volume records. Every replica writes to its volumes on its first
//! start, and in some runs for as long as it runs. Each write must find the one before it, whichever replica has made that.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Replica;
use gantry_model::spec::VolumeRule;
use gantry_model::volume_move::{MovePhase, Origin, Transfer};
use gantry_model::{DurationMs, NodeId, ReplicaId, Timestamp};
use gantry_state::State;

use super::Checker;
use crate::models::disk::{Directory, Disk, WriteId};
use crate::specs::local_volumes;
use crate::world::node::Node;

/// How long a move may wait until the leader stops its users. The clock of a leader may be 10 s behind.
const STOPPING_MAX: DurationMs = DurationMs::secs(15);

/// The state of the data check. Indexes are log indexes.
#[derive(Default)]
pub(super) struct Writes {
    /// The last write to each volume, and the node that has it.
    last: BTreeMap<String, (WriteId, NodeId)>,
    /// When losing each volume was last allowed. Replicas placed before that no longer count.
    released: BTreeMap<String, usize>,
    /// When each node was last removed. Replicas placed on it until then no longer count.
    removed: BTreeMap<NodeId, usize>,
    started: BTreeSet<ReplicaId>,
    /// The replicas whose volumes are caches, which may be lost.
    with_caches: BTreeSet<ReplicaId>,
    count: usize,
}

impl Writes {
    pub(super) fn node_removed(&mut self, index: usize, node: NodeId) {
        self.removed.insert(node, index);
        self.last.retain(|_, (_, home)| *home != node);
    }
}

impl Checker {
    pub(super) fn data_placed(&mut self, index: usize, replica: &Replica, node: NodeId) {
        // The placement raced with the removal.
        if self.state.node(node).is_none() {
            self.writes.node_removed(index, node);
        }
        let revision = self.state.revision_without_changes(replica);
        let Some(cache) = revision.filter(|revision| revision.spec.placement.volumes != VolumeRule::Stay) else {
            return;
        };
        self.writes.with_caches.insert(replica.id);
        for volume in local_volumes(replica.service, &cache.spec, replica.slot) {
            self.writes.last.remove(&volume);
            self.writes.released.insert(volume, index);
        }
    }

    /// Notes that a replica starts, and returns whether it has not done so before.
    pub(crate) fn is_first_start(&mut self, replica: ReplicaId) -> bool {
        self.writes.started.insert(replica)
    }

    /// Adds a write of a replica to each of its volumes on a node's disk, and checks that they have the previous one.
    pub(crate) fn data_written(
        &mut self,
        now: u64,
        (node, disk): (NodeId, &mut Disk),
        replica: ReplicaId,
        volumes: &[String],
    ) {
        let placed = self.placed_by.get(&replica).copied();
        let is_abandoned = placed <= self.writes.removed.get(&node).copied();
        if is_abandoned {
            return;
        }
        for volume in volumes {
            if placed < self.writes.released.get(volume).copied() {
                continue;
            }
            let Some(directory) = disk.copies.get_mut(volume) else {
                let message = format!("volume {volume} has left {node} while {replica} uses it");
                return self.violation(now, "data", message);
            };
            self.writes.count += 1;
            directory.contents.insert(self.writes.count);
            let previous = self.writes.last.insert(volume.clone(), (self.writes.count, node));
            if let Some((write, home)) = previous.filter(|(write, _)| !directory.contents.contains(write)) {
                let message =
                    format!("{replica} runs on {node} without the write {write} to volume {volume} on {home}");
                self.violation(now, "data", message);
            }
        }
    }

    /// Returns whether the writes of a running replica must be kept. Those to a cache need not. Nor do clients reach a replica that has
    /// ended, and that its node has started again from an old record.
    pub(crate) fn keeps_writing(&self, replica: ReplicaId) -> bool {
        let record = self.state.replica(replica);
        // Its volumes are mounted with its first container, which need not start first.
        let has_mounted = self.writes.started.contains(&replica);
        has_mounted
            && record.is_some_and(|record| !record.observed.phase.is_terminal())
            && !self.writes.with_caches.contains(&replica)
    }

    /// Checks that no move has been waiting for long for a replica that nothing keeps from stopping. The repairs would hide that, because
    /// they replace the replica. `wall` is the true time.
    pub(crate) fn check_stopping_moves(&mut self, now: u64, wall: Timestamp, nodes: &[Node]) {
        let state = self.state.clone();
        for record in state.volume_moves() {
            let is_overdue = record.phase == MovePhase::Stopping && wall.since(record.phase_since) > STOPPING_MAX;
            let source = nodes.iter().find(|node| node.id == record.transfer.source);
            let Some(source) = source.filter(|source| is_overdue && state.is_ready(source.id)) else {
                continue;
            };
            let mut users = record.transfer.names.iter().flat_map(|volume| source.users_of(volume));
            if let Some(user) = users.find(|user| is_free_to_stop(&state, *user)) {
                let message = format!("{user} is not stopped for the move of {:?}", record.keys);
                self.violation(now, "volume-move", message);
            }
        }
    }

    /// Checks a copy that has just become its volume. Only a promotion may lose writes, and only after their source has stopped.
    pub(crate) fn data_activated(&mut self, now: u64, nodes: &[Node], transfer: &Transfer, directory: &Directory) {
        let volume = &directory.copy.volume;
        let last = self.writes.last.remove(volume);
        if transfer.origin != Origin::Source {
            let source = nodes.iter().find(|node| node.id == transfer.source);
            let mut users = source.into_iter().flat_map(|node| node.users_of(volume));
            if let Some(user) = users.find(|user| !self.revived.contains(user)) {
                let message = format!("a copy of {volume} is promoted while {user} still writes to the original");
                self.violation(now, "promotion", message);
            }
        } else if let Some((write, home)) = last {
            self.writes.last.insert(volume.clone(), (write, transfer.target));
            if !directory.contents.contains(&write) {
                let message = format!("volume {volume} has moved without the write {write} on {home}");
                self.violation(now, "data", message);
            }
        }
    }
}

/// Returns whether a replica is to keep running, although it is not that of a job, and has no disruption budget.
fn is_free_to_stop(state: &State, id: ReplicaId) -> bool {
    let replica = state.replica(id).filter(|replica| replica.is_active());
    let service = replica.and_then(|replica| state.service(replica.service));
    service.is_some_and(|service| !service.spec.mode.is_job() && service.spec.placement.max_unavailable.is_none())
}
