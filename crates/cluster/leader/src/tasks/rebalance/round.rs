//! The inputs and the writes of one round of moves.

use std::collections::BTreeSet;

use gantry_model::event::EventKind;
use gantry_model::object::{RelocationCause, RelocationRequest, Replica};
use gantry_model::{DurationMs, NodeId, ServiceId};
use gantry_scheduler::{SchedulerCache, StoredResidents};
use gantry_state::{Key, NewEvent, Op, Precondition, State};

use crate::{Clocks, writes};

/// Nothing waits longer for a move. Its successor has timed out by then, but its predecessor may have any grace period.
const RELOCATION_DURATION_MAX: DurationMs = DurationMs::secs(15 * 60);

/// One round, which becomes one transaction.
pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) cache: &'a mut SchedulerCache,
    pub(super) clocks: Clocks,
    pub(super) residents: StoredResidents<'a>,
    /// The services of which a replica starts to move.
    pub(super) moved: BTreeSet<ServiceId>,
    pub(super) writes: Vec<(Precondition, Vec<Op>)>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        state: &'a State,
        cache: &'a mut SchedulerCache,
        clocks: Clocks,
        has_memory: &'a dyn Fn(ServiceId, NodeId) -> bool,
    ) -> Self {
        Self {
            state,
            cache,
            clocks,
            residents: StoredResidents::new(state).with_memory_check(has_memory),
            moved: BTreeSet::new(),
            writes: Vec::new(),
        }
    }

    /// Starts a move, unless the round already moves a replica of that service.
    pub(super) fn start(&mut self, replica: &Replica, request: RelocationRequest) {
        if self.moved.insert(replica.service) {
            self.writes.push(ops(self.state, replica, request));
        }
    }

    /// Whether the replica is leaving its node for this cause.
    pub(super) fn is_relocating(&self, replica: &Replica, cause: RelocationCause) -> bool {
        replica.holds_resources()
            && replica.relocation().is_some_and(|relocation| {
                relocation.request.cause == cause && self.clocks.now.since(relocation.since) < RELOCATION_DURATION_MAX
            })
    }
}

/// Whether a change of this object can affect a plan.
pub(super) const fn affects_plans(key: &Key) -> bool {
    matches!(
        key,
        Key::Replica(_) | Key::Service(_) | Key::Node(_) | Key::UsageEstimate(_) | Key::Cluster
    )
}

/// Returns the operations that start a move and record its event, with a precondition on the replica's service.
pub(crate) fn ops(state: &State, replica: &Replica, request: RelocationRequest) -> (Precondition, Vec<Op>) {
    let unchanged = writes::unchanged(state, Key::Service(replica.service));
    let event = NewEvent::new(replica.reference(), EventKind::Relocated, request.reason.clone());
    (unchanged, vec![Op::relocate(replica.id, request), Op::Record(event)])
}
