//! Queues the writes of a namespace that would all conflict with each other, and so use up their attempts.
//!
//! Correctness does not depend on it: the preconditions of a transaction also cover the writes of other servers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// A fair lock for each namespace with a write in progress.
#[derive(Debug, Default)]
pub struct NamespaceLocks(Mutex<BTreeMap<String, Weak<Mutex<()>>>>);

impl NamespaceLocks {
    /// Waits for the earlier writes of a namespace.
    pub async fn lock(&self, namespace: &str) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(namespace).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(namespace.to_string(), Arc::downgrade(&lock));
        drop(locks);
        lock.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_write_waits_only_for_its_own_namespace() {
        let locks = NamespaceLocks::default();
        let first = locks.lock("shop").now_or_never().unwrap();
        assert!(locks.lock("shop").now_or_never().is_none());
        assert!(locks.lock("bank").now_or_never().is_some());
        drop(first);
        assert!(locks.lock("shop").now_or_never().is_some());
    }
}
