//! Prepares the dispatcher of the next term while the election is still running. Indexing a large cluster takes about as long as the
//! election, and keeping that index current on every follower would slow down all writes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_leader::dispatch::Subscriptions;
use gantry_raft::{ChangeFeed, Replicated};
use gantry_rpc::task;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A result is discarded if this server has not become the leader within this time.
const TTL: Duration = Duration::from_secs(10);

/// The preparation in progress, if any.
#[derive(Default)]
pub struct Warmup(Arc<Mutex<Option<Preparation>>>);

struct Preparation {
    /// Stops the optional part of the work.
    needed: CancellationToken,
    subscriptions: JoinHandle<Subscriptions>,
    feed: ChangeFeed,
}

impl Warmup {
    /// Starts a preparation unless there is one.
    pub fn start(&self, raft: &Replicated) {
        let mut current = lock(&self.0);
        if current.is_some() {
            return;
        }
        let needed = CancellationToken::new();
        *current = Some(Preparation::start(raft, needed.clone()));
        let slot = self.0.clone();
        task::spawn(needed.run_until_cancelled_owned(async move {
            tokio::time::sleep(TTL).await;
            lock(&slot).take();
        }));
    }

    /// Returns the subscriptions for a recent state, and the feed of the changes after it. Returns `None` if building them panicked.
    pub async fn finish(&self, raft: &Replicated) -> Option<(Subscriptions, ChangeFeed)> {
        let started = lock(&self.0).take();
        let preparation = started.unwrap_or_else(|| Preparation::start(raft, CancellationToken::new()));
        preparation.needed.cancel();
        Some((preparation.subscriptions.await.ok()?, preparation.feed))
    }
}

impl Preparation {
    fn start(raft: &Replicated, needed: CancellationToken) -> Self {
        let (state, feed) = raft.watch_from();
        let stop = needed.clone();
        let subscriptions = task::spawn_blocking(move || {
            let mut subscriptions = Subscriptions::of(state);
            subscriptions.fill_cache(|| !stop.is_cancelled());
            subscriptions
        });
        Self {
            needed,
            subscriptions,
            feed,
        }
    }
}

fn lock(slot: &Mutex<Option<Preparation>>) -> MutexGuard<'_, Option<Preparation>> {
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}
