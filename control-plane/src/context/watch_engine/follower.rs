//! Waits for changes of the state.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::ApiError;
use gantry_raft::{ChangeFeed, FeedError, Topic, Update};
use gantry_rpc::status::from_error;
use gantry_state::State;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};
use tonic::Status;

use crate::context::Context;

/// Follows some topics of the history. It misses no change after its creation, and reports several as one.
pub struct Follower {
    context: Arc<Context>,
    /// Closed when the server stops.
    changed: watch::Receiver<()>,
    applied: watch::Receiver<u64>,
    follows_every_revision: bool,
}

/// Why a watch was woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    Changed,
    /// The server still has a quorum.
    Heartbeat,
}

impl Follower {
    /// Starts to follow the topics.
    pub fn new(context: &Arc<Context>, topics: &[Topic]) -> Self {
        Self {
            context: context.clone(),
            changed: context.raft.resource_history().subscribe(topics),
            applied: context.raft.revision(),
            follows_every_revision: false,
        }
    }

    /// Also follows what has no topic, such as events.
    pub const fn with_every_revision(mut self) -> Self {
        self.follows_every_revision = true;
        self
    }

    /// Returns a state with all changes so far, which then count as seen.
    pub async fn state(&mut self) -> State {
        self.changed.mark_unchanged();
        let recorded = self.context.raft.resource_history().revision();
        self.state_with(recorded).await
    }

    /// Returns a state that includes a revision of the history, which is written just before the state is published.
    pub async fn state_with(&mut self, revision: u64) -> State {
        drop(self.applied.wait_for(|applied| *applied >= revision).await);
        self.context.raft.state()
    }

    /// Lets other tasks run, and makes the next wait end at once. It is for a reader that has taken only some of the changes.
    pub async fn continue_later(&mut self) {
        self.changed.mark_changed();
        tokio::task::yield_now().await;
    }

    /// Waits for a change. Fails when the server stops. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Status> {
        let result = tokio::select! {
            result = self.changed.changed() => result,
            result = self.applied.changed(), if self.follows_every_revision => result,
        };
        result.map_err(|_| shutting_down())
    }

    /// Like [`Self::changed`], but reports no change before `pause` has passed.
    pub async fn changed_after(&mut self, pause: Duration) -> Result<(), Status> {
        let mut running = self.changed.clone();
        let stopped = async move { while running.changed().await.is_ok() {} };
        match tokio::time::timeout(pause, stopped).await {
            Ok(()) => Err(shutting_down()),
            Err(_) => self.changed().await,
        }
    }

    /// Waits for a change or a heartbeat. A server that is cut off from the majority fails then, so that its clients move to another.
    pub async fn next(&mut self, heartbeats: &mut Interval) -> Result<Wake, Status> {
        tokio::select! {
            biased;
            _ = heartbeats.tick() => {}
            result = self.changed() => return result.map(|()| Wake::Changed),
        }
        let confirmed = self.context.raft.linearizable().await;
        confirmed.map_err(|error| from_error(&error.into()))?;
        Ok(Wake::Heartbeat)
    }
}

fn shutting_down() -> Status {
    let reason = "server is shutting down";
    from_error(&ApiError::unavailable("watch", reason))
}

/// Returns a timer that first ticks after one period, and does not make up for missed ticks.
pub fn ticks(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval.reset();
    interval
}

/// Returns the next update of a feed; `None` when the server stops. A feed that has fallen behind is replaced. Cancel-safe.
pub async fn next_update(context: &Context, feed: &mut ChangeFeed) -> Option<Update> {
    match feed.next().await {
        Ok(update) => Some(update),
        Err(FeedError::Lagged) => {
            let (state, fresh) = context.raft.watch_from();
            *feed = fresh;
            Some(Update::Reset { state })
        }
        Err(FeedError::Closed) => None,
    }
}
