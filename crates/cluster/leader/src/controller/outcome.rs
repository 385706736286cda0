//! Handles the outcome of the controller's transaction.
//!
//! | Outcome | Reports | Plans |
//! |---|---|---|
//! | Committed | Written | Written |
//! | A precondition failed | Queued again | Computed again |
//! | Unknown | Queued again | Computed again, after a backoff and a barrier |
//! | Too large | Queued again | Retried in smaller parts, then quarantined |
//! | `apply` failed | Retried one by one, then dropped | Retried in smaller parts, then quarantined |
//!
//! The steps of deciders need no handling: each decides again from the stored state.

use gantry_model::{DurationMs, ServiceId, Timestamp};
use gantry_state::{Change, Outcome, PreconditionFailure};

use super::quarantine::QuarantineReason;
use super::write_state::{Planned, Proposal, WriteState};
use super::{Controller, OutcomeUnknown, TermStatus};

/// Backoff after a failed write, so that a cluster without quorum is not hammered.
const FAILURE_BACKOFF: DurationMs = DurationMs(100);

/// Why a transaction has failed as a whole, without naming the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// It exceeds a Raft entry.
    TooLarge,
    /// `apply` could not process it.
    NotApplicable,
}

impl Controller {
    /// Handles the outcome of the in-flight transaction.
    pub fn proposed(&mut self, result: Result<Outcome, OutcomeUnknown>, monotonic: DurationMs) -> TermStatus {
        let proposal = self.write.take_proposal();
        match result {
            Ok(Outcome::Committed { revision }) => self.write = WriteState::Settled { revision },
            Ok(Outcome::Rejected(PreconditionFailure::Term { .. })) => return TermStatus::TermEnded,
            Ok(Outcome::Rejected(PreconditionFailure::Failed)) => self.narrow_down(proposal, Failure::NotApplicable),
            // A concurrent write won.
            Ok(Outcome::Rejected(_)) => self.retry(proposal),
            Err(OutcomeUnknown) => {
                let not_before = monotonic + FAILURE_BACKOFF;
                self.write = WriteState::NeedsBarrier { not_before };
                self.retry(proposal);
            }
        }
        TermStatus::Continue
    }

    /// Handles a transaction that was not proposed because it exceeds a Raft entry; called instead of [`Controller::proposed`].
    pub fn too_large(&mut self) {
        let proposal = self.write.take_proposal();
        self.narrow_down(proposal, Failure::TooLarge);
    }

    /// Queues all parts of a transaction again.
    fn retry(&mut self, proposal: Proposal) {
        self.revert(&proposal.planned, &proposal.statuses);
        self.reports.put_back(proposal.reports);
        self.work.put_back(proposal.planned.services.into_iter());
    }

    /// Queues the parts of a transaction again, so that the next attempts find the one that makes it fail.
    fn narrow_down(&mut self, proposal: Proposal, failure: Failure) {
        let Proposal {
            reports,
            planned,
            statuses,
            ..
        } = proposal;
        self.revert(&planned, &statuses);
        let may_be_report = failure == Failure::NotApplicable && !reports.ops.is_empty();
        let reason = match failure {
            Failure::TooLarge => {
                self.reports.put_back(reports);
                QuarantineReason::TooLarge
            }
            Failure::NotApplicable => {
                self.reports.put_back_failed(reports);
                QuarantineReason::NotApplicable
            }
        };
        match (planned.services.as_slice(), planned.op_count) {
            (_, 0) => {}
            // The reports are retried separately, so the next failure of this operation is its own.
            ([only], 1) if may_be_report => self.quarantine.isolate(*only, 1),
            ([only], 1) => self.quarantine.blame(*only, reason),
            ([only], count) => self.quarantine.isolate(*only, count / 2),
            (several, _) => self.quarantine.isolate_each(several),
        }
        // A timer queues them last, so that the other services make progress regardless.
        for service in planned.services {
            self.work.wake(service, Some(Timestamp::ZERO));
        }
    }

    /// Takes back what was assumed to be written. The cost is proportional to the pass, not the cluster, because conflicts are
    /// common in large clusters.
    fn revert(&mut self, planned: &Planned, statuses: &[ServiceId]) {
        self.cache.restore(&self.state, &planned.assumed_replicas);
        for key in &planned.assumed_objects {
            self.cache.apply(&Change {
                revision: self.state.revision(),
                key: key.clone(),
                before: None,
                modified_before: 0,
                after: self.state.get(key).map(|stored| stored.object.clone()),
            });
        }
        self.statuses.mark(statuses, DurationMs::ZERO);
    }
}
