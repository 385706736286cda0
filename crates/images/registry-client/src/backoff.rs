//! Retry delays: exponential backoff with jitter, or the registry's `Retry-After`.

use std::time::Duration;

use gantry_env::Env;

use crate::error::Cause;
use crate::limits::CONNECT_ATTEMPTS_MAX;
use crate::options::Timing;

/// Counts the failed attempts of an operation since it last made progress.
#[derive(Debug)]
pub(crate) struct Backoff {
    timing: Timing,
    delays: gantry_env::Backoff,
}

impl Backoff {
    pub(crate) const fn new(timing: Timing) -> Self {
        Self {
            timing,
            delays: gantry_env::Backoff::new(timing.backoff_min, timing.backoff_max),
        }
    }

    /// Resets the failure count after progress.
    pub(crate) const fn reset(&mut self) {
        self.delays.reset();
    }

    /// Returns the delay before the next attempt, or `None` to give up.
    pub(crate) fn next_delay(&mut self, cause: &Cause, env: &dyn Env) -> Option<Duration> {
        if !cause.is_retryable() {
            return None;
        }
        let delay = self.delays.next_delay(env);
        let attempts = match cause {
            Cause::Connect { .. } => self.timing.attempts_max.min(CONNECT_ATTEMPTS_MAX),
            _ => self.timing.attempts_max,
        };
        if self.delays.failures() >= attempts {
            return None;
        }
        if let Cause::RateLimited {
            wait_seconds: Some(seconds),
            ..
        } = cause
        {
            let requested = Duration::from_secs(*seconds);
            // Many nodes get the same delay, so add jitter to spread their retries.
            return (requested <= self.timing.retry_after_max).then(|| requested + env.jitter(self.timing.backoff_min));
        }
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use gantry_env::Seeded;
    use gantry_model::Timestamp;
    use hyper::StatusCode;

    use super::*;

    fn waits(cause: &Cause) -> Vec<Duration> {
        let env = Seeded::new(7, Timestamp(0));
        let mut backoff = Backoff::new(Timing::default());
        std::iter::from_fn(|| backoff.next_delay(cause, &env)).collect()
    }

    #[test]
    fn delays_double_within_bounds_until_attempts_run_out() {
        let waits = waits(&Cause::ConnectionLost("reset".into()));
        assert_eq!(waits.len(), 5, "{waits:?}");
        for (step, wait) in waits.iter().enumerate() {
            let max_delay = Duration::from_millis(250 << step);
            assert!(max_delay / 2 <= *wait && *wait <= max_delay, "{step}: {wait:?}");
        }
    }

    #[test]
    fn long_retry_after_fails_immediately() {
        let limited = |seconds| Cause::RateLimited {
            status: StatusCode::TOO_MANY_REQUESTS,
            message: String::new(),
            wait_seconds: Some(seconds),
        };
        assert!(waits(&limited(3600)).is_empty());
        let short = waits(&limited(2));
        assert!(short.len() == 5 && short.iter().all(|wait| *wait >= Duration::from_secs(2)));
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        let denied = Cause::Denied {
            status: StatusCode::FORBIDDEN,
            message: String::new(),
            logged_in: true,
        };
        assert!(waits(&denied).is_empty());
        let refused = Cause::Connect {
            host: "h".into(),
            reason: "refused".into(),
        };
        assert_eq!(waits(&refused).len(), 2);
    }

    #[test]
    fn progress_resets_the_backoff() {
        let env = Seeded::new(7, Timestamp(0));
        let mut backoff = Backoff::new(Timing::default());
        for _ in 0..100 {
            assert!(backoff.next_delay(&Cause::Stalled { seconds: 30 }, &env).is_some());
            backoff.reset();
        }
    }
}
