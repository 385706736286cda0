//! Moves of volumes between nodes: the stored record, what each node is assigned and what it reports. Restores, clones and standby copies are
//! moves whose data has another [`Origin`]. See `docs/design/volumes.md`.
//!
//! Out of scope: the leader's decisions (`leader`), and the transfer of files.

mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use node::{MoveAction, MoveRole, next_action};

use crate::volume_copy::Lineage;
use crate::{ByteSize, DurationMs, MoveId, Name, NodeId, Timestamp};

/// Minimum time between two reports that differ only in their byte counts, since each is a log entry.
pub const PROGRESS_INTERVAL: DurationMs = DurationMs(5_000);

/// Maximum number of moves that a node reports.
pub const MOVE_REPORTS_MAX: usize = 128;

/// Maximum number of names and prefixes in one move. The node's facts repeat them.
pub const MOVE_VOLUMES_MAX: usize = 256;

/// Where the target of a move gets the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// From the source, which is sealed for the last pass. Nothing is lost.
    Source,
    /// From its last standby copy. The source takes no part until it retires its volumes.
    Standby,
    /// From backups, or from the volume that it [clones](Transfer::clone_of). The source is the target itself, or else takes no part
    /// until it retires its volumes.
    Backup,
    /// From copies that the target already has. The source is as for `Backup`.
    Adopted,
}

/// Which volumes go where. It never changes during a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// Move id.
    pub id: MoveId,
    /// The node that has the volumes.
    pub source: NodeId,
    /// The node that receives them.
    pub target: NodeId,
    /// Where it gets the data.
    pub origin: Origin,
    /// Volume names. One that does not exist on the source has no data yet, and is skipped.
    pub names: BTreeSet<String>,
    /// The [prefixes](crate::spec::anonymous_prefix) of slots whose anonymous volumes move. The source expands them.
    pub prefixes: BTreeSet<String>,
    /// For [`Origin::Adopted`]: each volume, with the target's copy that it becomes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adopted: BTreeMap<String, AdoptedCopy>,
    /// For a restore in place of one volume: the other volume whose data it gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clone_of: Option<Box<CloneSource>>,
}

/// The volume that a clone reads. It is not one of the move's volumes, so nothing stops its users, binds it or changes its lineage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CloneSource {
    /// Its namespace.
    pub namespace: Name,
    /// Its name on its node, which also names its snapshots.
    pub volume: String,
    /// The node that serves its current data. If absent, the clone reads a snapshot.
    pub node: Option<NodeId>,
}

impl fmt::Display for CloneSource {
    /// Writes `volume shop/shop_data` or `a snapshot of volume shop/shop_data`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = if self.node.is_some() { "" } else { "a snapshot of " };
        write!(formatter, "{part}volume {}/{}", self.namespace, self.volume)
    }
}

/// A copy as it was when it was chosen for an adoption. It has no [step](Lineage::step), which the source must not learn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptedCopy {
    /// Its name on the target.
    pub name: String,
    /// Its [`Lineage::generation`].
    pub generation: u32,
    /// Its [`Lineage::checkpoint`].
    pub checkpoint: u64,
}

impl AdoptedCopy {
    /// Describes the copy with this name and lineage.
    #[must_use]
    pub fn new(name: &str, lineage: &Lineage) -> Self {
        Self {
            name: name.to_string(),
            generation: lineage.generation,
            checkpoint: lineage.checkpoint,
        }
    }

    /// Returns whether the copy, which has `current` now, was rolled back since. Its adoption would then supersede newer data.
    #[must_use]
    pub fn was_rolled_back(&self, current: &Lineage) -> bool {
        (current.generation, current.checkpoint) < (self.generation, self.checkpoint)
    }
}

impl Transfer {
    /// Returns whether a node whose copy is in `state` refuses to create or mount the volumes.
    #[must_use]
    pub fn reserves_names(&self, state: CopyState) -> bool {
        match state {
            CopyState::Sealed | CopyState::Staged | CopyState::Activating => true,
            CopyState::Copying | CopyState::Synced => {
                matches!(self.origin, Origin::Source | Origin::Backup) && !self.is_in_place()
            }
            // The volumes have been replaced on another node, and sealing them is being retried.
            CopyState::Offered => self.is_failover(),
            CopyState::Idle | CopyState::Activated => false,
        }
    }

    /// Returns whether the volume with this name on the node moves.
    #[must_use]
    pub fn includes(&self, volume: &str) -> bool {
        self.names.contains(volume) || self.prefixes.iter().any(|prefix| volume.starts_with(prefix))
    }

    /// Returns whether the copy with this name on the target is adopted.
    #[must_use]
    pub fn adopts(&self, copy: &str) -> bool {
        self.adopted.values().any(|adopted| adopted.name == copy)
    }

    /// Returns whether the volumes are replaced on their own node.
    #[must_use]
    pub fn is_in_place(&self) -> bool {
        self.source == self.target
    }

    /// Returns whether the volumes leave a source that is down or has lost them.
    #[must_use]
    pub fn is_failover(&self) -> bool {
        self.origin != Origin::Source && !self.is_in_place()
    }

    /// Returns the node that serves the current data of a clone's source. It keeps no state for that, and so has no [role](Self::role_of).
    #[must_use]
    pub fn cloned_node(&self) -> Option<NodeId> {
        self.clone_of.as_ref()?.node
    }

    /// Returns the transfer with the node and the names that the target reads. They differ only for a clone.
    #[must_use]
    pub fn to_read(&self) -> Self {
        let mut read = self.clone();
        if let Some(cloned) = &self.clone_of {
            read.source = cloned.node.unwrap_or(self.source);
            read.names = BTreeSet::from([cloned.volume.clone()]);
        }
        read
    }

    /// Returns the name that the target gives to a volume that it [reads](Self::to_read).
    #[must_use]
    pub fn name_on_target<'a>(&'a self, read: &'a str) -> &'a str {
        self.clone_of
            .as_ref()
            .and(self.names.first())
            .map_or(read, String::as_str)
    }

    /// Returns the node's part in the transfer, if it has one. A node that has both parts acts as the target.
    #[must_use]
    pub fn role_of(&self, node: NodeId) -> Option<MoveRole> {
        let roles = [(self.target, MoveRole::Target), (self.source, MoveRole::Source)];
        roles.into_iter().find(|(id, _)| *id == node).map(|(_, role)| role)
    }
}

impl fmt::Display for Transfer {
    /// Writes `volume shop_data`, `volumes a, b` or `volume shop_data and anonymous volumes`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Further names are only counted.
        const NAMES_MAX: usize = 4;
        let names: Vec<&str> = self.names.iter().take(NAMES_MAX).map(String::as_str).collect();
        let named = match self.names.len() {
            0 if self.prefixes.is_empty() => return formatter.write_str("volumes in memory"),
            0 => return formatter.write_str("anonymous volumes"),
            1 => format!("volume {}", names.join("")),
            2..=NAMES_MAX => format!("volumes {}", names.join(", ")),
            count => format!("volumes {} and {} more", names.join(", "), count - NAMES_MAX),
        };
        let anonymous = (!self.prefixes.is_empty()).then_some(" and anonymous volumes");
        write!(formatter, "{named}{}", anonymous.unwrap_or_default())
    }
}

/// The step that a move has reached. Only the leader changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The target copies the volumes while their users run.
    Copying,
    /// The users are drained and stopped.
    Stopping,
    /// The source seals the volumes, and the target copies the rest.
    Finalizing,
    /// The volumes belong to the target, which gives its copies their names.
    Activating,
    /// The users start on the target, and the source retires its copies.
    Retiring,
    /// The volumes have moved.
    Done,
    /// The volumes stay on the source.
    Aborted,
    /// The state was restored from a backup that lacks the outcome, so both nodes are asked.
    Recovering,
    /// The target keeps a standby copy current. A promotion continues with `Stopping`.
    Standby,
}

impl MovePhase {
    /// All phases.
    pub const ALL: [Self; 9] = [
        Self::Copying,
        Self::Stopping,
        Self::Finalizing,
        Self::Activating,
        Self::Retiring,
        Self::Done,
        Self::Aborted,
        Self::Recovering,
        Self::Standby,
    ];

    /// Returns whether the move has ended. Its nodes may still be cleaning up.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Aborted)
    }

    /// Returns whether the move is on its way to an end, which a standby copy is not.
    #[must_use]
    pub const fn is_running(self) -> bool {
        !matches!(self, Self::Done | Self::Aborted | Self::Standby)
    }

    /// Returns whether it is settled which node has the volumes.
    #[must_use]
    pub const fn has_outcome(self) -> bool {
        matches!(self, Self::Retiring | Self::Done | Self::Aborted | Self::Standby)
    }

    /// Returns whether the volumes still belong to the source, so that the move can be cancelled.
    #[must_use]
    pub const fn is_cancellable(self) -> bool {
        matches!(self, Self::Copying | Self::Stopping | Self::Finalizing)
    }
}

impl fmt::Display for MovePhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Copying => "copying",
            Self::Stopping => "stopping",
            Self::Finalizing => "finalizing",
            Self::Activating => "activating",
            Self::Retiring => "retiring",
            Self::Done => "done",
            Self::Aborted => "aborted",
            Self::Recovering => "recovering",
            Self::Standby => "standby",
        })
    }
}

/// The stored record of a move. It remains for an hour after its end, and until both nodes have cleaned up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeMove {
    /// The volumes and the nodes.
    pub transfer: Transfer,
    /// The [keys](crate::object::VolumeRecord::key) of the records that change their node.
    pub keys: BTreeSet<String>,
    /// The namespace of the volume that was requested.
    pub namespace: Name,
    /// The current step.
    pub phase: MovePhase,
    /// When the move began.
    pub started_at: Timestamp,
    /// When the phase last changed.
    pub phase_since: Timestamp,
    /// Whether a drain of the source started it, as opposed to a user.
    pub is_drain: bool,
    /// Bytes per second while the users run; unlimited if absent.
    pub rate_limit: Option<ByteSize>,
    /// The size of the volumes, as far as it was known at the last change of phase.
    pub size: ByteSize,
    /// Why it was aborted, or why a standby copy is not being updated or was not promoted. A manual promotion keeps it until the switch.
    pub failure: Option<String>,
    /// The interval between standby copies.
    pub interval: Option<DurationMs>,
    /// Whether an operator has asserted that the users on the unreachable source have stopped.
    pub is_forced: bool,
    /// When the standby copy or the oldest backup that replaces the volumes was taken.
    pub taken_at: Option<Timestamp>,
    /// The copies that the target's [supersede](Lineage::advance), besides the one that each was taken from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedCopy>,
}

/// A copy whose writes a move gives up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacedCopy {
    /// The volume of the move that replaces it.
    pub volume: String,
    /// Its lineage.
    pub lineage: Lineage,
}

impl ReplacedCopy {
    /// Returns the lineages of the copies that `volume` replaces.
    #[must_use]
    pub fn lineages(all: &[Self], volume: &str) -> Vec<Lineage> {
        let own = all.iter().filter(|copy| copy.volume == volume);
        own.map(|copy| copy.lineage.clone()).collect()
    }
}

impl VolumeMove {
    /// Returns the move's id.
    #[must_use]
    pub const fn id(&self) -> MoveId {
        self.transfer.id
    }
}

/// A move as its source and its target are assigned it, until it has ended and the node has forgotten it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveAssignment {
    /// The volumes and the nodes. The other node's address is in its peer assignment.
    pub transfer: Transfer,
    /// The current step.
    pub phase: MovePhase,
    /// Bytes per second while the users run; unlimited if absent.
    pub rate_limit: Option<ByteSize>,
    /// The interval between standby copies.
    pub interval: Option<DurationMs>,
    /// The references of the users' images by digest, which the target fetches before the users stop.
    pub images: BTreeMap<String, String>,
    /// The namespace that uses those images; empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// For the target: [`VolumeMove::replaced`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedCopy>,
}

/// What a node has done for a move. The states that are marked as durable survive a loss of power.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// The node holds nothing for the move.
    Idle,
    /// The source has found the volumes movable, and serves them to the target. For a standby copy, see [`MoveReport::planned_stop`].
    Offered,
    /// Nothing on the source mounts the volumes or can start to. Durable.
    Sealed,
    /// The target has an incomplete copy, and has reserved the names.
    Copying,
    /// The target's copy lacks only recent changes. A standby copy or a restored backup is also consistent and durable.
    Synced,
    /// The target has a verified copy of the sealed volumes. Durable.
    Staged,
    /// The target has begun to give its copies their names. Durable.
    Activating,
    /// The target's copies are the volumes. Durable.
    Activated,
}

impl CopyState {
    /// All states.
    pub const ALL: [Self; 8] = [
        Self::Idle,
        Self::Offered,
        Self::Sealed,
        Self::Copying,
        Self::Synced,
        Self::Staged,
        Self::Activating,
        Self::Activated,
    ];
}

/// A node's account of a move, in its facts. It repeats the transfer, so that a leader that lacks the move can finish it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveReport {
    /// The volumes and the nodes.
    pub transfer: Transfer,
    /// What the node has done.
    pub state: CopyState,
    /// The size of the volumes; 0 until it is known.
    pub total: ByteSize,
    /// How much of it the target has. For a complete standby copy, see [`Self::follows_source`].
    pub copied: ByteSize,
    /// Why the last action failed for good. It aborts a move that can still be cancelled.
    pub error: Option<String>,
    /// When the users were frozen for the standby copy that the target has, by the target's clock.
    pub taken_at: Option<Timestamp>,
    /// Whether the source lacks a volume of that copy, or has recreated it.
    pub is_original_lost: bool,
}

impl MoveReport {
    /// Creates a report without progress or error.
    #[must_use]
    pub const fn new(transfer: Transfer, state: CopyState) -> Self {
        Self {
            transfer,
            state,
            total: ByteSize::ZERO,
            copied: ByteSize::ZERO,
            error: None,
            taken_at: None,
            is_original_lost: false,
        }
    }

    /// Creates the report of the source of a standby copy whose agent or machine is being stopped on purpose. `last_copy` is the time
    /// of a copy that was taken after all containers had stopped, by the target's clock.
    #[must_use]
    pub fn planned_stop(transfer: Transfer, last_copy: Option<Timestamp>) -> Self {
        Self {
            taken_at: last_copy,
            ..Self::new(transfer, CopyState::Offered)
        }
    }

    /// Returns whether this report of the source of a standby copy is a [`Self::planned_stop`].
    #[must_use]
    pub fn is_planned_stop(&self) -> bool {
        self.state == CopyState::Offered
    }

    /// Returns whether the target of a standby copy can rule out that the source was stopped on purpose since the copy was taken: the
    /// agent that has taken it is still running, and has received no announcement since.
    ///
    /// The answer is in `copied`, because agents and servers of every cluster version must be able to exchange it. That count is 0 from
    /// the start of any agent until it has reached the source.
    #[must_use]
    pub fn follows_source(&self) -> bool {
        self.copied > ByteSize::ZERO
    }

    /// Sets what [`Self::follows_source`] returns, in the report of a complete standby copy.
    pub fn set_follows_source(&mut self, follows: bool) {
        self.copied = match follows {
            // The volumes may be empty.
            true => self.total.max(ByteSize(1)),
            false => ByteSize::ZERO,
        };
    }
}
