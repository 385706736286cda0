//! Follows the state for all sessions of a term: each change is looked at once, however many nodes there are.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::DurationMs;
use gantry_raft::{FeedError, Update};

use super::shared::TermHandle;
use crate::context::Context;

/// How long items are kept that no node needs: agents that lost their leader are back within seconds.
const ITEMS_KEPT: Duration = Duration::from_secs(3);

/// After all sessions were told of newcomers they are left alone for so long, and for half a millisecond more for each of them,
/// which is about ten times what it takes to tell one.
const INTRODUCTION_PAUSE: DurationMs = DurationMs(100);

fn pause_after_introduction(sessions: usize) -> DurationMs {
    INTRODUCTION_PAUSE + DurationMs(sessions as u64 / 2)
}

/// Routes changes until the term, or the server, ends.
pub async fn route(context: Arc<Context>, term: Arc<TermHandle>) {
    let (state, mut feed) = context.raft.watch_from();
    // It looks at every replica.
    let begun = term.clone();
    if tokio::task::spawn_blocking(move || begun.start_over(state))
        .await
        .is_err()
    {
        return term.ended.cancel();
    }
    let mut items_kept = tokio::time::interval(ITEMS_KEPT);
    // On the monotonic clock. The first newcomer is told of at once; those who come soon after it, together.
    let mut introduce_at = DurationMs::ZERO;
    loop {
        let now = context.env.monotonic();
        let mut has_newcomers = term.has_newcomers();
        if has_newcomers && introduce_at <= now {
            introduce_at = now + pause_after_introduction(term.introduce());
            has_newcomers = false;
        }
        let until_introduction = introduce_at.saturating_sub(now).to_std();
        let update = tokio::select! {
            () = term.ended.cancelled() => return,
            update = feed.next() => update,
            () = tokio::time::sleep(until_introduction), if has_newcomers => continue,
            _ = items_kept.tick() => {
                term.forget_unused();
                continue;
            }
        };
        match update {
            Ok(Update::Changes { state, changes }) => term.changed(state, &changes),
            Ok(Update::Reset { state }) => term.start_over(state),
            Err(FeedError::Lagged) => {
                let (state, fresh) = context.raft.watch_from();
                feed = fresh;
                term.start_over(state);
            }
            Err(FeedError::Closed) => return,
        }
    }
}
