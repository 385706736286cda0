//! Starts the moves that empty a drained node.

use std::collections::BTreeSet;

use gantry_model::object::Node;
use gantry_model::volume_move::{MovePhase, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, Timestamp};
use gantry_reconcile::volume_moves::{MoveGroup, is_evacuating, volumes_to_drain};
use gantry_state::{State, Transaction};

use super::writes;

/// Maximum number of concurrent moves off a drained node. With a second one, a large or blocked volume does not hold up the rest.
const MOVES_PER_DRAIN: usize = 2;

/// Delay after the first failed move of a volume. It doubles with each failure, since every attempt may stop the replicas.
const RETRY_DELAY_MIN: DurationMs = DurationMs::secs(10);

/// The longest such delay. It is below the retention of the records from which the failures are counted.
const RETRY_DELAY_MAX: DurationMs = DurationMs::secs(1800);

/// Starts one more move off the node, if it is drained and a volume can leave.
pub(super) fn start(
    state: &State,
    now: Timestamp,
    node: &Node,
    fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
) -> Option<Transaction> {
    let outgoing = || {
        state
            .volume_moves()
            .filter(|volume_move| volume_move.transfer.source == node.id)
    };
    if !is_evacuating(node)
        || outgoing()
            .filter(|volume_move| volume_move.phase.is_running() && !volume_move.transfer.is_failover())
            .count()
            >= MOVES_PER_DRAIN
    {
        return None;
    }
    let mut seen = BTreeSet::new();
    volumes_to_drain(state, node.id).find_map(|volume| {
        if seen.contains(&volume.key) || is_backing_off(outgoing(), &volume.key, now) {
            return None;
        }
        let group = MoveGroup::of(state, volume).ok()?;
        seen.extend(group.keys.iter().cloned());
        if group.current_move(state).is_some() {
            return None;
        }
        let target = group.choose_target(state).ok()?;
        let mut record = writes::new_move(state, now, fresh_id(node.id), (volume, group), target);
        record.is_drain = true;
        Some(writes::create(state, record))
    })
}

/// Counts only the failures since the volume last left the node.
fn is_backing_off<'a>(moves: impl Iterator<Item = &'a VolumeMove>, key: &str, now: Timestamp) -> bool {
    let own: Vec<&VolumeMove> = moves.filter(|volume_move| volume_move.keys.contains(key)).collect();
    let done = own.iter().filter(|volume_move| volume_move.phase == MovePhase::Done);
    let left_at = done.map(|volume_move| volume_move.phase_since).max();
    let failed = own
        .iter()
        .filter(|volume_move| volume_move.is_drain && volume_move.phase == MovePhase::Aborted);
    let times: Vec<Timestamp> = failed
        .map(|volume_move| volume_move.phase_since)
        .filter(|at| Some(*at) > left_at)
        .collect();
    times.iter().max().is_some_and(|last| {
        let delay = RETRY_DELAY_MIN.doubled(times.len() as u32 - 1);
        now.since(*last) < delay.min(RETRY_DELAY_MAX)
    })
}
