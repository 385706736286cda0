//! Keeps the scheduler cache warm on followers. Building it takes over a second for a million replicas, while updating
//! it is cheap.

use std::sync::Arc;

use gantry_raft::{ChangeFeed, FeedError, Update};
use gantry_rpc::task;
use gantry_scheduler::SchedulerCache;
use gantry_state::State;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::context::Context;

/// A task that tracks the state until it is taken over or dropped.
pub struct WarmCache {
    takeover_tx: oneshot::Sender<()>,
    task: AbortOnDropHandle<Option<Prepared>>,
}

/// A state, its scheduler cache, and the feed of subsequent changes.
pub(super) struct Prepared {
    pub state: State,
    pub fleet: SchedulerCache,
    pub feed: ChangeFeed,
}

impl WarmCache {
    /// Starts tracking from the current state.
    pub fn start(context: Arc<Context>) -> Self {
        let (takeover_tx, takeover_rx) = oneshot::channel();
        let task = AbortOnDropHandle::new(task::spawn(follow(context, takeover_rx)));
        Self { takeover_tx, task }
    }

    /// Stops tracking and returns the warm state, or `None` if the server is shutting down.
    pub(super) async fn take_over(self) -> Option<Prepared> {
        drop(self.takeover_tx);
        self.task.await.ok()?
    }
}

async fn follow(context: Arc<Context>, mut takeover_rx: oneshot::Receiver<()>) -> Option<Prepared> {
    let mut prepared = prepare(&context).await?;
    loop {
        let update = tokio::select! {
            _ = &mut takeover_rx => return Some(prepared),
            update = prepared.feed.next() => update,
        };
        match update {
            Ok(Update::Changes { state, changes }) => {
                prepared.fleet.follow(&state, &changes);
                prepared.state = state;
            }
            Ok(Update::Reset { .. }) | Err(FeedError::Lagged) => prepared = prepare(&context).await?,
            Err(FeedError::Closed) => return None,
        }
    }
}

async fn prepare(context: &Context) -> Option<Prepared> {
    let (state, feed) = context.raft.watch_from();
    let build = move || Prepared {
        fleet: SchedulerCache::from_state(&state),
        state,
        feed,
    };
    task::spawn_blocking(build).await.ok()
}
