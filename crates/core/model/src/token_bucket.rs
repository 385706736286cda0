//! The token bucket of all rate limits, as the generic cell rate algorithm.
//!
//! Tokens are measured by the time that it takes to earn them, so a bucket is one number and needs no timer. A limit of 2 requests per
//! second with a burst of 3 has a cost of 500 ms and a capacity of 1,500 ms.

/// One bucket, which starts full. All times and durations have one unit, which the caller chooses, and come from a monotonic clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenBucket {
    full_at: u64,
}

/// What a request takes from a [`TokenBucket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Charge {
    /// The time in which the bucket earns the request.
    pub cost: u64,
    /// The time in which the empty bucket fills. A request that costs more never succeeds.
    pub capacity: u64,
}

impl Charge {
    /// Returns the charge for one token of a bucket that holds `burst` tokens and earns one in each `interval`.
    #[must_use]
    pub const fn one_token(interval: u64, burst: u64) -> Self {
        Self {
            cost: interval,
            capacity: interval.saturating_mul(burst),
        }
    }
}

impl TokenBucket {
    /// Takes the cost of a request from the bucket.
    ///
    /// # Errors
    /// The time until the bucket holds enough. Nothing is taken then.
    pub const fn take(&mut self, charge: Charge, now: u64) -> Result<(), u64> {
        let missing = self.full_at.saturating_sub(now).saturating_add(charge.cost);
        if missing > charge.capacity {
            return Err(missing - charge.capacity);
        }
        self.full_at = now.saturating_add(missing);
        Ok(())
    }

    /// Returns the time from which the bucket is full. After that, it is equivalent to a new one and can be dropped.
    #[must_use]
    pub const fn full_at(self) -> u64 {
        self.full_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: Charge = Charge::one_token(500, 3);

    #[test]
    fn a_bucket_gives_its_burst_and_then_the_rate() {
        let mut bucket = TokenBucket::default();
        let taken = [0, 499, 500, 1_500, 60_000].map(|now| (0..10).filter(|_| bucket.take(TOKEN, now).is_ok()).count());
        assert_eq!(taken, [3, 0, 1, 2, 3]);
        assert_eq!(bucket.full_at(), 61_500);
    }

    #[test]
    fn a_refusal_returns_the_wait_and_takes_nothing() {
        let mut bucket = TokenBucket::default();
        let large = Charge { cost: 1_000, ..TOKEN };
        assert_eq!(bucket.take(large, 0), Ok(()));
        assert_eq!(bucket.take(large, 100), Err(400));
        assert_eq!(bucket.take(large, 499), Err(1));
        assert_eq!(bucket.take(large, 500), Ok(()));
    }

    #[test]
    fn an_interval_of_zero_is_no_limit() {
        let mut bucket = TokenBucket::default();
        assert!((0..1_000).all(|_| bucket.take(Charge::one_token(0, 1), 7).is_ok()));
    }

    #[test]
    fn a_cost_beyond_the_capacity_is_refused_without_overflow() {
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.take(TOKEN, 0), Ok(()));
        let huge = Charge {
            cost: u64::MAX,
            ..TOKEN
        };
        assert!(bucket.take(huge, 0).is_err());
    }
}
