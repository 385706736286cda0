//! When a move enters its next phase.
//!
//! **Invariant:** the volumes change their node only when the source has reported its seal and the target a complete copy. A
//! source that is down reports nothing, so its users must then be fenced, or declared stopped by an operator.
//! **Invariant:** they go back only while the source is still sealed, and no user can have run on the target.
//!
//! # Example
//!
//! `shop_data` moves from node alpha to beta:
//!
//! | Phase | Ends when | If beta goes down |
//! |---|---|---|
//! | `Copying` | alpha offers the volume, beta has nearly all of it, and the users may be stopped | the move is aborted |
//! | `Stopping` | the users have exited | the move is aborted |
//! | `Finalizing` | alpha is sealed and beta has a verified copy. This binds the volume to beta | the move is aborted |
//! | `Activating` | beta has given its copy the volume's name | it waits; only beta's removal returns the volume to alpha |
//! | `Retiring` | alpha has renamed its copy, or was removed | the volume stays on beta |
//!
//! A promotion, a restore or an adoption is a *replacement*: it passes through the same phases, but does not wait for the source's seal.

use gantry_model::object::Node;
use gantry_model::volume_move::{CopyState, MovePhase, Origin, VolumeMove};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_reconcile::usable_copies::Original;
use gantry_reconcile::volume_moves::{
    MoveError, MoveGroup, is_evacuating, is_given_up, preceding_move, stop_blocker, unfenced_user, users,
};
use gantry_reconcile::{TURN_WAIT_MAX, View};
use gantry_state::{State, Transaction};

use super::recovery::{self, reported};
use super::standby::{self, StandbyPromotionError};
use super::writes;
use crate::volumes::csi_backups;

/// How long some users stay stopped while a disruption budget keeps another one running.
const STOP_WAIT_MAX: DurationMs = DurationMs::secs(60);

/// Returns the move's next step, if it is due.
pub(super) fn advance(view: &View<'_>, record: &VolumeMove) -> Option<Transaction> {
    let state = view.state;
    let now = view.now;
    match record.phase {
        MovePhase::Copying | MovePhase::Stopping | MovePhase::Finalizing => advance_before_switch(view, record),
        MovePhase::Activating => advance_activation(state, now, record),
        MovePhase::Retiring if has_source_retired(state, record) => {
            Some(writes::enter(state, now, record, MovePhase::Done))
        }
        MovePhase::Recovering => recovery::resolve(state, now, record),
        MovePhase::Retiring | MovePhase::Done | MovePhase::Aborted | MovePhase::Standby => None,
    }
}

/// Advances a move whose volumes still belong to the source. Any problem ends it, since that loses nothing.
fn advance_before_switch(view: &View<'_>, record: &VolumeMove) -> Option<Transaction> {
    let state = view.state;
    let now = view.now;
    let next_phase = match record.transfer.origin {
        Origin::Source => next_phase_of_move(view, record),
        Origin::Standby | Origin::Backup | Origin::Adopted => next_phase_of_replacement(view, record),
    };
    match next_phase {
        Ok(None) => None,
        Ok(Some(MovePhase::Activating)) => Some(writes::switch(state, now, record, MovePhase::Activating)),
        Ok(Some(phase)) => Some(writes::enter(state, now, record, phase)),
        Err(reason) => Some(writes::fail(state, now, record, &reason.to_string())),
    }
}

/// Advances a move whose volumes belong to the target. An error or an outage there is waited out, since it may have activated its copy.
fn advance_activation(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    let transfer = &record.transfer;
    if state.node(transfer.target).is_none() {
        return Some(writes::revert(state, now, record, "the target was removed"));
    }
    let on_target = reported(state, transfer.target, record)?;
    if on_target == CopyState::Idle {
        return Some(writes::revert(state, now, record, "the target has lost its copy"));
    }
    if on_target != CopyState::Activated {
        return None;
    }
    // The reconciler marks the replicas on an unreachable source as lost only in this phase.
    if transfer.is_failover() && !users(state, transfer.source, &record.keys).is_empty() {
        return None;
    }
    Some(writes::enter(state, now, record, MovePhase::Retiring))
}

/// Returns whether the source has nothing left to retire. In place, the activation has already done that.
fn has_source_retired(state: &State, record: &VolumeMove) -> bool {
    let source = record.transfer.source;
    state.node(source).is_none()
        || record.transfer.is_in_place()
        || reported(state, source, record) == Some(CopyState::Idle)
}

/// Why a move ends before the volumes change their node.
#[derive(Debug, thiserror::Error)]
enum AbortReason {
    #[error("the {role} was removed")]
    NodeRemoved { role: &'static str },
    #[error("node {node} is down")]
    NodeDown { node: String },
    /// With the error that the node has reported.
    #[error("node {node}: {error}")]
    Reported { node: String, error: String },
    #[error("node {node} has lost its copy")]
    CopyLost { node: String },
    #[error("the node that has the volumes is up again")]
    SourceReturned,
    #[error("volume {key} was deleted or has left the source")]
    VolumeGone { key: String },
    #[error("{replica} may still be running")]
    UserUnfenced { replica: String },
    #[error("{replica} could not be stopped for {STOP_WAIT_MAX}")]
    UserNotStopped { replica: String },
    #[error("node {node} is no longer drained of its volumes")]
    DrainEnded { node: String },
    #[error("its replicas have begun to use volume {key}")]
    NewVolume { key: String },
    #[error(transparent)]
    Group(#[from] MoveError),
    #[error(transparent)]
    Promotion(#[from] StandbyPromotionError),
}

/// Returns the next phase of a move that can be cancelled, `None` to wait, or why it is aborted.
fn next_phase_of_move(view: &View<'_>, record: &VolumeMove) -> Result<Option<MovePhase>, AbortReason> {
    let state = view.state;
    check_nodes(state, record)?;
    check_volumes(state, record)?;
    let on_source = reported(state, record.transfer.source, record);
    let on_target = reported(state, record.transfer.target, record);
    let next = if record.phase == MovePhase::Copying {
        let is_synced = on_source == Some(CopyState::Offered) && on_target == Some(CopyState::Synced);
        (is_synced && may_stop_users(view, record)).then_some(MovePhase::Stopping)
    } else if record.phase == MovePhase::Stopping {
        have_users_stopped(view, record)?.then_some(MovePhase::Finalizing)
    } else {
        let is_identical = on_source == Some(CopyState::Sealed) && on_target == Some(CopyState::Staged);
        is_identical.then_some(MovePhase::Activating)
    };
    // This check is the most expensive, and matters only when the move takes a step.
    if next.is_some() {
        check_group(state, record)?;
    }
    Ok(next)
}

/// Returns whether it is this move's turn: the replicas of a service move one at a time, unless its budget decides.
fn may_stop_users(view: &View<'_>, record: &VolumeMove) -> bool {
    stop_blocker(view.state, record).is_none()
        && preceding_move(view.state, record).is_none_or(|other| view.now.since(other.phase_since) > TURN_WAIT_MAX)
}

/// Like [`next_phase_of_move`], for a promotion, a restore or an adoption.
fn next_phase_of_replacement(view: &View<'_>, record: &VolumeMove) -> Result<Option<MovePhase>, AbortReason> {
    let state = view.state;
    let target = check_replacement(state, record)?;
    let Some(report) = target.move_report(record.id()) else {
        return Ok(None);
    };
    if let Some(error) = &report.error
        && !may_be_earlier_error(record, view.now)
    {
        return Err(AbortReason::Reported {
            node: target.name.clone(),
            error: error.clone(),
        });
    }
    let is_complete = matches!(report.state, CopyState::Synced | CopyState::Staged);
    if !is_complete && let Some(node) = record.transfer.cloned_node() {
        check_node(state, record, node, "node of the cloned volume")?;
    }
    if record.phase == MovePhase::Copying {
        return Ok((is_complete && stop_blocker(state, record).is_none()).then_some(MovePhase::Stopping));
    }
    if !is_complete {
        return Err(AbortReason::CopyLost {
            node: target.name.clone(),
        });
    }
    if record.transfer.origin == Origin::Standby {
        standby::check_still_unplanned(state, record)?;
    }
    if record.phase == MovePhase::Stopping {
        let is_due = have_users_stopped(view, record)? && report.error.is_none();
        return Ok(is_due.then_some(MovePhase::Finalizing));
    }
    Ok((report.state == CopyState::Staged).then_some(MovePhase::Activating))
}

/// Checks that a replacement is still possible and wanted, and returns its target.
fn check_replacement<'a>(state: &'a State, record: &VolumeMove) -> Result<&'a Node, AbortReason> {
    let transfer = &record.transfer;
    let target = state
        .node(transfer.target)
        .ok_or(AbortReason::NodeRemoved { role: "target" })?;
    if !state.is_ready(target.id) {
        return Err(AbortReason::NodeDown {
            node: target.name.clone(),
        });
    }
    // Its data is newer than a standby copy or a backup. An adopted copy was chosen in spite of it.
    let is_intact = Original::of_move(state, record) == Original::Intact;
    if transfer.is_failover() && transfer.origin != Origin::Adopted && is_intact {
        return Err(AbortReason::SourceReturned);
    }
    for key in &record.keys {
        let is_replaceable = match state.volume(key) {
            Some(volume) => {
                volume.node == transfer.source
                    && volume.deleted_at.is_none()
                    && csi_backups::restore_obstacle(state, volume).is_none()
            }
            // The record of anonymous volumes ends with their service, whose named volumes can still be promoted.
            None => transfer.origin == Origin::Standby && transfer.prefixes.contains(key),
        };
        if !is_replaceable {
            return Err(AbortReason::VolumeGone { key: key.clone() });
        }
    }
    Ok(target)
}

/// Returns whether an error of the target may be from before the promotion, which begins while the target still reports that it cannot
/// reach the source.
fn may_be_earlier_error(record: &VolumeMove, now: Timestamp) -> bool {
    record.transfer.origin == Origin::Standby
        && record.phase == MovePhase::Stopping
        && now.since(record.phase_since) <= STOP_WAIT_MAX
}

/// Returns whether no user can write to the volumes any more, or why waiting for that is pointless.
fn have_users_stopped(view: &View<'_>, record: &VolumeMove) -> Result<bool, AbortReason> {
    let state = view.state;
    let source = record.transfer.source;
    if !record.is_forced
        && let Some(replica) = unfenced_user(state, source, &record.keys)
    {
        return Err(AbortReason::UserUnfenced {
            replica: replica.object(),
        });
    }
    let mut remaining = users(state, source, &record.keys);
    remaining.retain(|replica| !is_given_up(view, record, replica));
    // An active user has not even been asked to stop. One that has may take its whole grace period.
    let is_late = state.is_ready(source) && view.now.since(record.phase_since) > STOP_WAIT_MAX;
    if is_late && let Some(replica) = remaining.iter().find(|replica| replica.is_active()) {
        return Err(AbortReason::UserNotStopped {
            replica: replica.object(),
        });
    }
    Ok(remaining.is_empty())
}

/// Checks that both nodes can continue, and that the drain which has started the move is still in force.
fn check_nodes(state: &State, record: &VolumeMove) -> Result<(), AbortReason> {
    let source = check_node(state, record, record.transfer.source, "source")?;
    if record.is_drain && !is_evacuating(source) {
        return Err(AbortReason::DrainEnded {
            node: source.name.clone(),
        });
    }
    check_node(state, record, record.transfer.target, "target")?;
    Ok(())
}

/// Returns a node of the move, if it is up and reports no error.
fn check_node<'a>(
    state: &'a State,
    record: &VolumeMove,
    id: NodeId,
    role: &'static str,
) -> Result<&'a Node, AbortReason> {
    let node = state.node(id).ok_or(AbortReason::NodeRemoved { role })?;
    if let Some(error) = node.move_report(record.id()).and_then(|report| report.error.as_ref()) {
        return Err(AbortReason::Reported {
            node: node.name.clone(),
            error: error.clone(),
        });
    }
    if !state.is_ready(id) {
        return Err(AbortReason::NodeDown {
            node: node.name.clone(),
        });
    }
    Ok(node)
}

/// Checks that each volume is still on the source, and neither deleted nor lost.
fn check_volumes(state: &State, record: &VolumeMove) -> Result<(), AbortReason> {
    for key in &record.keys {
        let is_kept = state.volume(key).is_some_and(|volume| volume.deleted_at.is_none());
        if !is_kept || state.volume_node(key) != Some(record.transfer.source) {
            return Err(AbortReason::VolumeGone { key: key.clone() });
        }
    }
    Ok(())
}

/// Checks that the move covers all volumes of its users, and that the target can run them. The services may have changed since the move
/// began, so its volumes may now form several groups.
fn check_group(state: &State, record: &VolumeMove) -> Result<(), AbortReason> {
    let mut unchecked = record.keys.clone();
    while let Some(volume) = unchecked.pop_first().and_then(|key| state.volume(&key)) {
        let group = MoveGroup::of(state, volume)?;
        if let Some(key) = group.keys.difference(&record.keys).next() {
            return Err(AbortReason::NewVolume { key: key.clone() });
        }
        if let Some(target) = state.node(record.transfer.target) {
            group.check_target(state, target)?;
        }
        unchecked.retain(|key| !group.keys.contains(key));
    }
    Ok(())
}
