//! Clone check after a boot: saved replicas wait for the leader to confirm that this host is not a clone.
//!
//! **Invariant:** once the leader has required an admin's confirmation, a server outage does not end the wait.

use gantry_model::{ApiError, ErrorCode, Timestamp};

use crate::limits::VERIFY_TIMEOUT;

/// A verification in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verification {
    /// Gives up at this time, so that a node recovers without its servers.
    Until(Timestamp),
    /// Never gives up, because the original machine may be running the same replicas.
    AwaitingConfirmation,
}

impl Verification {
    pub(super) fn start(now: Timestamp) -> Self {
        Self::Until(now.after(VERIFY_TIMEOUT))
    }

    /// Returns the state after the leader has responded that the identity is contested.
    pub(super) fn contested(self, error: &ApiError, now: Timestamp) -> Self {
        if self == Self::AwaitingConfirmation || error.code == ErrorCode::Conflict {
            return Self::AwaitingConfirmation;
        }
        Self::start(now)
    }

    pub(super) fn has_timed_out(self, now: Timestamp) -> bool {
        match self {
            Self::Until(deadline) => now >= deadline,
            Self::AwaitingConfirmation => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_api_error(code: ErrorCode) -> ApiError {
        ApiError::new(code, "node alpha", "is contested")
    }

    #[test]
    fn waiting_for_a_lease_restarts_the_timeout() {
        let now = Timestamp(5_000);
        let verification = Verification::start(Timestamp(0)).contested(&to_api_error(ErrorCode::Unavailable), now);
        assert!(!verification.has_timed_out(Timestamp(0).after(VERIFY_TIMEOUT)));
        assert!(verification.has_timed_out(now.after(VERIFY_TIMEOUT)));
    }

    #[test]
    fn waiting_for_a_confirmation_never_times_out() {
        let now = Timestamp(0);
        let next_day = Timestamp(86_400_000);
        let verification = Verification::start(now).contested(&to_api_error(ErrorCode::Conflict), now);
        assert!(!verification.has_timed_out(next_day));
        let after_failover = verification.contested(&to_api_error(ErrorCode::Unavailable), now);
        assert!(!after_failover.has_timed_out(next_day));
    }
}
