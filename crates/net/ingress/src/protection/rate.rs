//! The token buckets of all rate limits and clients, in a table of fixed size.
//!
//! A new bucket replaces the fullest of its set, so a flood from many addresses neither locks out new clients nor frees those that are
//! furthest over their limit.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use gantry_model::spec::{RateLimit, RuleSource};
use gantry_model::token_bucket::{Charge, TokenBucket};

/// Together 131,072 buckets in 2 MiB.
const SETS: usize = 16_384;
const BUCKETS_PER_SET: usize = 8;

#[derive(Clone, Copy, Default)]
struct Bucket {
    key: u64,
    /// In nanoseconds.
    tokens: TokenBucket,
}

/// The buckets of a node.
pub(super) struct Buckets {
    /// Has a random key, so that clients cannot choose their set.
    hasher: RandomState,
    sets: Vec<Mutex<[Bucket; BUCKETS_PER_SET]>>,
}

/// Returns the address under which a client is counted. An IPv6 client usually has a whole /64.
pub(super) fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl Buckets {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            sets: std::iter::repeat_with(Mutex::default).take(SETS).collect(),
        }
    }

    /// Takes a token, or returns the time until there is one. The rules of one service or route share the buckets of equal limits.
    pub(super) fn take(
        &self,
        source: &RuleSource,
        limit: &RateLimit,
        client: IpAddr,
        now_us: u64,
    ) -> Result<(), Duration> {
        let interval_ns = limit.period.0.saturating_mul(1_000_000) / u64::from(limit.requests.max(1));
        let token = Charge::one_token(interval_ns, limit.burst.into());
        let now_ns = now_us.saturating_mul(1_000);
        let key = self
            .hasher
            .hash_one((source, interval_ns, limit.burst, client_key(client)));
        let mut set = self.sets[key as usize % SETS]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let own_or_fullest = set
            .iter_mut()
            .min_by_key(|bucket| (bucket.key != key, bucket.tokens.full_at()));
        let bucket = own_or_fullest.expect("a set has buckets");
        if bucket.key != key {
            *bucket = Bucket {
                key,
                tokens: TokenBucket::default(),
            };
        }
        bucket.tokens.take(token, now_ns).map_err(Duration::from_nanos)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use gantry_model::{DurationMs, Timestamp};

    use super::*;

    /// Takes a token of a limit of 2 per second with a burst of 3.
    fn take(buckets: &Buckets, route: &str, client: IpAddr, now_ms: u64) -> Result<(), Duration> {
        let name: gantry_model::Name = route.parse().expect("a name");
        let source = RuleSource {
            created_at: Timestamp(0),
            namespace: name.clone(),
            name,
        };
        let limit = RateLimit {
            requests: 2,
            period: DurationMs::secs(1),
            burst: 3,
            exempt: Vec::new(),
        };
        buckets.take(&source, &limit, client, now_ms * 1_000)
    }

    #[test]
    fn a_client_gets_its_burst_and_then_the_rate() {
        let buckets = Buckets::new();
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let client = address("2001:db8::1");
        let admitted = |now_ms: u64| (0..10).filter(|_| take(&buckets, "a", client, now_ms).is_ok()).count();
        assert_eq!([0, 499, 500, 1_500, 60_000].map(admitted), [3, 0, 1, 2, 3]);
        let wait = Duration::from_millis(400);
        assert_eq!(take(&buckets, "a", address("2001:db8::2"), 60_100), Err(wait));
        assert_eq!(take(&buckets, "a", address("2001:db8:0:1::1"), 60_100), Ok(()));
        assert_eq!(take(&buckets, "b", client, 60_100), Ok(()));
    }

    #[test]
    fn a_flood_of_addresses_is_admitted_and_frees_no_limited_client() {
        let buckets = Buckets::new();
        let limited = IpAddr::from([192, 0, 2, 1]);
        while take(&buckets, "a", limited, 0).is_ok() {}
        for bits in 0..200_000 {
            assert_eq!(take(&buckets, "a", Ipv4Addr::from_bits(bits).into(), 0), Ok(()));
        }
        assert!(take(&buckets, "a", limited, 0).is_err());
    }
}
