//! Retries with exponential backoff and a deadline, for a new member's first requests to a cluster that is not ready
//! yet.
//!
//! The machines of a cluster start in any order, and the first server listens a few milliseconds before its cluster is
//! stored. For a while, "connection refused", "no leader" and "is being initialised" are therefore part of a healthy
//! start.
//! Out of scope: calls by members, which a [`crate::ServerPool`] retries for the duration of an election.

use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use gantry_model::{ApiError, DurationMs};

/// Initial backoff. Servers that start together are ready within a fraction of a second.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Maximum backoff, reached by doubling. It bounds how late a new member notices that the cluster is up, and how often
/// thousands of members poll one that is not.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// An unchanged error is reported again after this time.
const REPORT_INTERVAL: DurationMs = DurationMs::secs(30);

/// How long to retry, and how to report the errors in between.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// After this time, the last error is returned.
    pub timeout: DurationMs,
    /// Called for each new transient error, and periodically for a persistent one.
    pub on_retry: fn(&ApiError),
}

impl RetryPolicy {
    /// The policy of servers and agents: long enough for a whole rack to boot after a power cut. Logs the errors.
    pub const DAEMON: Self = Self {
        timeout: DurationMs::secs(600),
        on_retry: |error| tracing::warn!(%error, "the cluster is not ready yet; retrying"),
    };

    /// Returns the policy for interactive commands.
    #[must_use]
    pub const fn interactive(on_retry: fn(&ApiError)) -> Self {
        Self {
            timeout: DurationMs::secs(15),
            on_retry,
        }
    }

    /// Runs the operation until it succeeds, fails with a non-transient error, or the timeout is reached.
    ///
    /// # Errors
    /// Returns the non-transient error, or the last error.
    pub async fn retry<T, Fut>(
        &self,
        is_transient: impl Fn(&ApiError) -> bool,
        mut operation: impl FnMut() -> Fut,
    ) -> Result<T, ApiError>
    where
        Fut: Future<Output = Result<T, ApiError>>,
    {
        let started = System.monotonic();
        let mut last_reported: Option<(ApiError, DurationMs)> = None;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let error = match operation().await {
                Err(error) if is_transient(&error) => error,
                result => return result,
            };
            let now = System.monotonic();
            let delay = backoff.next_delay(&System);
            if (now - started).to_std() + delay > self.timeout.to_std() {
                return Err(error);
            }
            let already_reported = last_reported
                .as_ref()
                .is_some_and(|(last, at)| *last == error && now.0 - at.0 < REPORT_INTERVAL.0);
            if !already_reported {
                (self.on_retry)(&error);
                last_reported = Some((error, now));
            }
            tokio::time::sleep(delay).await;
        }
    }
}
