//! Decides when old and standby copies leave their disks. Both kinds are called *leftovers* here.
//!
//! **Invariant:** a copy that no user has deleted is removed only while a node that is up has a copy that includes it,
//! or after a restore has replaced it in a CSI volume.
//! Out of scope: deleted copies, which their nodes remove, and what needs an operator (`diagnosis`).
//!
//! # Example
//!
//! `shop_data` moves from node alpha to beta on Monday at noon, and alpha keeps an old copy. [`expendable`] returns that copy:
//!
//! - from Tuesday at noon, when [`COPY_RETENTION`] has passed;
//! - earlier only if alpha is under disk pressure;
//! - never while beta or alpha is down or has not reported since a recovery, or while the volume is disputed;
//! - never if beta has lost its copy, however old and large alpha's is. `gantry doctor` then reports it.
//!
//! A standby copy stays while a policy or a move uses it ([`Located::is_in_move`]). After that, it does not wait for the retention period,
//! as long as its original exists, but only for the first copy on the node that takes its place.

mod diagnosis;

use std::cell::LazyCell;
use std::collections::BTreeMap;

use gantry_model::claim_volumes::original_name;
use gantry_model::object::NodeCondition;
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind};
use gantry_model::{NodeId, Timestamp};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::usable_copies::SpareCopy;
use gantry_state::State;

pub use diagnosis::{Finding, findings};

/// A copy that its node must remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expendable {
    /// The node that has it.
    pub node: NodeId,
    /// Its name there.
    pub name: String,
    /// A node whose copy includes it. For the former files of a CSI volume, its own node.
    pub successor: NodeId,
    /// Whether disk pressure ends its retention period early.
    pub is_early: bool,
}

/// Returns the copies to remove now, oldest first. Reads the copies of every node.
#[must_use]
pub fn expendable(state: &State, now: Timestamp) -> Vec<Expendable> {
    let mut due: Vec<Located<'_>> = state
        .nodes()
        .flat_map(Located::on)
        .filter(|located| is_due(state, now, located))
        .collect();
    due.sort_by_key(|leftover| leftover.copy.at);

    // Usually nothing is due, and the index is not built.
    let successors = LazyCell::new(|| Successors::new(state));
    let mut expendable = Vec::new();
    for leftover in due {
        let newer = successors.of(leftover).find(|newer| is_confirmed(state, newer));
        let in_place = is_replaced_in_csi_volume(state, &leftover).then_some(leftover.node.id);
        if let Some(successor) = newer.map(|newer| newer.node.id).or(in_place) {
            expendable.push(Expendable {
                node: leftover.node.id,
                name: leftover.name.to_string(),
                successor,
                is_early: is_retained(state, now, &leftover),
            });
        }
    }
    expendable
}

/// Returns whether a copy is a leftover that may be removed now, provided that it has a successor.
fn is_due(state: &State, now: Timestamp, located: &Located<'_>) -> bool {
    if !is_leftover(located) || !is_confirmed(state, located) || located.is_in_move(state) {
        return false;
    }
    let needs_space = located.node.facts.conditions.contains(&NodeCondition::DiskPressure);
    if is_retained(state, now, located) && !needs_space {
        return false;
    }
    // The operator who ends a dispute may choose this copy.
    state
        .record_of(&located.copy.volume)
        .is_none_or(|record| copies::dispute(state, record).is_none())
}

/// Returns whether a copy has the files that a complete restore has replaced in a CSI volume. No node reports their successor.
fn is_replaced_in_csi_volume(state: &State, located: &Located<'_>) -> bool {
    let copy = &located.copy;
    let Some(record) = state.volume(&copy.volume) else {
        return false;
    };
    let is_restored = record
        .csi
        .as_ref()
        .is_some_and(|source| source.is_restored && !source.is_incomplete);
    // An earlier copy is of another volume with this name, or of a restore whose outcome a recovery may have lost.
    let is_known = record.created_at.is_some_and(|at| at <= copy.at)
        && state.recovery().is_none_or(|recovery| recovery.at < copy.at);
    let is_idle = state
        .move_of(&record.key)
        .is_none_or(|restore| restore.phase.has_outcome());
    copy.kind == CopyKind::Old && copy.user.is_empty() && is_restored && is_known && is_idle
}

fn is_leftover(located: &Located<'_>) -> bool {
    matches!(located.copy.kind, CopyKind::Old | CopyKind::Standby)
}

/// Returns whether the copy's node is up and has reported since the last recovery. Otherwise the copy may no longer exist.
fn is_confirmed(state: &State, located: &Located<'_>) -> bool {
    state.is_ready(located.node.id) && !located.node.facts.is_outdated
}

/// Returns whether a leftover is within its retention period, which lets a user undo the move or restore that has replaced it.
fn is_retained(state: &State, now: Timestamp, leftover: &Located<'_>) -> bool {
    now.since(leftover.copy.at) < COPY_RETENTION
        && (awaits_successor(state, leftover) || !is_standby_with_original(state, leftover))
}

/// Returns whether the leftover is a standby copy whose successor is not complete. The volume would have no standby copy without it.
fn awaits_successor(state: &State, leftover: &Located<'_>) -> bool {
    SpareCopy::from_listing(state, *leftover)
        .and_then(|spare| spare.protects(state))
        .is_some_and(|successor| state.standby_taken_at(successor).is_none())
}

/// Returns whether the leftover is a standby copy, and the copy that it was taken from still exists. A later step would not do: a standby
/// copy may have the last of the writes that a restore or an adoption has given up.
fn is_standby_with_original(state: &State, leftover: &Located<'_>) -> bool {
    leftover.copy.kind == CopyKind::Standby
        && state
            .nodes()
            .flat_map(Located::on)
            .any(|other| is_original_of(&other, leftover) && is_confirmed(state, &other))
}

fn is_original_of(original: &Located<'_>, standby: &Located<'_>) -> bool {
    original.copy.kind != CopyKind::Standby
        && original.copy.lineage.step == standby.copy.lineage.step
        && original.copy.lineage.includes(&standby.copy.lineage)
        && stable_name(original) == stable_name(standby)
}

/// The current and the deleted copies of all nodes, by their [`stable_name`]. A deleted copy counts as a successor, because its user has
/// given up its writes and those of its ancestors.
struct Successors<'a> {
    by_name: BTreeMap<&'a str, Vec<Located<'a>>>,
}

impl<'a> Successors<'a> {
    fn new(state: &'a State) -> Self {
        let mut by_name: BTreeMap<&str, Vec<Located<'_>>> = BTreeMap::new();
        for located in state.nodes().flat_map(Located::on) {
            if !is_leftover(&located) {
                by_name.entry(stable_name(&located)).or_default().push(located);
            }
        }
        Self { by_name }
    }

    /// Iterates over the copies that have all writes of `leftover`, also on nodes that are down.
    fn of(&self, leftover: Located<'a>) -> impl Iterator<Item = &Located<'a>> {
        let namesakes = self.by_name.get(stable_name(&leftover)).into_iter().flatten();
        namesakes.filter(move |candidate| leftover.is_covered_by(&candidate.copy.lineage))
    }
}

/// Returns the part of a volume's name that all its copies share. An adoption may change the prefix of an anonymous volume, and the
/// release of a Kubernetes claim adds a suffix.
fn stable_name<'a>(located: &Located<'a>) -> &'a str {
    let volume = located.copy.volume.as_str();
    if is_anonymous_volume(volume) {
        volume.rsplit('.').next().unwrap_or(volume)
    } else {
        original_name(volume)
    }
}
