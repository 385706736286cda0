//! Limits concurrent work in total and for each user, which may also be a namespace or any other key.
//!
//! **Invariant:** a user's requests beyond its own limit wait in its own queue, so they do not delay those of other users.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The permits for one kind of work.
#[derive(Debug)]
pub struct Turns {
    per_user_max: usize,
    users: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    shared: Arc<Semaphore>,
}

/// Counts toward both limits until it is dropped.
#[derive(Debug)]
pub struct Turn {
    _own: OwnedSemaphorePermit,
    _shared: OwnedSemaphorePermit,
}

impl Turns {
    /// Creates permits for `total_max` turns at a time, of which one user can have `per_user_max`.
    #[must_use]
    pub fn new(total_max: usize, per_user_max: usize) -> Self {
        Self {
            per_user_max,
            users: Mutex::default(),
            shared: Arc::new(Semaphore::new(total_max)),
        }
    }

    /// Like [`Turns::new`], without a total limit.
    #[must_use]
    pub fn per_user(per_user_max: usize) -> Self {
        Self::new(Semaphore::MAX_PERMITS, per_user_max)
    }

    /// Waits for a turn. Cancel-safe.
    pub async fn acquire(&self, user: &str) -> Turn {
        Turn {
            _own: self.own(user).acquire_owned().await.expect("it is never closed"),
            _shared: self.shared.clone().acquire_owned().await.expect("it is never closed"),
        }
    }

    fn own(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let own = Arc::new(Semaphore::new(self.per_user_max));
            users.retain(|_, other| other.strong_count() > 0);
            users.insert(user.to_string(), Arc::downgrade(&own));
            own
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_backlog_of_one_user_delays_no_other_user() {
        let turns = Turns::new(2, 1);
        let running = turns.acquire("alice").await;
        let mut waiting = Box::pin(turns.acquire("alice"));
        assert!(waiting.as_mut().now_or_never().is_none());
        let other = turns.acquire("bob").now_or_never();
        assert!(other.is_some() && turns.acquire("carol").now_or_never().is_none());
        drop(running);
        assert!(waiting.now_or_never().is_some());
    }
}
