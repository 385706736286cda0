//! Exponential backoff with jitter, for retries within one process. Restart backoff is stored state and is not here.

use std::time::Duration;

use crate::Env;

/// Computes the delays between attempts. Each is random, so that clients that failed together do not retry together,
/// and is in the upper half of a bound that doubles with every failure.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    has_full_jitter: bool,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff whose bound grows from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            has_full_jitter: false,
            failures: 0,
        }
    }

    /// Spreads delays over the whole range below the bound, for many clients that should reconnect quickly.
    #[must_use]
    pub const fn with_full_jitter(mut self) -> Self {
        self.has_full_jitter = true;
        self
    }

    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self, env: &dyn Env) -> Duration {
        let bound = self
            .first
            .saturating_mul(2_u32.saturating_pow(self.failures))
            .min(self.max);
        self.failures = self.failures.saturating_add(1);
        let fixed = if self.has_full_jitter {
            Duration::ZERO
        } else {
            bound / 2
        };
        fixed + env.jitter(bound - fixed)
    }

    /// Returns the number of failures since the last reset.
    #[must_use]
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns to the first delay, after a success.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;

    use super::*;
    use crate::Seeded;

    const FIRST: Duration = Duration::from_millis(200);
    const MAX: Duration = Duration::from_secs(2);

    #[test]
    fn delay_doubles_to_the_limit_and_resets() {
        let env = Seeded::new(1, Timestamp(0));
        let mut backoff = Backoff::new(FIRST, MAX);
        for bound in [200, 400, 800, 1600]
            .into_iter()
            .chain([2000; 100])
            .map(Duration::from_millis)
        {
            let delay = backoff.next_delay(&env);
            assert!((bound / 2..bound).contains(&delay), "{delay:?} for {bound:?}");
        }
        backoff.reset();
        assert!(backoff.failures() == 0 && backoff.next_delay(&env) < FIRST);
    }

    #[test]
    fn full_jitter_uses_the_whole_range() {
        let env = Seeded::new(1, Timestamp(0));
        let mut backoff = Backoff::new(MAX, MAX).with_full_jitter();
        let delays: Vec<Duration> = (0..200).map(|_| backoff.next_delay(&env)).collect();
        assert!(delays.iter().all(|delay| *delay < MAX));
        assert!(delays.iter().any(|delay| *delay < MAX / 4) && delays.iter().any(|delay| *delay > MAX / 2));
    }
}
