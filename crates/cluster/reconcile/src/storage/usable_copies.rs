//! Decides where a volume has a usable copy, and what is lost with each. Promotion, the placement of standby copies, drains, the removal
//! of nodes, machine pools, `explain` and `doctor` all ask this module.
//!
//! # Example
//!
//! `shop_data` is on node alpha, which has its *original*. Beta has a standby copy, and gamma an old copy from an earlier move. Those two
//! are *spare* copies: `gantry volume promote` or `gantry volume adopt` can make either the volume.
//!
//! | What has happened | [`Original`] | Beta's copy is a [last copy](SpareCopy::is_last) | [`MissingWrites`] of beta's copy |
//! |---|---|---|---|
//! | Nothing | `Intact` | no | |
//! | Alpha has lost power, 20 s after the last copy | `Unreachable` | yes | `UntilFailure(20s)` |
//! | Alpha was shut down, and has updated the copy after stopping its containers | `Unreachable` | yes | `None` |
//! | Alpha was shut down while it could not reach beta | `Unreachable` | yes | `UntilPlannedStop(Shutdown)` |
//! | Alpha is up, but its data disk is empty | `Lost` | yes | |
//!
//! In the last four rows, beta cannot be removed without `--abandon-volumes`, and the leader does not give its copy up. Gamma can be
//! removed while beta is up, because beta's copy has all that gamma's has. Only the second and the third row allow an automatic promotion.
//!
//! **Invariant:** every answer is a function of the stored state, so a new leader gives the same one.
//! **Invariant:** in doubt, a copy is needed and lacks writes.
//! Out of scope: which of several diverged copies is the original after a recovery ([`crate::storage::copies`]), and backups, which are on no node.

mod holdings;
mod missing_writes;

use std::fmt;

use gantry_model::Timestamp;
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MovePhase, Origin, VolumeMove};
use gantry_state::State;

use crate::storage::copies::{self, Located};
pub use holdings::{describe_any_data, describe_data_holding, is_node_directory};
pub use missing_writes::{MissingWrites, PlannedStop};

/// The condition of the copy that a volume's record refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Original {
    /// Its node is up and has it.
    Intact,
    /// Its node is down. It may return with every write, or never.
    Unreachable,
    /// Its node was removed, lacks the volume, or has older data than it once had.
    Lost,
}

impl Original {
    /// Returns the condition of one volume's original.
    #[must_use]
    pub fn of(state: &State, volume: &VolumeRecord) -> Self {
        let is_lost = volume.lost.is_some() || copies::fault_of(state, volume).is_some();
        Self::new(is_lost, state.is_ready(volume.node))
    }

    /// Returns the condition of the volumes that a standby copy or a restore would replace. They are lost if one of them is.
    #[must_use]
    pub fn of_move(state: &State, record: &VolumeMove) -> Self {
        Self::new(state.has_lost_volume(record), state.is_ready(record.transfer.source))
    }

    const fn new(is_lost: bool, is_node_ready: bool) -> Self {
        match (is_lost, is_node_ready) {
            (true, _) => Self::Lost,
            (false, false) => Self::Unreachable,
            (false, true) => Self::Intact,
        }
    }
}

/// Returns whether the standby copy of `record` is complete, and may be all that is left of the data.
#[must_use]
pub fn is_last_standby(state: &State, record: &VolumeMove) -> bool {
    state.standby_taken_at(record).is_some() && Original::of_move(state, record) != Original::Intact
}

/// A complete copy of a volume that is not its original, and that no user has deleted.
#[derive(Debug, Clone, Copy)]
pub struct SpareCopy<'a> {
    /// The volume.
    pub volume: &'a VolumeRecord,
    /// The node that has the copy. It may be down.
    pub node: &'a Node,
    /// What the copy is to that node.
    pub kind: CopyKind,
    /// The copy among those that the node lists. A standby copy may be known only from the report of its move.
    listed: Option<Located<'a>>,
}

impl<'a> SpareCopy<'a> {
    /// Returns the spare copies of a volume. Reads the copies of every node.
    #[must_use]
    pub fn of(state: &'a State, volume: &VolumeRecord) -> Vec<Self> {
        let mut spares = Vec::new();
        for node in state.nodes() {
            let listed = Located::on(node).filter(|located| volume.covers(&located.copy.volume));
            spares.extend(Self::among(state, node, listed));
        }
        spares.retain(|spare| spare.volume.key == volume.key);
        spares
    }

    /// Returns the spare copies on a node.
    #[must_use]
    pub fn on(state: &'a State, node: &'a Node) -> Vec<Self> {
        Self::among(state, node, Located::on(node))
    }

    /// Returns the spare ones of the `listed` copies of a node, and the standby copies that are not among them.
    fn among(state: &'a State, node: &'a Node, listed: impl Iterator<Item = Located<'a>>) -> Vec<Self> {
        let mut spares: Vec<Self> = listed
            .filter_map(|located| Self::from_listing(state, located))
            .collect();
        for volume in maintained_volumes(state, node) {
            let is_listed = spares
                .iter()
                .any(|spare| spare.kind == CopyKind::Standby && spare.volume.key == volume.key);
            if !is_listed {
                spares.push(Self {
                    volume,
                    node,
                    kind: CopyKind::Standby,
                    listed: None,
                });
            }
        }
        // No service relies on a cache or on a deleted volume.
        spares.retain(|spare| spare.volume.pinned && spare.volume.deleted_at.is_none());
        spares
    }

    /// Returns when the copy received its last write, unless it is being updated.
    #[must_use]
    pub fn taken_at(&self, state: &State) -> Option<Timestamp> {
        let standby = state.standby_of(&self.volume.key);
        let own = standby.filter(|standby| self.kind == CopyKind::Standby && standby.transfer.target == self.node.id);
        let listed = self.listed.map(|located| located.copy.at);
        own.and_then(|standby| state.standby_taken_at(standby))
            .or(listed.filter(|at| *at != Timestamp(0)))
    }

    /// Returns a copy that a node lists, if it is a spare one.
    #[must_use]
    pub fn from_listing(state: &'a State, located: Located<'a>) -> Option<Self> {
        let volume = state.record_of(&located.copy.volume)?;
        let kind = located.copy.kind;
        (kind != CopyKind::Deleted && !located.is_bound(volume)).then_some(Self {
            volume,
            node: located.node,
            kind,
            listed: Some(located),
        })
    }

    /// Returns whether the copy may be the best that is left: the original is not intact, and no other node that is up has a copy with
    /// all of its writes.
    #[must_use]
    pub fn is_last(&self, state: &State) -> bool {
        Original::of(state, self.volume) != Original::Intact && !self.is_covered_elsewhere(state)
    }

    fn is_covered_elsewhere(&self, state: &State) -> bool {
        let Some(own) = self.listed else {
            return false;
        };
        let others = SpareCopy::of(state, self.volume);
        others.iter().filter_map(|other| other.listed).any(|other| {
            // The report of a node that is down, or from before a recovery, may be of a copy that no longer exists.
            let is_confirmed = state.is_ready(other.node.id) && !other.node.facts.is_outdated;
            other.node.id != self.node.id
                && is_confirmed
                && other.copy.volume == own.copy.volume
                && own.is_covered_by(&other.copy.lineage)
        })
    }

    /// Returns the record of the standby copy for which this one stands in: its own, or that of a successor that is not complete yet.
    #[must_use]
    pub fn protects(&self, state: &'a State) -> Option<&'a VolumeMove> {
        let record = state.standby_of(&self.volume.key)?;
        let is_needed = record.transfer.target == self.node.id || state.standby_taken_at(record).is_none();
        (self.kind == CopyKind::Standby && is_needed).then_some(record)
    }

    /// Describes why the copy [is a last one](Self::is_last).
    #[must_use]
    pub fn describe_as_last(&self, state: &State) -> String {
        match Original::of(state, self.volume) {
            Original::Unreachable => format!("{self}, whose own node {} is down", state.node_name(self.volume.node)),
            Original::Lost => format!("{self}, whose original is lost"),
            Original::Intact => self.to_string(),
        }
    }
}

impl fmt::Display for SpareCopy<'_> {
    /// Writes `the standby copy of volume shop_data (shop/db)`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let volume = self.volume.describe();
        match self.kind {
            CopyKind::Current => write!(formatter, "a second copy of {volume}"),
            CopyKind::Standby | CopyKind::Old | CopyKind::Deleted => write!(formatter, "the {} of {volume}", self.kind),
        }
    }
}

/// Returns the volumes of which the node reports a complete standby copy that has not become the original.
fn maintained_volumes<'a>(state: &'a State, node: &Node) -> Vec<&'a VolumeRecord> {
    let mut volumes = Vec::new();
    for report in &node.facts.volume_moves {
        let Some(record) = state.volume_move(report.transfer.id) else {
            continue;
        };
        let is_spare = record.phase == MovePhase::Standby || record.phase.is_cancellable();
        let is_own = record.transfer.origin == Origin::Standby && record.transfer.target == node.id;
        if is_spare && is_own && state.standby_taken_at(record).is_some() {
            volumes.extend(record.keys.iter().filter_map(|key| state.volume(key)));
        }
    }
    volumes
}
