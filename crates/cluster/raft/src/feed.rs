//! Publishes the applied state to this server's readers, along with an ordered feed of changes.
//!
//! **Invariant:** a [`ChangeFeed`] starts exactly at the state that was returned with it, and misses no update without
//! reporting an error.
//! Out of scope: filtering. A reader inspects every change, at a cost proportional to the changes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use gantry_state::{Change, State};
use tokio::sync::{mpsc, watch};

use crate::checksum::Checksums;
use crate::resource_history::ResourceHistory;

/// Maximum number of queued updates before a reader is disconnected. Each retains the parts of its state that the next
/// does not share.
pub const FEED_UPDATES_MAX: usize = 1024;

/// An update of the state.
#[derive(Debug, Clone)]
pub enum Update {
    /// Changes and the resulting state. The list is empty if only events were recorded.
    Changes {
        /// The state after the changes.
        state: State,
        /// The changes, in order.
        changes: Arc<[Change]>,
    },
    /// The state was replaced by a snapshot; the reader must resynchronize from it.
    Reset {
        /// The new state.
        state: State,
    },
}

/// The reason that a feed ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// The reader fell more than [`FEED_UPDATES_MAX`] updates behind and must open a new feed.
    #[error("the reader fell too far behind the changes")]
    Lagged,
    /// The server stopped.
    #[error("the server stopped")]
    Closed,
}

/// The ordered updates that follow the state returned with the feed.
#[derive(Debug)]
pub struct ChangeFeed {
    updates: mpsc::Receiver<Update>,
    lagged: Arc<AtomicBool>,
}

impl ChangeFeed {
    /// Returns the next update. Cancel-safe.
    ///
    /// # Errors
    /// Fails once the feed has ended; see [`FeedError`].
    pub async fn next(&mut self) -> Result<Update, FeedError> {
        match self.updates.recv().await {
            Some(update) => Ok(update),
            None if self.lagged.load(Ordering::Acquire) => Err(FeedError::Lagged),
            None => Err(FeedError::Closed),
        }
    }
}

#[derive(Debug)]
struct Subscriber {
    updates: mpsc::Sender<Update>,
    lagged: Arc<AtomicBool>,
}

/// The published state; only the state machine writes it.
#[derive(Debug)]
pub struct Feed {
    current: ArcSwap<State>,
    revision: watch::Sender<u64>,
    /// Written before `current`, so it is never behind a state that a reader holds.
    resource_history: Arc<ResourceHistory>,
    /// Written before `revision`, so that it knows every applied entry.
    pub checksums: Checksums,
    /// `None` once closed. Also orders publishing against subscribing.
    subscribers: Mutex<Option<Vec<Subscriber>>>,
}

impl Feed {
    pub fn new(state: State) -> Self {
        let state = Arc::new(state);
        let checksums = Checksums::default();
        checksums.reset(state.clone());
        Self {
            checksums,
            revision: watch::Sender::new(state.revision()),
            resource_history: Arc::new(ResourceHistory::starting_at(state.revision())),
            current: ArcSwap::new(state),
            subscribers: Mutex::new(Some(Vec::new())),
        }
    }

    pub fn state(&self) -> State {
        State::clone(&self.current.load())
    }

    pub fn shared_state(&self) -> Arc<State> {
        self.current.load_full()
    }

    /// Returns a receiver of the revision, which increases with every applied entry.
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    pub fn resource_history(&self) -> Arc<ResourceHistory> {
        self.resource_history.clone()
    }

    pub fn watch_from(&self) -> (State, ChangeFeed) {
        let mut subscribers = self.subscribers.lock().unwrap_or_else(PoisonError::into_inner);
        let (sender, updates) = mpsc::channel(FEED_UPDATES_MAX);
        let lagged = Arc::new(AtomicBool::new(false));
        if let Some(subscribers) = subscribers.as_mut() {
            subscribers.push(Subscriber {
                updates: sender,
                lagged: lagged.clone(),
            });
        }
        (self.state(), ChangeFeed { updates, lagged })
    }

    pub fn publish(&self, update: &Update) {
        let (Update::Changes { state, .. } | Update::Reset { state }) = update;
        let shared = Arc::new(state.clone());
        match update {
            Update::Changes { changes, .. } => {
                self.resource_history.record(changes, state.revision());
                self.checksums.record(shared.clone(), changes);
            }
            Update::Reset { .. } => {
                self.resource_history.reset(state.revision());
                self.checksums.reset(shared.clone());
            }
        }
        let mut subscribers = self.subscribers.lock().unwrap_or_else(PoisonError::into_inner);
        self.current.store(shared);
        if let Some(subscribers) = subscribers.as_mut() {
            subscribers.retain(|subscriber| subscriber.offer(update));
        }
        drop(subscribers);
        self.revision.send_replace(state.revision());
    }

    /// Closes every feed.
    pub fn close(&self) {
        self.subscribers.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.resource_history.close();
    }
}

impl Subscriber {
    /// Queues an update. Returns whether the subscriber is still connected and keeping up.
    fn offer(&self, update: &Update) -> bool {
        match self.updates.try_send(update.clone()) {
            Ok(()) => true,
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.lagged.store(true, Ordering::Release);
                false
            }
            Err(mpsc::error::TrySendError::Closed(_)) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_reader_gets_lagged_and_a_new_feed_starts_at_the_current_state() {
        let feed = Feed::new(State::default());
        let (_, mut slow) = feed.watch_from();
        let mut state = State::default();
        for index in 1..=FEED_UPDATES_MAX as u64 + 1 {
            state.skip(index);
            let state = state.clone();
            feed.publish(&Update::Changes {
                state,
                changes: Arc::new([]),
            });
        }
        for _ in 0..FEED_UPDATES_MAX {
            assert!(slow.next().await.is_ok());
        }
        assert_eq!(slow.next().await.unwrap_err(), FeedError::Lagged);
        let (state, mut fresh) = feed.watch_from();
        assert_eq!(state.revision(), FEED_UPDATES_MAX as u64 + 1);
        feed.close();
        assert_eq!(fresh.next().await.unwrap_err(), FeedError::Closed);
    }
}
