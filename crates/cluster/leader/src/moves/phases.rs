//! When a move enters its next phase.
//!
//! **Invariant:** the volumes change their node only when the source has reported its seal and the target a complete copy. A
//! source that is down reports nothing, so its users must then be fenced, or declared stopped by an operator.
//! **Invariant:** they go back only while the source is still sealed, and no user can have run on the target.

use gantry_model::DurationMs;
use gantry_model::volume_move::{CopyState, MovePhase, Origin, VolumeMove};
use gantry_reconcile::View;
use gantry_reconcile::moves::{MoveGroup, is_evacuating, is_given_up, stop_blocker, unfenced_user, users};
use gantry_state::{State, Transaction};

use super::recovery::{self, reported};
use super::writes;

/// How long some users stay stopped while a disruption budget keeps another one running.
const STOP_WAIT_MAX: DurationMs = DurationMs::secs(60);

/// Returns the move's next step, if it is due.
pub(super) fn advance(view: &View<'_>, record: &VolumeMove) -> Option<Transaction> {
    let state = view.state;
    let now = view.now;
    let enter = |phase| Some(writes::enter(state, now, record, phase));
    let source = record.transfer.source;
    let target = record.transfer.target;
    match record.phase {
        MovePhase::Copying | MovePhase::Stopping | MovePhase::Finalizing => match before_switch(view, record) {
            Ok(None) => None,
            Ok(Some(phase @ MovePhase::Activating)) => Some(writes::switch(state, now, record, phase)),
            Ok(Some(phase)) => enter(phase),
            Err(reason) => Some(writes::fail(state, now, record, &reason)),
        },
        MovePhase::Activating => match reported(state, target, record) {
            Some(CopyState::Activated)
                if record.transfer.is_failover() && !users(state, source, &record.keys).is_empty() =>
            {
                None
            }
            Some(CopyState::Activated) => enter(MovePhase::Retiring),
            Some(CopyState::Idle) => Some(writes::revert(state, now, record, "the target has lost its copy")),
            _ if state.node(target).is_none() => Some(writes::revert(state, now, record, "the target was removed")),
            _ => None,
        },
        MovePhase::Retiring if state.node(source).is_none() || source == target => enter(MovePhase::Done),
        MovePhase::Retiring if reported(state, source, record) == Some(CopyState::Idle) => enter(MovePhase::Done),
        MovePhase::Recovering => recovery::resolve(state, now, record),
        MovePhase::Retiring | MovePhase::Done | MovePhase::Aborted | MovePhase::Standby => None,
    }
}

/// Returns the next phase of a move that can be cancelled, `None` to wait, or why it is aborted.
fn before_switch(view: &View<'_>, record: &VolumeMove) -> Result<Option<MovePhase>, String> {
    let state = view.state;
    if record.transfer.origin != Origin::Source {
        return before_replacement(view, record);
    }
    check_nodes(state, record)?;
    check_volumes(state, record)?;
    let source = record.transfer.source;
    let target = record.transfer.target;
    let states = (reported(state, source, record), reported(state, target, record));
    let next = match record.phase {
        MovePhase::Copying => {
            let is_synced = states == (Some(CopyState::Offered), Some(CopyState::Synced));
            (is_synced && stop_blocker(state, record).is_none()).then_some(MovePhase::Stopping)
        }
        MovePhase::Stopping => have_users_stopped(view, record)?.then_some(MovePhase::Finalizing),
        _ => (states == (Some(CopyState::Sealed), Some(CopyState::Staged))).then_some(MovePhase::Activating),
    };
    if next.is_some() {
        check_group(state, record)?;
    }
    Ok(next)
}

/// Like [`before_switch`], for a promotion or a restore.
fn before_replacement(view: &View<'_>, record: &VolumeMove) -> Result<Option<MovePhase>, String> {
    let state = view.state;
    let now = view.now;
    let source = record.transfer.source;
    let target = record.transfer.target;
    let target = state.node(target).ok_or("the target was removed")?;
    if !state.is_ready(target.id) {
        return Err(format!("node {} is down", target.name));
    }
    if record.transfer.is_failover() && record.transfer.origin != Origin::Adopted && state.is_source_intact(record) {
        return Err("the node that has the volumes is up again".to_string());
    }
    let is_there = |key: &&String| match state.volume(key) {
        Some(volume) => volume.node == source && volume.deleted_at.is_none(),
        // The record of anonymous volumes ends with their service, whose named volumes can still be promoted.
        None => record.transfer.origin == Origin::Standby && record.transfer.prefixes.contains(*key),
    };
    if let Some(key) = record.keys.iter().find(|key| !is_there(key)) {
        return Err(format!("volume {key} was deleted or has left the source"));
    }
    let Some(report) = target.move_report(record.id()) else {
        return Ok(None);
    };
    // A promotion begins while the target still reports that it cannot reach the source.
    let is_outdated = record.transfer.origin == Origin::Standby && record.phase == MovePhase::Stopping;
    if let Some(error) = report
        .error
        .as_ref()
        .filter(|_| !is_outdated || now.since(record.phase_since) > STOP_WAIT_MAX)
    {
        return Err(format!("node {}: {error}", target.name));
    }
    let is_complete = matches!(report.state, CopyState::Synced | CopyState::Staged);
    Ok(match record.phase {
        MovePhase::Copying => (is_complete && stop_blocker(state, record).is_none()).then_some(MovePhase::Stopping),
        _ if !is_complete => return Err(format!("node {} has lost its copy", target.name)),
        MovePhase::Stopping => {
            let is_due = have_users_stopped(view, record)? && report.error.is_none();
            is_due.then_some(MovePhase::Finalizing)
        }
        _ => (report.state == CopyState::Staged).then_some(MovePhase::Activating),
    })
}

fn have_users_stopped(view: &View<'_>, record: &VolumeMove) -> Result<bool, String> {
    let state = view.state;
    let now = view.now;
    let source = record.transfer.source;
    if let Some(replica) = unfenced_user(state, source, &record.keys).filter(|_| !record.is_forced) {
        return Err(format!("{} may still be running", replica.object()));
    }
    let mut users = users(state, source, &record.keys);
    users.retain(|replica| !is_given_up(view, record, replica));
    let is_late = state.is_ready(source) && now.since(record.phase_since) > STOP_WAIT_MAX;
    match users.iter().find(|replica| is_late && replica.is_active()) {
        Some(replica) => Err(format!("{} could not be stopped for {STOP_WAIT_MAX}", replica.object())),
        None => Ok(users.is_empty()),
    }
}

fn check_nodes(state: &State, record: &VolumeMove) -> Result<(), String> {
    for (role, id) in [("source", record.transfer.source), ("target", record.transfer.target)] {
        let node = state.node(id).ok_or_else(|| format!("the {role} was removed"))?;
        if let Some(error) = node.move_report(record.id()).and_then(|report| report.error.as_ref()) {
            return Err(format!("node {}: {error}", node.name));
        }
        if !state.is_ready(id) {
            return Err(format!("node {} is down", node.name));
        }
        if record.is_drain && id == record.transfer.source && !is_evacuating(node) {
            return Err(format!("node {} is no longer drained of its volumes", node.name));
        }
    }
    Ok(())
}

fn check_volumes(state: &State, record: &VolumeMove) -> Result<(), String> {
    for key in &record.keys {
        let volume = state.volume(key).filter(|volume| volume.deleted_at.is_none());
        if volume.is_none() || state.volume_node(key) != Some(record.transfer.source) {
            return Err(format!("volume {key} was deleted or has left the source"));
        }
    }
    Ok(())
}

/// The services may have changed since the move began.
fn check_group(state: &State, record: &VolumeMove) -> Result<(), String> {
    let mut unchecked = record.keys.clone();
    while let Some(volume) = unchecked.pop_first().and_then(|key| state.volume(&key)) {
        let group = MoveGroup::of(state, volume)?;
        if let Some(key) = group.keys.difference(&record.keys).next() {
            return Err(format!("its replicas have begun to use volume {key}"));
        }
        if let Some(target) = state.node(record.transfer.target) {
            group.check_target(state, target)?;
        }
        unchecked.retain(|key| !group.keys.contains(key));
    }
    Ok(())
}
