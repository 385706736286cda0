//! A node's side of a move, as a function that the agent and the tests of the leader share.
//!
//! **Invariant:** a seal and a complete copy are given up only when the leader assigns that, never because an assignment is missing.
//! **Invariant:** no action removes a volume or a complete copy of one. They are only [retired](crate::volume_copy::CopyKind).

use super::{CopyState, MovePhase, Origin};

/// A node's part in a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveRole {
    /// It has the volumes.
    Source,
    /// It receives them.
    Target,
}

/// What a node does next. Each action can be repeated after an interruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveAction {
    /// Checks that the volumes can move: they have no driver options, and no standalone container uses them.
    Offer,
    /// Durably forbids new mounts of the volumes. Fails if anything mounts them.
    Seal,
    /// [Forks](crate::volume_copy::Lineage::fork) the volumes, since a removed target may have activated its copies, and allows mounts again.
    Unseal,
    /// Takes the names from the sealed copies, which are kept for a while.
    Retire,
    /// Reserves the names, checks the free space, and copies until the remainder is small, or restores the backups. The state is
    /// `Copying` meanwhile. An adoption only checks that its copies exist.
    Copy,
    /// Makes a consistent standby copy at every interval, and reports `Synced` after each. It runs until it is cancelled.
    Replicate,
    /// Copies the rest, which the source serves only while it is `Sealed`, then verifies and syncs it. With another origin, only
    /// reserves the names; in place, that fails if anything mounts the volumes.
    Finalize,
    /// Durably records `Activating`, then [advances](crate::volume_copy::Lineage::advance) the lineages of the copies and gives them
    /// their names. In a restore in place or an adoption, the volumes that have these names become old copies.
    Activate,
    /// Releases the names. Complete copies of the source are kept as standby copies, as by every action that ends the record.
    Discard,
    /// Only reports that the node holds nothing.
    Acknowledge,
    /// Deletes the node's record of the move, which ends its report.
    Forget,
}

impl MoveAction {
    /// Returns the state after the action has succeeded; `None` if the node no longer knows the move.
    #[must_use]
    pub const fn result(self) -> Option<CopyState> {
        match self {
            Self::Offer => Some(CopyState::Offered),
            Self::Seal => Some(CopyState::Sealed),
            Self::Copy | Self::Replicate => Some(CopyState::Synced),
            Self::Finalize => Some(CopyState::Staged),
            Self::Activate => Some(CopyState::Activated),
            Self::Unseal | Self::Retire | Self::Discard | Self::Acknowledge => Some(CopyState::Idle),
            Self::Forget => None,
        }
    }
}

/// Returns a node's next action. `phase` is `None` if the move is not among its assignments, and `state` if it has no record of it.
///
/// A running action is cancelled when the result changes. One that has failed is reported and retried after a delay.
#[must_use]
pub const fn next_action(
    (origin, role): (Origin, MoveRole),
    phase: Option<MovePhase>,
    state: Option<CopyState>,
) -> Option<MoveAction> {
    match (origin, role) {
        (Origin::Source, MoveRole::Source) => of_source(phase, state),
        (Origin::Source, MoveRole::Target) => of_target(phase, state),
        (Origin::Standby | Origin::Backup | Origin::Adopted, MoveRole::Source) => of_replaced_source(phase, state),
        (Origin::Standby, MoveRole::Target) => of_standby(phase, state),
        (Origin::Backup | Origin::Adopted, MoveRole::Target) => of_restore(phase, state),
    }
}

/// A failed action leaves the state `Offered`, from which it is repeated.
const fn of_replaced_source(phase: Option<MovePhase>, state: Option<CopyState>) -> Option<MoveAction> {
    match (phase, state) {
        (Some(MovePhase::Retiring | MovePhase::Done), Some(CopyState::Sealed)) => Some(MoveAction::Retire),
        (Some(MovePhase::Aborted), Some(CopyState::Sealed)) => Some(MoveAction::Unseal),
        (_, Some(CopyState::Sealed)) | (Some(MovePhase::Retiring), Some(CopyState::Idle)) => None,
        (Some(MovePhase::Retiring), _) => Some(MoveAction::Seal),
        (Some(MovePhase::Done | MovePhase::Aborted) | None, Some(_)) => Some(MoveAction::Forget),
        _ => None,
    }
}

/// The copy may be the only one, so a promotion that does not complete keeps it.
const fn of_standby(phase: Option<MovePhase>, state: Option<CopyState>) -> Option<MoveAction> {
    match (phase, state) {
        (_, Some(CopyState::Activating | CopyState::Activated)) => of_restore(phase, state),
        (Some(MovePhase::Standby), _) => Some(MoveAction::Replicate),
        (Some(MovePhase::Stopping | MovePhase::Recovering), Some(CopyState::Synced | CopyState::Staged)) => None,
        (Some(MovePhase::Stopping | MovePhase::Finalizing), None) => Some(MoveAction::Acknowledge),
        (Some(MovePhase::Stopping | MovePhase::Finalizing), Some(CopyState::Idle | CopyState::Copying)) => None,
        _ => of_restore(phase, state),
    }
}

/// After a restore of the cluster, the leader adopts no such move, since no seal confirms it.
const fn of_restore(phase: Option<MovePhase>, state: Option<CopyState>) -> Option<MoveAction> {
    match (phase, state) {
        (None, Some(CopyState::Staged)) => Some(MoveAction::Discard),
        (None, Some(CopyState::Activated)) => Some(MoveAction::Forget),
        _ => of_target(phase, state),
    }
}

const fn of_source(phase: Option<MovePhase>, state: Option<CopyState>) -> Option<MoveAction> {
    use MovePhase::{Aborted, Activating, Copying, Done, Finalizing, Recovering, Retiring, Standby, Stopping};
    if matches!(state, Some(CopyState::Sealed)) {
        return match phase {
            Some(Retiring | Done) => Some(MoveAction::Retire),
            Some(Aborted) => Some(MoveAction::Unseal),
            Some(Copying | Stopping | Finalizing | Activating | Recovering | Standby) | None => None,
        };
    }
    match phase {
        Some(Copying | Stopping) if !matches!(state, Some(CopyState::Offered)) => Some(MoveAction::Offer),
        Some(Finalizing) => Some(MoveAction::Seal),
        Some(Retiring | Recovering) if !matches!(state, Some(CopyState::Idle)) => Some(MoveAction::Acknowledge),
        Some(Done | Aborted) | None if state.is_some() => Some(MoveAction::Forget),
        Some(Copying | Stopping | Activating | Retiring | Recovering | Done | Aborted | Standby) | None => None,
    }
}

const fn of_target(phase: Option<MovePhase>, state: Option<CopyState>) -> Option<MoveAction> {
    use MovePhase::{Aborted, Activating, Copying, Done, Finalizing, Recovering, Retiring, Standby, Stopping};
    match state {
        Some(CopyState::Activating) => Some(MoveAction::Activate),
        Some(CopyState::Activated) => match phase {
            Some(Done | Aborted) => Some(MoveAction::Forget),
            Some(Copying | Stopping | Finalizing | Activating | Retiring | Recovering | Standby) | None => None,
        },
        Some(CopyState::Staged) => match phase {
            Some(Activating | Retiring | Done) => Some(MoveAction::Activate),
            Some(Aborted | Recovering) => Some(MoveAction::Discard),
            Some(Copying | Stopping | Finalizing | Standby) | None => None,
        },
        Some(CopyState::Copying | CopyState::Synced) => match phase {
            Some(Copying | Stopping) if matches!(state, Some(CopyState::Synced)) => None,
            Some(Copying | Stopping) => Some(MoveAction::Copy),
            Some(Finalizing) => Some(MoveAction::Finalize),
            Some(Activating | Retiring | Done | Aborted | Recovering | Standby) | None => Some(MoveAction::Discard),
        },
        Some(CopyState::Idle | CopyState::Offered | CopyState::Sealed) | None => match phase {
            Some(Copying | Stopping | Finalizing) => Some(MoveAction::Copy),
            Some(Activating | Recovering) if state.is_none() => Some(MoveAction::Acknowledge),
            Some(Done | Aborted) | None if state.is_some() => Some(MoveAction::Forget),
            Some(Activating | Retiring | Recovering | Done | Aborted | Standby) | None => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One row for each state, with the action for each phase in the order of [`MovePhase::ALL`], and then without an assignment.
    fn table(role: (Origin, MoveRole), states: &[Option<CopyState>]) -> Vec<String> {
        let row = |state: &Option<CopyState>| {
            let phases = MovePhase::ALL.map(Some).into_iter().chain([None]);
            let cell = |phase| next_action(role, phase, *state).map_or("-".to_string(), |action| format!("{action:?}"));
            phases.map(cell).collect::<Vec<_>>().join(" ")
        };
        states.iter().map(row).collect()
    }

    #[test]
    fn the_source_follows_the_transition_table() {
        use CopyState::{Idle, Offered, Sealed};
        let expected = [
            "Offer Offer Seal - Acknowledge - - Acknowledge - -",
            "Offer Offer Seal - - Forget Forget - - Forget",
            "- - Seal - Acknowledge Forget Forget Acknowledge - Forget",
            "- - - - Retire Retire Unseal - - -",
        ];
        let states = [None, Some(Idle), Some(Offered), Some(Sealed)];
        assert_eq!(table((Origin::Source, MoveRole::Source), &states), expected);
    }

    #[test]
    fn the_target_follows_the_transition_table() {
        use CopyState::{Activated, Activating, Copying, Idle, Staged, Synced};
        let expected = [
            "Copy Copy Copy Acknowledge - - - Acknowledge - -",
            "Copy Copy Copy - - Forget Forget - - Forget",
            "Copy Copy Finalize Discard Discard Discard Discard Discard Discard Discard",
            "- - Finalize Discard Discard Discard Discard Discard Discard Discard",
            "- - - Activate Activate Activate Discard Discard - -",
            "Activate Activate Activate Activate Activate Activate Activate Activate Activate Activate",
            "- - - - - Forget Forget - - -",
        ];
        let known = [Idle, Copying, Synced, Staged, Activating, Activated].map(Some);
        assert_eq!(
            table((Origin::Source, MoveRole::Target), &[&[None], &known[..]].concat()),
            expected
        );
    }

    #[test]
    fn a_complete_standby_copy_survives_an_interrupted_promotion() {
        let expected = [
            "- - Finalize Discard Discard Discard Discard - Replicate Discard",
            "- - - Activate Activate Activate Discard - Replicate Discard",
        ];
        let states = [Some(CopyState::Synced), Some(CopyState::Staged)];
        assert_eq!(table((Origin::Standby, MoveRole::Target), &states), expected);
    }

    #[test]
    fn a_node_comes_to_rest_under_every_assignment() {
        let origins = [Origin::Source, Origin::Standby, Origin::Backup, Origin::Adopted];
        for role in origins
            .into_iter()
            .flat_map(|origin| [(origin, MoveRole::Source), (origin, MoveRole::Target)])
        {
            for phase in MovePhase::ALL.map(Some).into_iter().chain([None]) {
                for first in CopyState::ALL.map(Some).into_iter().chain([None]) {
                    let action =
                        |state| next_action(role, phase, state).filter(|action| *action != MoveAction::Replicate);
                    let next = |state: &Option<CopyState>| action(*state).map(MoveAction::result);
                    let steps = std::iter::successors(Some(first), next).take(5).count();
                    assert!(steps < 5, "{role:?} {phase:?} {first:?}");
                }
            }
        }
    }
}
