//! The time, as the leader's tasks receive it, and whether the clocks of the nodes confirm it.
//!
//! **Invariant:** stored times are reset only if most nodes confirm that the leader's clock is not behind.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::{DurationMs, NodeId, ObjectRef, Timestamp};
use gantry_state::{NewEvent, Op, State};

/// A clock that is earlier than the creation of the cluster by more than this has lost its time. Certificates allow for as much.
const BEFORE_CREATION_MAX: DurationMs = DurationMs::secs(3600);

/// The leader's two clocks.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    /// Wall-clock time, for records and display. It may jump.
    pub now: Timestamp,
    /// Monotonic time.
    pub monotonic: DurationMs,
}

/// The wall clock of each node as last reported, with the leader's monotonic time at that report.
#[derive(Debug, Default)]
pub struct NodeClocks(BTreeMap<NodeId, Clocks>);

/// How the clocks of the ready nodes compare with that of the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Agreement {
    /// A node whose clock disagrees.
    pub dissenter: Option<NodeId>,
    ready: usize,
    /// The number of nodes that have reported a clock which is not ahead.
    not_ahead: usize,
}

impl NodeClocks {
    /// Records that a node has reported its wall clock.
    pub fn record(&mut self, node: NodeId, reading: Clocks) {
        self.0.insert(node, reading);
    }

    /// Compares the clocks, and forgets those of nodes that are not ready.
    pub fn compare(&mut self, state: &State, leader: Clocks) -> Agreement {
        self.0.retain(|id, _| state.is_ready(*id));
        let mut agreement = Agreement {
            ready: usize::try_from(state.counts().nodes_ready).unwrap_or(usize::MAX),
            ..Agreement::default()
        };
        for (id, reading) in &self.0 {
            let time = reading.now.after(leader.monotonic.saturating_sub(reading.monotonic));
            let is_ahead = time.is_ahead_of(leader.now);
            agreement.not_ahead += usize::from(!is_ahead);
            if is_ahead || leader.now.is_ahead_of(time) {
                agreement.dissenter.get_or_insert(*id);
            }
        }
        agreement
    }
}

impl Agreement {
    /// Returns whether anything may be deleted by age: most nodes have reported their clocks, and none disagrees.
    #[must_use]
    pub const fn allows_deletions(self) -> bool {
        self.dissenter.is_none() && (self.ready == 0 || self.allows_reset())
    }

    /// Returns whether a stored time in the future proves that an earlier clock was ahead, rather than that this one is behind.
    #[must_use]
    pub const fn allows_reset(self) -> bool {
        2 * self.not_ahead > self.ready
    }
}

/// Returns the operations that reset and report the stored times that are ahead of `now`; none if there are none. Reads every object.
#[must_use]
pub fn reset_future_times(state: &State, now: Timestamp) -> Vec<Op> {
    let is_plausible = state
        .cluster()
        .is_some_and(|cluster| cluster.created_at.since(now) <= BEFORE_CREATION_MAX);
    let Some(latest) = state.latest_future_time(now).filter(|_| is_plausible) else {
        return Vec::new();
    };
    let lead = DurationMs::secs(latest.since(now).0 / 1000);
    let message = format!(
        "stored times were up to {lead} in the future, because a server's clock was ahead; they were reset, and schedules continue from now"
    );
    let event = NewEvent::new(ObjectRef::cluster(), EventKind::Warning, message);
    vec![Op::ResetFutureTimes, Op::Record(event)]
}
