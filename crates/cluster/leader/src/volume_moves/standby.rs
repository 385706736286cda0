//! Starts, replaces and promotes standby copies.
//!
//! **Invariant:** a complete copy is given up only while the source is up and has the volumes, or on a user's request.
//!
//! # Example
//!
//! `shop_data` on node alpha has a standby copy on beta, which may be promoted automatically if it is at most 5 minutes old.
//!
//! - Beta is drained while alpha is up. If gamma can take a copy, [`maintain`] gives up beta's, and [`start`] begins a new one.
//!   Otherwise beta keeps it, unless beta has been reserved for other namespaces.
//! - Alpha goes down 1 minute after the last copy. The promotion begins, provided that alpha stops the users when its lease expires.
//!   The age counts until alpha went down, and not until now: no write has been lost since.
//! - Alpha goes down 10 minutes after the last copy. The record shows why it is not promoted, and the copy is kept for an operator,
//!   even if the policy is then removed.
//! - Alpha is shut down. The copy is promoted if alpha has updated it after stopping the users, and otherwise waits for alpha's boot.
//!
//! What a copy lacks, and whether it may be the last, is decided in [`gantry_reconcile::usable_copies`].

use gantry_model::object::{Availability, Node, Service, Suspension, VolumeRecord};
use gantry_model::volume_move::{MovePhase, Origin, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, Timestamp};
use gantry_reconcile::usable_copies::{MissingWrites, Original, PlannedStop, SpareCopy, is_last_standby};
use gantry_reconcile::volume_moves::{MoveError, MoveGroup, unfenced_user};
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
    if !needs_standby(state, volume) {
        return None;
    }
    let group = MoveGroup::to_replace(state, volume).ok()?;
    if !can_copy(state, &group) {
        return None;
    }
    let target = group.choose_standby(state, None).ok()?;
    let mut record = writes::new_move(state, now, fresh_id(volume.node), (volume, group), target);
    record.transfer.origin = Origin::Standby;
    record.phase = MovePhase::Standby;
    record.interval = interval(state, &record);
    Some(writes::create(state, record))
}

/// Returns whether a policy requests a copy that the volume lacks, and there is data to copy.
fn needs_standby(state: &State, volume: &VolumeRecord) -> bool {
    state.standby_policy(volume).is_some()
        && volume.used
        && state.standby_of(&volume.key).is_none()
        && Original::of(state, volume) == Original::Intact
}

/// Returns whether all of the group's data is on its node and beyond doubt, and no move or other standby copy covers any of it.
fn can_copy(state: &State, group: &MoveGroup) -> bool {
    group.check_undisputed(state).is_ok()
        && group.keys.iter().all(|key| state.volume_node(key).is_some())
        && group.current_move(state).is_none()
        && group.keys.iter().all(|key| state.standby_of(key).is_none())
}

/// Returns the next step of a record in the phase `Standby`, if one is due.
pub(super) fn maintain(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    let target = match check_needed(state, now, record) {
        Ok(target) => target,
        Err(reason) => return Some(writes::abort(state, now, record, &reason.to_string())),
    };
    // Only a failed promotion makes a record enter this phase a second time.
    let has_promotion_failed = record.failure.is_some() && record.phase_since != record.started_at;
    if has_promotion_failed && now.since(record.phase_since) < PROMOTION_RETRY_DELAY {
        return None;
    }
    let failure = match check_automatic_promotion(state, now, record, target) {
        Ok(true) => {
            let automatic = VolumeMove {
                failure: None,
                ..record.clone()
            };
            return Some(promote_standby(state, now, automatic));
        }
        Ok(false) => problem_of_target(state, record, target),
        Err(reason) => Some(format!("not promoted automatically: {reason}")),
    };
    let updated = VolumeMove {
        failure: failure.as_deref().map(writes::message),
        interval: interval(state, record),
        ..record.clone()
    };
    (updated != *record).then(|| writes::update(state, now, updated))
}

/// Returns why the target does not update the copy, or could not run the users after a promotion.
fn problem_of_target(state: &State, record: &VolumeMove, target: &Node) -> Option<String> {
    if !state.is_ready(target.id) {
        return Some(format!("node {} is down", target.name));
    }
    if let Some(error) = target.move_report(record.id()).and_then(|report| report.error.as_ref()) {
        return Some(format!("node {}: {error}", target.name));
    }
    let volume = volumes(state, record).next()?;
    let group = MoveGroup::to_replace(state, volume).ok()?;
    group.check_eligible(state, target).err().map(|error| error.to_string())
}

/// Begins the promotion of a complete copy. The record's `failure` remains until the switch, as the objection that an operator has overruled.
pub(crate) fn promote_standby(state: &State, now: Timestamp, mut record: VolumeMove) -> Transaction {
    record.taken_at = state.standby_taken_at(&record);
    writes::enter(state, now, &record, MovePhase::Stopping)
}

/// Checks a promotion that has begun against the target's latest report. An earlier one may have lacked the announcement of a stop,
/// because the target could not reach the leader.
pub(super) fn check_still_unplanned(state: &State, record: &VolumeMove) -> Result<(), StandbyPromotionError> {
    let source = record.transfer.source;
    let is_overruled = record.is_forced || record.failure.is_some();
    if is_overruled || state.is_ready(source) || promote_max_age(state, record).is_none() {
        return Ok(());
    }
    // The other evidence is the source's, which was already down.
    let stop = PlannedStop::NotRuledOut;
    if MissingWrites::of(state, record) == Some(MissingWrites::UntilPlannedStop(stop)) {
        let node = state.node_name(source);
        return Err(StandbyPromotionError::PlannedStop { node, stop });
    }
    Ok(())
}

fn volumes<'a>(state: &'a State, record: &'a VolumeMove) -> impl Iterator<Item = &'a VolumeRecord> {
    record.keys.iter().filter_map(|key| state.volume(key))
}

/// The shortest interval that a policy of the volumes requests.
fn interval(state: &State, record: &VolumeMove) -> Option<DurationMs> {
    let policies = volumes(state, record).filter_map(|volume| state.standby_policy(volume));
    policies.map(|policy| policy.every).min()
}

/// Why a standby copy is given up.
#[derive(Debug, thiserror::Error)]
enum DiscardReason {
    #[error("its node was removed")]
    TargetRemoved,
    #[error("no service requests it any more")]
    NotRequested,
    #[error("the volumes are lost")]
    VolumesLost,
    #[error("its replicas now use other volumes")]
    GroupChanged,
    #[error("the volumes have moved")]
    VolumesMoved,
    #[error("a volume was deleted")]
    VolumeDeleted,
    #[error("a volume was restored")]
    VolumeRestored,
    #[error("node {node} {reason}, so another node takes its place")]
    TargetReplaced { node: String, reason: &'static str },
    #[error(transparent)]
    Group(#[from] MoveError),
}

/// Returns the target, or why the copy is given up.
fn check_needed<'a>(state: &'a State, now: Timestamp, record: &VolumeMove) -> Result<&'a Node, DiscardReason> {
    let target = state.node(record.transfer.target).ok_or(DiscardReason::TargetRemoved)?;
    check_promotable(state, record)?;
    // The copy may be all that is left of the data, so none of the reasons below is good enough.
    if is_last_standby(state, record) && !is_abandoned(state, record) {
        return Ok(target);
    }
    let volume = volumes(state, record)
        .find(|volume| state.standby_policy(volume).is_some())
        .ok_or(DiscardReason::NotRequested)?;
    match Original::of_move(state, record) {
        Original::Lost => return Err(DiscardReason::VolumesLost),
        // No other node could make a copy now.
        Original::Unreachable => return Ok(target),
        Original::Intact => {}
    }
    let group = MoveGroup::to_replace(state, volume)?;
    if group.keys != record.keys {
        return Err(DiscardReason::GroupChanged);
    }
    group.check_tenants(state, target)?;
    // A copy on a poor target is better than none.
    if let Some(reason) = reason_to_change_target(state, now, record, &group, target)
        && group.choose_standby(state, Some(target.id)).is_ok()
    {
        return Err(DiscardReason::TargetReplaced {
            node: target.name.clone(),
            reason,
        });
    }
    Ok(target)
}

/// Checks that the copy is still one of the current volumes. If it is given up here, its node keeps it as a retired copy.
fn check_promotable(state: &State, record: &VolumeMove) -> Result<(), DiscardReason> {
    if volumes(state, record).any(|volume| volume.node != record.transfer.source) {
        return Err(DiscardReason::VolumesMoved);
    }
    if record.transfer.names.iter().any(|name| state.volume(name).is_none()) {
        return Err(DiscardReason::VolumeDeleted);
    }
    if state.volume_moves().any(|other| supersedes(other, record)) {
        return Err(DiscardReason::VolumeRestored);
    }
    Ok(())
}

/// Returns why another node would be a better target, as a phrase that follows the target's name.
fn reason_to_change_target(
    state: &State,
    now: Timestamp,
    record: &VolumeMove,
    group: &MoveGroup,
    target: &Node,
) -> Option<&'static str> {
    let has_never_succeeded = state.standby_taken_at(record).is_none() && record.failure.is_some();
    if target.availability == Availability::Drain {
        Some("is drained")
    } else if group.check_eligible(state, target).is_err() {
        Some("cannot run the replicas")
    } else if !state.is_ready(target.id) && now.since(target.status_since) > TARGET_WAIT_MAX {
        Some("is down")
    } else if has_never_succeeded && now.since(record.started_at) > TARGET_WAIT_MAX {
        Some("has failed to make a copy")
    } else {
        None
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
    let mut is_any_kept = false;
    let mut is_any_used = false;
    for volume in volumes(state, record).filter(|volume| volume.deleted_at.is_none()) {
        if state.standby_policy(volume).is_some() {
            return false;
        }
        is_any_kept = true;
        is_any_used |= state.has_users(volume);
    }
    // The policy also disappears with a deleted service, which is no decision about the data.
    !is_any_kept || (is_any_used && Original::of_move(state, record) == Original::Lost)
}

/// Why a standby copy is not promoted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StandbyPromotionError {
    #[error("a move of the volumes has no outcome yet")]
    MovePending,
    #[error("there is no complete copy")]
    NoCompleteCopy,
    #[error("the copy on node {node} is being replaced, and its successor is not complete")]
    BeingReplaced { node: String },
    #[error("it was {age} old when node {node} went down, and the maximum is {max_age}")]
    TooOld {
        age: DurationMs,
        node: String,
        max_age: DurationMs,
    },
    #[error("node {node} {stop}")]
    PlannedStop { node: String, stop: PlannedStop },
    #[error("the services that use the volumes are stopped")]
    NoUsers,
    #[error("{replica} may still be running")]
    UserUnfenced { replica: String },
    #[error("the copy lacks volume {key}")]
    MissingVolume { key: String },
    #[error(transparent)]
    Group(#[from] MoveError),
}

/// Returns whether to promote the copy now, or why that is requested but not allowed.
fn check_automatic_promotion(
    state: &State,
    now: Timestamp,
    record: &VolumeMove,
    target: &Node,
) -> Result<bool, StandbyPromotionError> {
    let Some(source) = state.node(record.transfer.source) else {
        return Ok(false);
    };
    if state.is_ready(source.id) || !state.is_ready(target.id) {
        return Ok(false);
    }
    let Some(max_age) = promote_max_age(state, record) else {
        return Ok(false);
    };
    let mut moves = record.keys.iter().filter_map(|key| state.move_of(key));
    if moves.any(|other| !other.phase.has_outcome()) {
        return Err(StandbyPromotionError::MovePending);
    }
    check_missing_writes(state, record, source, max_age)?;
    if let Some(replica) = unfenced_user(state, source.id, &record.keys) {
        return Err(StandbyPromotionError::UserUnfenced {
            replica: replica.object(),
        });
    }
    check_target(state, record, target)?;
    // If both nodes were down, the target may merely be the first to return.
    let has_target_stayed_up = target.status_since < source.status_since;
    Ok(has_target_stayed_up || now.since(target.status_since) >= RECONNECT_WAIT)
}

/// Checks that the policy accepts the loss of the writes that the copy lacks, and that a replica would gain from it.
fn check_missing_writes(
    state: &State,
    record: &VolumeMove,
    source: &Node,
    max_age: DurationMs,
) -> Result<(), StandbyPromotionError> {
    let node = source.name.clone();
    match MissingWrites::of(state, record).ok_or_else(|| lack_of_copy(state, record))? {
        // A user that could write after a boot is not fenced either, which is checked next.
        MissingWrites::None | MissingWrites::AfterBoot => Ok(()),
        MissingWrites::UntilPlannedStop(stop) => Err(StandbyPromotionError::PlannedStop { node, stop }),
        MissingWrites::UntilFailure(age) if age > max_age => Err(StandbyPromotionError::TooOld { age, node, max_age }),
        MissingWrites::UntilFailure(_) => {
            let mut users = volumes(state, record).flat_map(|volume| state.users_of(volume));
            users
                .any(wants_replicas)
                .then_some(())
                .ok_or(StandbyPromotionError::NoUsers)
        }
    }
}

/// Explains a record without a complete copy. Only an operator can promote the copy that it replaces, which has no record.
fn lack_of_copy(state: &State, record: &VolumeMove) -> StandbyPromotionError {
    let mut spares = volumes(state, record).flat_map(|volume| SpareCopy::of(state, volume));
    match spares.find(|spare| spare.protects(state).is_some()) {
        Some(earlier) => StandbyPromotionError::BeingReplaced {
            node: earlier.node.name.clone(),
        },
        None => StandbyPromotionError::NoCompleteCopy,
    }
}

/// A sleeping service wants replicas, because the next request wakes it.
fn wants_replicas(service: &Service) -> bool {
    service.suspension != Some(Suspension::Stopped) && service.spec.mode.slots() != Some(0)
}

/// Returns the age up to which every policy of the volumes allows an automatic promotion; `None` if one allows none, or there is none.
fn promote_max_age(state: &State, record: &VolumeMove) -> Option<DurationMs> {
    let mut lowest: Option<DurationMs> = None;
    for policy in volumes(state, record).filter_map(|volume| state.standby_policy(volume)) {
        let max_age = policy.promote_max_age?;
        lowest = Some(lowest.map_or(max_age, |lowest| lowest.min(max_age)));
    }
    lowest
}

/// Checks that the copy has every volume of the users that is not lost, and that they can run after its promotion.
pub(crate) fn check_target(state: &State, record: &VolumeMove, target: &Node) -> Result<(), StandbyPromotionError> {
    let has_fault = volumes(state, record).any(|volume| volume.fault.is_some());
    for volume in volumes(state, record) {
        let group = MoveGroup::to_replace(state, volume)?;
        let mut not_copied = group.keys.difference(&record.keys);
        if let Some(key) = not_copied.find(|key| state.volume_node(key).is_some()) {
            return Err(StandbyPromotionError::MissingVolume { key: key.clone() });
        }
        // A fault counts as a dispute, but a promotion is its remedy.
        if !has_fault {
            group.check_undisputed(state)?;
        }
        group.check_promotion_target(state, target)?;
    }
    Ok(())
}
