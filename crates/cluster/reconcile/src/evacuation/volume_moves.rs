//! What a volume move waits for, and what a drain still has to move.
//!
//! Out of scope: the steps of a move (`leader`).

use std::collections::BTreeSet;

use gantry_model::object::{NodeStatus, Replica, Service, Slot, VolumeRecord};
use gantry_model::phase::Desired;
use gantry_model::volume_move::{MovePhase, Origin, VolumeMove};
use gantry_model::{ByteSize, DurationMs, NodeId, ServiceId};
use gantry_scheduler::{Disruption, Disruptions, StopRefusal, has_budget};
use gantry_state::State;

use crate::plan::View;
use crate::requirements::budget;
use crate::requirements::desired::wanted;
use crate::slots::fence;
pub use crate::storage::drained_volumes::DrainedVolume;
pub use crate::storage::move_error::{MoveError, TargetProblem};
pub use crate::storage::move_group::{MoveGroup, is_evacuating, users, volumes_to_drain};
use crate::storage::{drained_volumes, volumes};

/// Returns a user that may keep running while its node is unreachable.
#[must_use]
pub fn unfenced_user<'a>(state: &'a State, node: NodeId, keys: &BTreeSet<String>) -> Option<&'a Replica> {
    let node = state.node(node).filter(|node| node.status == NodeStatus::Down)?;
    let mut users = users(state, node.id, keys).into_iter();
    users.find(|replica| fence::wait(state, node, replica).is_none())
}

/// Returns whether a failover has evicted the replica from its unreachable node, on which it counts as stopped.
#[must_use]
pub fn is_given_up(view: &View<'_>, record: &VolumeMove, replica: &Replica) -> bool {
    record.transfer.is_failover()
        && !view.state.is_ready(record.transfer.source)
        && replica.desired >= Desired::Stop
        && fence::time_until_stopped(view, record, replica) == Some(DurationMs::ZERO)
}

/// Returns why the users of a move cannot be stopped yet: a job has not ended, or a disruption budget forbids it.
#[must_use]
pub fn stop_blocker(state: &State, record: &VolumeMove) -> Option<String> {
    if record.transfer.is_failover() {
        return None;
    }
    users_blocker(state, record.transfer.source, &record.keys)
}

/// Like [`stop_blocker`], for a move of these volumes that has not been started.
#[must_use]
pub fn users_blocker(state: &State, node: NodeId, keys: &BTreeSet<String>) -> Option<String> {
    // All users stop together, so each is charged before the next is checked.
    let mut disruptions = Disruptions::default();
    users(state, node, keys).into_iter().find_map(|replica| {
        let service = state.service(replica.service)?;
        if service.spec.mode.is_job() {
            return Some(format!("waiting for {} to end", replica.object()));
        }
        Some(
            match disruptions.request_stop(state, replica, Disruption::Eviction).err()? {
                StopRefusal::Budget(budget) => format!(
                    "waiting for the disruption budget {}of {}, which {}",
                    budget.name.map(|name| name + " ").unwrap_or_default(),
                    service.object(),
                    budget.status
                ),
                StopRefusal::Turn(turn) => format!("waiting for {}: {turn}", replica.object()),
            },
        )
    })
}

/// Returns the latest other move that keeps a replica out of service, of a service that `record` would take another replica from.
/// A service with a disruption budget is left to that.
#[must_use]
pub fn preceding_move<'a>(state: &'a State, record: &VolumeMove) -> Option<&'a VolumeMove> {
    if record.transfer.origin != Origin::Source {
        return None;
    }
    let mut serving = users(state, record.transfer.source, &record.keys);
    serving.retain(|replica| budget::serves(state, replica));
    let services: BTreeSet<ServiceId> = serving.iter().map(|replica| replica.service).collect();
    services
        .into_iter()
        .filter_map(|id| state.service(id))
        .filter(|service| !has_budget(service))
        .flat_map(|service| disrupting_moves(state, service))
        .max_by_key(|other| other.phase_since)
}

/// Returns the moves that stop a slot of the service, or have stopped one that does not serve again yet.
fn disrupting_moves<'a>(state: &'a State, service: &Service) -> Vec<&'a VolumeMove> {
    let serving: BTreeSet<Slot> = state
        .replicas_of(service.id)
        .filter(|replica| budget::serves(state, replica))
        .map(|replica| replica.slot)
        .collect();
    let mut moves = Vec::new();
    for slot in wanted(state, service).slots {
        let keys = volumes::group_keys(state, service, &service.spec, slot);
        for record in keys.iter().filter_map(|key| state.move_of(key)) {
            let is_disrupting = match record.phase {
                MovePhase::Stopping | MovePhase::Finalizing | MovePhase::Activating => true,
                MovePhase::Retiring | MovePhase::Done | MovePhase::Aborted => !serving.contains(&slot),
                MovePhase::Copying | MovePhase::Standby | MovePhase::Recovering => false,
            };
            moves.extend(is_disrupting.then_some(record));
        }
    }
    moves
}

fn describe_preceding_move(state: &State, record: &VolumeMove) -> Option<String> {
    let transfer = &preceding_move(state, record)?.transfer;
    Some(format!(
        "waiting for another replica to be ready after the move of {transfer}"
    ))
}

/// Describes a move and its progress in one line.
#[must_use]
pub fn describe(state: &State, record: &VolumeMove) -> String {
    let (copied, total) = state.move_progress(record);
    let has_progress = total > ByteSize::ZERO && record.transfer.origin != Origin::Adopted;
    let progress = has_progress.then(|| format!("{copied} of {total}"));
    let detail = match record.phase {
        MovePhase::Copying => match state.awaited_image(record) {
            Some(report) => Some(report.message.clone()),
            None => stop_blocker(state, record)
                .or_else(|| describe_preceding_move(state, record))
                .or(progress),
        },
        MovePhase::Aborted => record.failure.clone(),
        MovePhase::Standby if state.holds_users(record) => Some("the original is lost".to_string()),
        MovePhase::Standby => record.failure.clone(),
        MovePhase::Stopping if record.transfer.is_failover() && !record.is_forced => {
            let is_waiting = !users(state, record.transfer.source, &record.keys).is_empty();
            is_waiting.then(|| "waiting until the replicas are guaranteed to have stopped".to_string())
        }
        MovePhase::Stopping | MovePhase::Done => None,
        MovePhase::Finalizing | MovePhase::Activating | MovePhase::Retiring | MovePhase::Recovering => {
            // A failover continues without its source.
            let needs_source = !record.transfer.is_failover() || record.phase == MovePhase::Recovering;
            std::iter::once(record.transfer.target)
                .chain(needs_source.then_some(record.transfer.source))
                .filter_map(|id| state.node(id))
                .find_map(|node| match node.status {
                    NodeStatus::Down => Some(format!("waiting for node {}, which is down", node.name)),
                    NodeStatus::Ready => node.move_report(record.id())?.error.clone(),
                })
        }
    };
    let target = state.node_name(record.transfer.target);
    let detail = detail.map(|detail| format!(": {detail}")).unwrap_or_default();
    let transfer = &record.transfer;
    let phase = record.phase;
    match (transfer.origin, phase) {
        (Origin::Source, _) => format!("move of {transfer} to node {target}: {phase}{detail}"),
        (Origin::Backup, _) => match &transfer.clone_of {
            Some(source) => format!("clone of {source} into {transfer} on node {target}: {phase}{detail}"),
            None => format!("restore of {transfer} on node {target}: {phase}{detail}"),
        },
        (Origin::Adopted, _) => format!("adoption of the copy of {transfer} on node {target}: {phase}{detail}"),
        (Origin::Standby, MovePhase::Standby) => format!("standby copy of {transfer} on node {target}{detail}"),
        (Origin::Standby, MovePhase::Aborted) => {
            format!("standby copy of {transfer} on node {target} given up{detail}")
        }
        (Origin::Standby, _) => {
            format!("promotion of the standby copy of {transfer} on node {target}: {phase}{detail}")
        }
    }
}

/// Returns the data that a drain has yet to move off the node, unless it keeps volumes, the volumes to detach, and the spare copies
/// that are still needed.
#[must_use]
pub fn left_to_drain(state: &State, node: NodeId) -> Vec<DrainedVolume> {
    let mut unmoved = drained_volumes::left_to_detach(state, node);
    if let Some(node) = state.node(node) {
        unmoved.extend(drained_volumes::needed_copies(state, node));
    }
    if !state.node(node).is_some_and(is_evacuating) {
        return unmoved;
    }
    let leaving = state
        .volume_moves()
        .filter(|volume_move| is_leaving(volume_move, node))
        .flat_map(|volume_move| &volume_move.keys);
    let leaving = leaving.filter_map(|key| state.volume(key));
    volumes_to_drain(state, node)
        .chain(leaving)
        .map(|record| drained_volume(state, node, record))
        .chain(unmoved)
        .collect()
}

/// Whether a move has yet to finish leaving the node, although the records of its volumes already name the target.
fn is_leaving(volume_move: &VolumeMove, node: NodeId) -> bool {
    volume_move.transfer.source == node && matches!(volume_move.phase, MovePhase::Activating | MovePhase::Retiring)
}

/// Describes why a volume has not left the drained node yet, and whether it will.
fn drained_volume(state: &State, node: NodeId, record: &VolumeRecord) -> DrainedVolume {
    let last = state
        .move_of(&record.key)
        .filter(|volume_move| volume_move.transfer.source == node);
    let (reason, stays) = match last {
        Some(last) if !last.phase.has_ended() => (describe(state, last), false),
        Some(_) | None => {
            let target = MoveGroup::of(state, record).and_then(|group| group.choose_target(state));
            match (target, last.filter(|last| last.phase == MovePhase::Aborted)) {
                (Err(reason), _) => (format!("cannot move: {reason}"), true),
                (Ok(_), Some(last)) => (format!("{}; it will be retried", describe(state, last)), false),
                (Ok(_), None) => ("waiting to be moved".to_string(), false),
            }
        }
    };
    DrainedVolume {
        key: record.key.clone(),
        reason: format!("{}: {reason}", record.describe()),
        stays,
    }
}
