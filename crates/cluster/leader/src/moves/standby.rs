//! Starts, replaces and promotes standby copies.
//!
//! **Invariant:** a complete copy is given up only while the source is up and has the volumes, or on a user's request.

use gantry_model::object::{Availability, Node, VolumeRecord};
use gantry_model::volume_move::{MovePhase, Origin, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, Timestamp};
use gantry_reconcile::moves::{MoveGroup, unfenced_user};
use gantry_state::{State, Transaction};

use super::writes;

/// How long a target may be down, or fail to make a first copy, before another node takes its place.
const TARGET_WAIT_MAX: DurationMs = DurationMs::secs(300);

/// How long the reason for a failed promotion is kept for clients, and another is not attempted.
const PROMOTION_RETRY_DELAY: DurationMs = DurationMs::secs(30);

/// How long the source has to reconnect after an outage that also affected the target.
const RECONNECT_WAIT: DurationMs = DurationMs::secs(30);

/// Starts a standby copy of the volume's group, if it needs one and a node can take it.
pub(super) fn start(
    state: &State,
    now: Timestamp,
    volume: &VolumeRecord,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    state.standby_policy(volume)?;
    if !volume.used || volume.lost.is_some() || !state.is_ready(volume.node) || state.standby_of(&volume.key).is_some()
    {
        return None;
    }
    let group = MoveGroup::to_replace(state, volume).ok()?;
    group.check_undisputed(state).ok()?;
    if group.keys.iter().any(|key| state.volume_node(key).is_none()) {
        return None;
    }
    if group.current_move(state).is_some() || group.keys.iter().any(|key| state.standby_of(key).is_some()) {
        return None;
    }
    let target = group.choose_standby(state, None).ok()?;
    let mut record = writes::new_move(state, now, fresh_id(volume.node), (volume, group), target);
    record.transfer.origin = Origin::Standby;
    record.phase = MovePhase::Standby;
    record.interval = interval(state, &record);
    Some(writes::create(state, record))
}

/// Returns the next step of a record in the phase `Standby`, if one is due.
pub(super) fn maintain(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    let target = match check_needed(state, now, record) {
        Ok(target) => target,
        Err(reason) => return Some(writes::abort(state, now, record, &reason)),
    };
    let has_failed = record.failure.is_some() && record.phase_since != record.started_at;
    if has_failed && now.since(record.phase_since) < PROMOTION_RETRY_DELAY {
        return None;
    }
    let failure = match check_automatic_promotion(state, now, record, target) {
        Ok(true) => return Some(promote(state, now, record.clone())),
        Ok(false) if !state.is_ready(target.id) => Some(format!("node {} is down", target.name)),
        Ok(false) => {
            let error = target.move_report(record.id()).and_then(|report| report.error.as_ref());
            let error = error.map(|error| format!("node {}: {error}", target.name));
            error.or_else(|| ineligibility(state, record, target))
        }
        Err(reason) => Some(format!("not promoted automatically: {reason}")),
    };
    let updated = VolumeMove {
        failure: failure.as_deref().map(writes::message),
        interval: interval(state, record),
        ..record.clone()
    };
    (updated != *record).then(|| writes::update(state, now, updated))
}

/// Begins the promotion of a complete copy.
pub(crate) fn promote(state: &State, now: Timestamp, mut record: VolumeMove) -> Transaction {
    record.taken_at = state.standby_taken_at(&record);
    record.failure = None;
    writes::enter(state, now, &record, MovePhase::Stopping)
}

fn volumes<'a>(state: &'a State, record: &'a VolumeMove) -> impl Iterator<Item = &'a VolumeRecord> {
    record.keys.iter().filter_map(|key| state.volume(key))
}

/// The shortest interval that a policy of the volumes requests.
fn interval(state: &State, record: &VolumeMove) -> Option<DurationMs> {
    let policies = volumes(state, record).filter_map(|volume| state.standby_policy(volume));
    policies.map(|policy| policy.every).min()
}

/// Returns the target, or why the copy is given up.
fn check_needed<'a>(state: &'a State, now: Timestamp, record: &VolumeMove) -> Result<&'a Node, String> {
    let target = state.node(record.transfer.target).ok_or("its node was removed")?;
    if volumes(state, record).any(|volume| volume.node != record.transfer.source) {
        return Err("the volumes have moved".to_string());
    }
    // It could not be promoted any more. Its node keeps it as a retired copy.
    if record.transfer.names.iter().any(|name| state.volume(name).is_none()) {
        return Err("a volume was deleted".to_string());
    }
    if state.volume_moves().any(|other| supersedes(other, record)) {
        return Err("a volume was restored".to_string());
    }
    let has_copy = state.standby_taken_at(record).is_some();
    if has_copy && !state.is_source_intact(record) && !is_abandoned(state, record) {
        return Ok(target);
    }
    let mut wanted = volumes(state, record).filter(|volume| state.standby_policy(volume).is_some());
    let volume = wanted.next().ok_or("no service requests it any more")?;
    if state.has_lost_volume(record) {
        return Err("the volumes are lost".to_string());
    }
    if !state.is_ready(record.transfer.source) {
        return Ok(target);
    }
    let group = MoveGroup::to_replace(state, volume)?;
    if group.keys != record.keys {
        return Err("its replicas now use other volumes".to_string());
    }
    let reason = if target.availability == Availability::Drain {
        "is drained"
    } else if group.check_eligible(state, target).is_err() {
        "cannot run the replicas"
    } else if !state.is_ready(target.id) && now.since(target.status_since) > TARGET_WAIT_MAX {
        "is down"
    } else if !has_copy && record.failure.is_some() && now.since(record.started_at) > TARGET_WAIT_MAX {
        "has failed to make a copy"
    } else {
        return Ok(target);
    };
    match group.choose_standby(state, Some(target.id)) {
        Ok(_) => Err(format!(
            "node {} {reason}, so another node takes its place",
            target.name
        )),
        Err(_) => Ok(target),
    }
}

/// Whether `other` has restored one of the volumes since the standby copy was started.
fn supersedes(other: &VolumeMove, standby: &VolumeMove) -> bool {
    matches!(other.transfer.origin, Origin::Backup | Origin::Adopted)
        && other.transfer.is_in_place()
        && matches!(other.phase, MovePhase::Retiring | MovePhase::Done)
        && other.started_at > standby.started_at
        && !other.keys.is_disjoint(&standby.keys)
}

/// Whether a user has deleted the volumes, or has chosen to run without their lost data by removing the policy.
fn is_abandoned(state: &State, record: &VolumeMove) -> bool {
    let kept = || volumes(state, record).filter(|volume| volume.deleted_at.is_none());
    let is_released = state.has_lost_volume(record) && kept().any(|volume| state.has_users(volume));
    (is_released || kept().next().is_none()) && kept().all(|volume| state.standby_policy(volume).is_none())
}

/// Returns why the target could not run the users.
fn ineligibility(state: &State, record: &VolumeMove, target: &Node) -> Option<String> {
    let group = MoveGroup::to_replace(state, volumes(state, record).next()?).ok()?;
    group.check_eligible(state, target).err()
}

/// Returns whether to promote the copy now, or why that is requested but not allowed.
fn check_automatic_promotion(
    state: &State,
    now: Timestamp,
    record: &VolumeMove,
    target: &Node,
) -> Result<bool, String> {
    let source = state.node(record.transfer.source);
    let Some(source) = source.filter(|node| !state.is_ready(node.id) && state.is_ready(target.id)) else {
        return Ok(false);
    };
    // Every policy of the group must allow it.
    let policies = volumes(state, record).filter_map(|volume| state.standby_policy(volume));
    let Some(max_age) = policies.map(|policy| policy.promote_max_age).min().flatten() else {
        return Ok(false);
    };
    let mut moves = record.keys.iter().filter_map(|key| state.move_of(key));
    if moves.any(|other| !other.phase.has_outcome()) {
        return Err("a move of the volumes has no outcome yet".to_string());
    }
    let taken_at = state.standby_taken_at(record).ok_or("there is no complete copy")?;
    let age = DurationMs::secs(source.status_since.since(taken_at).0.div_ceil(1000));
    if age > max_age {
        let name = &source.name;
        return Err(format!(
            "it was {age} old when node {name} went down, and the maximum is {max_age}"
        ));
    }
    if let Some(replica) = unfenced_user(state, source.id, &record.keys) {
        return Err(format!("{} may still be running", replica.object()));
    }
    check_target(state, record, target)?;
    Ok(target.status_since < source.status_since || now.since(target.status_since) >= RECONNECT_WAIT)
}

/// Checks that the copy has every volume of the users that is not lost, and that its node can run them.
pub(crate) fn check_target(state: &State, record: &VolumeMove, target: &Node) -> Result<(), String> {
    volumes(state, record).try_for_each(|volume| {
        let group = MoveGroup::to_replace(state, volume)?;
        let mut lacking = group.keys.difference(&record.keys);
        match lacking.find(|key| state.volume_node(key).is_some()) {
            Some(key) => Err(format!("the copy lacks volume {key}")),
            // A promotion is the remedy for a fault.
            None if volumes(state, record).any(|other| other.fault.is_some()) => group.check_target(state, target),
            None => group
                .check_undisputed(state)
                .and_then(|()| group.check_target(state, target)),
        }
    })
}
