//! A bounded cache that drops what is no longer used, and has no timer while it is empty.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// An entry is dropped after one to two of these without use.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Expiring<K, V> {
    entries_max: usize,
    inner: Arc<Mutex<Generations<K, V>>>,
}

struct Generations<K, V> {
    /// Used since the last sweep.
    current: BTreeMap<K, V>,
    previous: BTreeMap<K, V>,
    has_sweeper: bool,
}

impl<K: Ord + Send + 'static, V: Clone + Send + 'static> Expiring<K, V> {
    /// Creates a cache that keeps at least the last `entries_max` entries, and at most twice as many.
    pub(super) fn new(entries_max: usize) -> Self {
        let generations = Generations {
            current: BTreeMap::new(),
            previous: BTreeMap::new(),
            has_sweeper: false,
        };
        Self {
            entries_max,
            inner: Arc::new(Mutex::new(generations)),
        }
    }

    /// Returns the entry of `key`, which is created if it is missing or not valid.
    pub(super) fn get_or_insert(&self, key: K, is_valid: impl FnOnce(&V) -> bool, create: impl FnOnce() -> V) -> V {
        let mut inner = lock(&self.inner);
        let found = inner.current.remove(&key).or_else(|| inner.previous.remove(&key));
        let value = found.filter(is_valid).unwrap_or_else(create);
        if inner.current.len() >= self.entries_max {
            inner.previous = std::mem::take(&mut inner.current);
        }
        inner.current.insert(key, value.clone());
        if !std::mem::replace(&mut inner.has_sweeper, true) {
            gantry_rpc::task::spawn(sweep(Arc::clone(&self.inner)));
        }
        value
    }
}

/// Runs until the cache is empty.
async fn sweep<K, V>(shared: Arc<Mutex<Generations<K, V>>>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let mut inner = lock(&shared);
        inner.previous = std::mem::take(&mut inner.current);
        if inner.previous.is_empty() {
            inner.has_sweeper = false;
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_valid_entries_that_were_used_recently() {
        let cache = Expiring::new(2);
        let get = |key: u32, value: &'static str| cache.get_or_insert(key, |old| *old != "expired", || value);
        get(0, "expired");
        assert_eq!(get(0, "used"), "used");
        for key in 1..10 {
            get(key, "unused");
            assert_eq!(get(0, "new"), "used");
        }
        assert_eq!(get(1, "new"), "new");
    }
}
