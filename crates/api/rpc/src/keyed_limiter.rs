//! Limits concurrent work in total and for each key, such as a user, a namespace or a node.
//!
//! **Invariant:** requests beyond the limit of their key wait in that key's queue, so they do not delay those of other keys.
//! Out of scope: limits in which the share of a key depends on the others, as for forwarded DNS queries and the steps of builds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The permits for one kind of work.
#[derive(Debug)]
pub struct KeyedLimiter {
    per_key_max: usize,
    /// Only permits and waiting requests keep the semaphore of a key alive.
    by_key: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    shared: Arc<Semaphore>,
}

/// Counts toward both limits until it is dropped.
#[derive(Debug)]
pub struct KeyedPermit {
    _own: OwnedSemaphorePermit,
    _shared: OwnedSemaphorePermit,
}

impl KeyedLimiter {
    /// Creates a limiter with `total_max` permits, of which one key can have `per_key_max`.
    #[must_use]
    pub fn new(total_max: usize, per_key_max: usize) -> Self {
        Self {
            per_key_max,
            by_key: Mutex::default(),
            shared: Arc::new(Semaphore::new(total_max)),
        }
    }

    /// Like [`KeyedLimiter::new`], without a total limit.
    #[must_use]
    pub fn per_key(per_key_max: usize) -> Self {
        Self::new(Semaphore::MAX_PERMITS, per_key_max)
    }

    /// Waits for a permit. Cancel-safe.
    pub async fn acquire(&self, key: &str) -> KeyedPermit {
        KeyedPermit {
            _own: self.own(key).acquire_owned().await.expect("it is never closed"),
            _shared: self.shared.clone().acquire_owned().await.expect("it is never closed"),
        }
    }

    /// Returns a permit, or `None` if either limit is reached.
    #[must_use]
    pub fn try_acquire(&self, key: &str) -> Option<KeyedPermit> {
        Some(KeyedPermit {
            _own: self.own(key).try_acquire_owned().ok()?,
            _shared: self.shared.clone().try_acquire_owned().ok()?,
        })
    }

    fn own(&self, key: &str) -> Arc<Semaphore> {
        let mut by_key = self.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        by_key.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let own = Arc::new(Semaphore::new(self.per_key_max));
            by_key.retain(|_, other| other.strong_count() > 0);
            by_key.insert(key.to_string(), Arc::downgrade(&own));
            own
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_backlog_of_one_key_delays_no_other_key() {
        let limiter = KeyedLimiter::new(2, 1);
        let running = limiter.acquire("alice").await;
        let mut waiting = Box::pin(limiter.acquire("alice"));
        assert!(waiting.as_mut().now_or_never().is_none());
        let other = limiter.acquire("bob").now_or_never();
        assert!(other.is_some() && limiter.acquire("carol").now_or_never().is_none());
        drop(running);
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn either_limit_refuses_until_a_permit_is_dropped() {
        let limiter = KeyedLimiter::new(4, 3);
        let mut shop: Vec<KeyedPermit> = std::iter::from_fn(|| limiter.try_acquire("shop")).collect();
        let blog: Vec<KeyedPermit> = std::iter::from_fn(|| limiter.try_acquire("blog")).collect();
        assert_eq!([shop.len(), blog.len()], [3, 1]);
        shop.pop();
        assert!(limiter.try_acquire("shop").is_some());
        assert!(limiter.try_acquire("blog").is_some());
    }

    #[test]
    fn idle_keys_are_forgotten() {
        let limiter = KeyedLimiter::per_key(1);
        for key in 0..100 {
            assert!(limiter.try_acquire(&key.to_string()).is_some());
        }
        assert_eq!(limiter.by_key.lock().unwrap().len(), 1);
    }
}
