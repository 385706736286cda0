//! The leader's side of volume moves: advances the stored moves, and starts those of drains and standby policies.
//! See `docs/design/volumes.md`.
//!
//! **Invariant:** every step is a function of the stored state, so a new leader continues where the last one stopped.
//! Out of scope: stopping and placing the users of the volumes (`reconcile`).

pub(crate) mod copy_adoption;
mod drain;
mod phases;
mod reclaim_policy;
mod recovery;
pub(crate) mod standby;
pub(crate) mod writes;

use std::collections::BTreeSet;

use gantry_model::object::{Availability, Node, Service};
use gantry_model::volume_move::{MovePhase, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, ServiceId, Timestamp};
use gantry_reconcile::View;
use gantry_state::{Change, Key, Object, Op, State, Transaction};

use crate::Clocks;
use crate::volumes::backups;
use crate::writes::unchanged;
pub use recovery::suspend_volumes;

/// Minimum interval between searches for work that no report triggers: timeouts, drains and expired records.
const SCAN_INTERVAL: DurationMs = DurationMs::secs(1);

/// The same interval while nothing changes.
const IDLE_SCAN_INTERVAL: DurationMs = DurationMs::secs(5);

/// How long the record of an ended move is kept, for clients and for the backoff of drains.
const RETENTION: DurationMs = DurationMs::secs(3600);

/// Number of ended moves above which the oldest are deleted sooner. Planning a service reads all records.
const ENDED_MAX: usize = 256;

/// Decides the steps of all moves, one per transaction.
#[derive(Debug, Default)]
pub(crate) struct VolumeMover {
    /// The nodes that are drained or report a move.
    nodes: BTreeSet<NodeId>,
    /// The services that have volume policies.
    services: BTreeSet<ServiceId>,
    /// A volume may have a policy, or the status of a former one.
    has_policies: bool,
    /// The moves have been checked since the last change.
    is_checked: bool,
    /// Nothing has changed since the last scan.
    is_scanned: bool,
    scanned_at: Option<DurationMs>,
}

impl VolumeMover {
    pub(crate) fn begin(state: &State) -> Self {
        Self {
            nodes: state
                .nodes()
                .filter(|node| is_watched(node))
                .map(|node| node.id)
                .collect(),
            services: state
                .services()
                .filter(|service| has_policies(service))
                .map(|service| service.id)
                .collect(),
            has_policies: true,
            ..Self::default()
        }
    }

    pub(crate) fn on_change(&mut self, change: &Change) {
        if let Key::Node(id) = change.key {
            match change.after.as_deref() {
                Some(Object::Node(node)) if is_watched(node) => self.nodes.insert(id),
                _ => self.nodes.remove(&id),
            };
        }
        if let Key::Service(id) = change.key {
            let is_affected = match change.after.as_deref() {
                Some(Object::Service(service)) if has_policies(service) => {
                    self.services.insert(id);
                    true
                }
                _ => self.services.remove(&id),
            };
            self.has_policies |= is_affected;
            self.is_scanned = false;
        }
        self.has_policies |= matches!(change.after.as_deref(), Some(Object::Volume(volume)) if volume.backup.is_some());
        self.is_checked = false;
        self.is_scanned &= !matches!(change.key, Key::Node(_) | Key::Volume(_) | Key::VolumeMove(_));
    }

    /// Returns the next step, if one is due. `fresh_id` generates the id of a move from the given node.
    pub(crate) fn decide(
        &mut self,
        view: &View<'_>,
        clocks: Clocks,
        fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
    ) -> Option<Transaction> {
        let interval = if self.is_scanned {
            IDLE_SCAN_INTERVAL
        } else {
            SCAN_INTERVAL
        };
        let is_scan_due = self
            .scanned_at
            .is_none_or(|at| clocks.monotonic.saturating_sub(at) >= interval);
        if std::mem::replace(&mut self.is_checked, true) && !is_scan_due {
            return None;
        }
        let state = view.state;
        let now = view.now;
        let nodes = || self.nodes.iter().filter_map(|id| state.node(*id));
        let mut step = nodes()
            .find_map(|node| recovery::store_lost_move(state, now, node))
            .or_else(|| {
                state
                    .volume_moves()
                    .find_map(|volume_move| phases::advance(view, volume_move))
            });
        if step.is_none() && is_scan_due {
            step = copy_adoption::reconcile(state, now, fresh_id)
                .or_else(|| {
                    let mut moves = state.volume_moves();
                    moves.find_map(|record| copy_adoption::leave_excluded_node(state, now, record, fresh_id))
                })
                .or_else(|| nodes().find_map(|node| drain::start(state, now, node, fresh_id)))
                .or_else(|| self.follow_policies(state, now, fresh_id))
                .or_else(|| expire(state, now));
            let has_backups = || state.all_volumes().any(|volume| volume.backup.is_some());
            self.has_policies = self.has_policies && (step.is_some() || !self.services.is_empty() || has_backups());
            let is_used = self.has_policies
                || !self.nodes.is_empty()
                || state.volume_moves().next().is_some()
                || state.recovery().is_some();
            if step.is_none() && is_used {
                self.is_scanned = true;
                self.scanned_at = Some(clocks.monotonic);
            }
        }
        // The step may be rejected.
        self.is_checked = step.is_none();
        step
    }

    fn follow_policies(
        &self,
        state: &State,
        now: Timestamp,
        fresh_id: &mut dyn FnMut(NodeId) -> MoveId,
    ) -> Option<Transaction> {
        let mut standbys = state
            .volume_moves()
            .filter(|volume_move| volume_move.phase == MovePhase::Standby);
        standbys
            .find_map(|volume_move| standby::maintain(state, now, volume_move))
            .or_else(|| {
                let mut volumes = self.has_policies.then(|| state.all_volumes())?;
                volumes.find_map(|volume| {
                    backups::maintain(state, now, volume).or_else(|| standby::start(state, now, volume, fresh_id))
                })
            })
    }
}

fn has_policies(service: &Service) -> bool {
    !service.spec.volume_policies.is_empty()
}

fn is_watched(node: &Node) -> bool {
    node.availability == Availability::Drain || !node.facts.volume_moves.is_empty()
}

/// Deletes the oldest ended move that no node has a record of, if it is due.
fn expire(state: &State, now: Timestamp) -> Option<Transaction> {
    let is_forgotten = |volume_move: &&VolumeMove| {
        let nodes = [volume_move.transfer.source, volume_move.transfer.target];
        volume_move.phase.has_ended()
            && nodes
                .iter()
                .all(|node| state.move_report(*node, volume_move.id()).is_none())
    };
    let ended: Vec<&VolumeMove> = state.volume_moves().filter(is_forgotten).collect();
    let oldest = ended.iter().min_by_key(|volume_move| volume_move.phase_since)?;
    let key = Key::VolumeMove(oldest.id());
    (ended.len() > ENDED_MAX || now.since(oldest.phase_since) >= RETENTION)
        .then(|| Transaction::new(now, vec![Op::Delete(key.clone())]).requiring(unchanged(state, key)))
}
