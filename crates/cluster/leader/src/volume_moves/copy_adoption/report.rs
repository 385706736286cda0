//! Compares the copies that a node reports with the stored state, before the report is stored.
//!
//! A recovery loses the end of the cluster's history, but the disks keep what happened in it. A copy that the lost history may have
//! changed is marked as *unverified*. This module only marks copies and stops replicas; the parent module chooses among the copies.
//! Copies of every kind are marked. [`copies::of`] finds the record of one that the lost history has renamed.
//!
//! **Invariant:** a copy becomes unverified only in its node's first report since a recovery. A later report can keep the mark on that
//! volume, but cannot pass it to another, so a node cannot put a volume in doubt at will.
//!
//! # Example
//!
//! The cluster is restored from a backup in which `shop_data` is on node alpha at generation 1. After that backup, the volume was moved
//! to beta.
//!
//! 1. Beta's first report has `shop_data` at generation 2. The state had no such copy on beta, and the record's generation 1 does not
//!    include it, so it is marked.
//! 2. Alpha's first report no longer has `shop_data`. The state still shows the database running there, so that replica is stopped:
//!    otherwise alpha would start it without its data.
//! 3. Gamma's first report has an unrelated volume with the same lineage and start time as in the backup. It is not marked.
//! 4. Beta reports again. Its copy stays marked until [`settle`](super::settle) removes the mark.

use std::collections::BTreeSet;

use gantry_model::Uid;
use gantry_model::object::{Node, NodeFacts, Replica, VolumeRecord};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::VolumeCopy;
use gantry_reconcile::copies::{self, Located};
use gantry_state::{Op, State};

/// Sets the leader's fields in the facts that a node has just reported. Returns the operations that stop its replicas which would
/// otherwise start on data that has left the node.
pub(crate) fn compare_report(state: &State, node: &mut Node) -> Vec<Op> {
    let report = Report::new(state, node);
    let is_first_since_recovery = report.is_first_since_recovery;
    node.facts.unverified_copies = report.unverified_copies();
    node.facts.is_outdated = false;

    // This needs the new marks: an unverified copy is a matter for the recovery, and not a fault of the disk.
    let stops_for_faults = stop_on_wrong_data(state, node);
    if !is_first_since_recovery {
        return stops_for_faults;
    }
    let mut ops = stop_after_recovery(state, node);
    ops.extend(stops_for_faults);
    ops
}

/// What a node reports now, beside what the state has stored about it.
struct Report<'a> {
    state: &'a State,
    /// `None` if the state does not know the node.
    stored: Option<&'a NodeFacts>,
    reported: &'a NodeFacts,
    is_first_since_recovery: bool,
    /// The volume name and the uid of each copy that is already unverified. The copy's own name would not do, because a deletion or an
    /// adoption changes it.
    marked: BTreeSet<(&'a str, Uid)>,
}

impl<'a> Report<'a> {
    fn new(state: &'a State, node: &'a Node) -> Self {
        let stored_node = state.node(node.id);
        let stored = stored_node.map(|stored| &stored.facts);
        let marked = stored_node
            .into_iter()
            .flat_map(Located::on)
            .filter(Located::is_unverified)
            .map(|located| (located.copy.volume.as_str(), located.copy.lineage.uid))
            .collect();
        Self {
            state,
            stored,
            reported: &node.facts,
            is_first_since_recovery: state.recovery().is_some() && stored.is_none_or(|facts| facts.is_outdated),
            marked,
        }
    }

    /// Returns the names of the reported copies that are unverified. What the node has sent in that field is ignored.
    fn unverified_copies(&self) -> BTreeSet<String> {
        let mut unverified = BTreeSet::new();
        for (name, copy) in &self.reported.copies {
            if self.keeps_mark(name, copy) || self.has_changed_in_lost_history(name, copy) {
                unverified.insert(name.clone());
            }
        }
        unverified
    }

    /// Returns whether the copy is one that was marked earlier, possibly under another name.
    fn keeps_mark(&self, name: &str, copy: &VolumeCopy) -> bool {
        // A node may have several copies of one volume. One that was verified does not take the mark of another.
        self.marked.contains(&(copy.volume.as_str(), copy.lineage.uid)) && !self.was_verified(name)
    }

    /// Returns whether the state has a copy of this name on the node, without a mark.
    fn was_verified(&self, name: &str) -> bool {
        self.stored
            .is_some_and(|stored| stored.copies.contains_key(name) && !stored.unverified_copies.contains(name))
    }

    /// Returns whether the copy may have writes that the recovered state does not know of.
    fn has_changed_in_lost_history(&self, name: &str, copy: &VolumeCopy) -> bool {
        self.is_first_since_recovery && !self.is_as_stored(name, copy) && !self.is_included_in_record(copy)
    }

    /// Returns whether the state has the copy with the same lineage, and no replica has started on it since.
    fn is_as_stored(&self, name: &str, copy: &VolumeCopy) -> bool {
        let Some(stored) = self.stored else {
            return false;
        };
        let stored_lineage = stored.copies.get(name).map(|known| &known.lineage);
        stored_lineage == Some(&copy.lineage) && stored.volumes.get(name) == self.reported.volumes.get(name)
    }

    /// Returns whether the copy to which the volume's record refers is this one, or a successor of it.
    fn is_included_in_record(&self, copy: &VolumeCopy) -> bool {
        self.state
            .record_of(&copy.volume)
            .and_then(|record| record.lineages.get(&copy.volume))
            .is_some_and(|bound| bound.includes(&copy.lineage))
    }
}

/// Stops the replicas that the node must not start from the recovered state. `node` has its first report since the recovery.
fn stop_after_recovery(state: &State, node: &Node) -> Vec<Op> {
    let at_risk = state
        .replicas_on(node.id)
        .filter(|replica| replica.is_active() && may_start_on_wrong_data(state, &node.facts, replica));
    let replaced = state.replicas_on(node.id).filter(|replica| is_replaced(state, replica));
    at_risk.chain(replaced).map(stop).collect()
}

/// Returns whether a replica that is pinned to the node may find other data there than the recovered state expects.
fn may_start_on_wrong_data(state: &State, facts: &NodeFacts, replica: &Replica) -> bool {
    // Its successor is placed only after the copies are reconciled, while this replica would start at once.
    let has_not_started = replica.observed.phase < Phase::Running;
    for record in copies::records_of(state, replica) {
        // A host path never moves.
        if record.kind != LocalKind::Bind && (has_not_started || has_left(facts, &record)) {
            return true;
        }
    }
    is_disputed(state, replica)
}

/// Returns whether the node lacks one of the record's volumes. A node with very many volumes does not report the copies of all.
fn has_left(facts: &NodeFacts, record: &VolumeRecord) -> bool {
    record
        .lineages
        .keys()
        .any(|volume| !facts.copies.contains_key(volume) && !facts.volumes.contains_key(volume))
}

/// Returns whether a replica has ended and has a successor, but was never asked to stop. If the node has removed such a replica in the
/// lost history, it would start it again.
fn is_replaced(state: &State, replica: &Replica) -> bool {
    if !replica.observed.phase.is_terminal() || replica.desired >= Desired::Stop {
        return false;
    }
    let Some(service) = state.service(replica.service) else {
        return false;
    };
    !service.spec.mode.is_job()
        && state
            .replicas_of(replica.service)
            .any(|other| other.slot == replica.slot && other.created_at > replica.created_at)
}

/// Stops the replicas whose data the node's report shows to be wrong. Those of a volume that the node itself misses wait there.
fn stop_on_wrong_data(state: &State, node: &Node) -> Vec<Op> {
    let mut ops = Vec::new();
    for record in state.changed_faults(node) {
        let Some(fault) = record.fault else {
            continue;
        };
        let is_noticed_by_node = node.facts.missing_volumes.iter().any(|name| record.covers(name));
        if !is_noticed_by_node {
            ops.extend(stop_users(state, &record, &format!("its volume is {}", fault.as_str())));
        }
    }
    ops
}

/// Returns the operations that stop the replicas which use the record's data.
pub(crate) fn stop_users(state: &State, record: &VolumeRecord, reason: &str) -> Vec<Op> {
    let mut ops = Vec::new();
    for replica in state.replicas_on(record.node) {
        if replica.is_active() && state.claims_of(replica).iter().any(|claim| claim.key == record.key) {
            ops.push(Op::SetDesiredState {
                replica: replica.id,
                desired: Desired::Stop,
                reason: reason.into(),
            });
        }
    }
    ops
}

/// Returns whether a volume that pins the replica must not be mounted until a copy is adopted.
pub(super) fn is_disputed(state: &State, replica: &Replica) -> bool {
    let records = copies::records_of(state, replica);
    records.iter().any(|record| copies::dispute(state, record).is_some())
}

/// Returns the operation that stops a replica because of a recovery.
pub(super) fn stop(replica: &Replica) -> Op {
    Op::SetDesiredState {
        replica: replica.id,
        desired: Desired::Stop,
        reason: "its volumes may have left its node before the recovery".into(),
    }
}
