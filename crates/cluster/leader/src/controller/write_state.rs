//! Where the controller is in the cycle of its one transaction.
//!
//! ```text
//!  NeedsBarrier ── propose ──► InFlight ── committed, or rejected ──► Settled
//!       ▲                       │    ▲                                   │
//!       └── outcome unknown ────┘    └───────────── propose ─────────────┘
//! ```
//!
//! A barrier that is rejected has ordered nothing, so it returns to `NeedsBarrier` too.

use gantry_model::{DurationMs, ReplicaId, ServiceId};
use gantry_state::Key;

use super::reports::ReportBatch;

/// The state of the controller's writes.
#[derive(Debug)]
pub(super) enum WriteState {
    /// An earlier write of this term may still commit: one with an unknown outcome, or one of a previous controller if leadership
    /// lapsed and returned within the term. Nothing is decided until a write of this controller commits, which orders all earlier
    /// writes before it in the log.
    NeedsBarrier {
        /// The monotonic time before which nothing is proposed.
        not_before: DurationMs,
    },
    /// A transaction has been proposed, and its outcome has not been reported.
    InFlight(Proposal),
    /// The outcomes of all writes are known.
    Settled {
        /// The state revision that includes them.
        revision: u64,
    },
}

impl WriteState {
    /// The state of a new controller.
    pub(super) const INITIAL: Self = Self::NeedsBarrier {
        not_before: DurationMs::ZERO,
    };

    /// Whether the next transaction may be proposed. One with only reports also waits for the last write to return through the
    /// change feed. Otherwise a steady stream of reports would always leave a write outstanding, and nothing would be decided.
    pub(super) fn may_propose(&self, seen_revision: u64, monotonic: DurationMs) -> bool {
        match self {
            Self::NeedsBarrier { not_before } => monotonic >= *not_before,
            Self::InFlight(_) | Self::Settled { .. } => self.may_decide(seen_revision),
        }
    }

    /// Whether the state at this revision includes every write of the controller.
    pub(super) const fn may_decide(&self, seen_revision: u64) -> bool {
        matches!(self, Self::Settled { revision } if seen_revision >= *revision)
    }

    /// Takes the proposal in flight, and returns to the state from which it was proposed.
    pub(super) fn take_proposal(&mut self) -> Proposal {
        let Self::InFlight(in_flight) = self else {
            return Proposal::default();
        };
        let proposal = std::mem::take(in_flight);
        *self = match proposal.decided_at {
            Some(revision) => Self::Settled { revision },
            None => Self::INITIAL,
        };
        proposal
    }
}

/// What the controller needs to take back a transaction that fails.
#[derive(Debug, Default)]
pub(super) struct Proposal {
    /// The state revision that it is based on; `None` for a barrier, which holds only reports.
    pub(super) decided_at: Option<u64>,
    /// Its reports, which are queued again.
    pub(super) reports: ReportBatch,
    /// Its plans, which are computed again.
    pub(super) planned: Planned,
    /// The services whose status it writes.
    pub(super) statuses: Vec<ServiceId>,
}

/// The result of a pass over services.
#[derive(Debug, Default)]
pub(super) struct Planned {
    /// The reconciled services.
    pub(super) services: Vec<ServiceId>,
    /// The number of operations that were planned for them.
    pub(super) op_count: usize,
    /// The replicas whose changes the scheduler cache has assumed as committed.
    pub(super) assumed_replicas: Vec<ReplicaId>,
    /// Likewise, other objects.
    pub(super) assumed_objects: Vec<Key>,
}
