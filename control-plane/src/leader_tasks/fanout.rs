//! Fans state changes out to the sessions of a term. Each change is processed once, regardless of the number of nodes.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::DurationMs;
use gantry_raft::Update;

use crate::context::Context;
use crate::context::term::TermHandle;
use crate::context::watch_engine::next_update;

/// How long unused assignments stay cached. Agents that lost their leader reconnect within seconds.
const CACHE_TTL: Duration = Duration::from_secs(3);

/// Base delay between announcements of new nodes to all sessions. Each session adds 0.5 ms, about ten times the cost of
/// updating it.
const ANNOUNCE_DELAY: DurationMs = DurationMs(100);

fn announce_delay(sessions: usize) -> DurationMs {
    ANNOUNCE_DELAY + DurationMs(sessions as u64 / 2)
}

/// Fans out changes until the term ends or the server shuts down.
pub async fn fan_out_changes(context: Arc<Context>, term: Arc<TermHandle>) {
    let Some((subscriptions, mut feed)) = context.warmup.finish(&context.raft).await else {
        return term.ended.cancel();
    };
    term.start(subscriptions);
    let mut eviction = tokio::time::interval(CACHE_TTL);
    // On the monotonic clock. The first new node is announced immediately; those that follow shortly are batched.
    let mut announce_at = DurationMs::ZERO;
    loop {
        let now = context.env.monotonic();
        let mut has_new_nodes = term.has_new_nodes();
        if has_new_nodes && announce_at <= now {
            announce_at = now + announce_delay(term.announce_new_nodes());
            has_new_nodes = false;
        }
        let until_announcement = announce_at.saturating_sub(now).to_std();
        let update = tokio::select! {
            () = term.ended.cancelled() => return,
            update = next_update(&context, &mut feed) => update,
            () = tokio::time::sleep(until_announcement), if has_new_nodes => continue,
            _ = eviction.tick() => {
                term.evict_unused();
                continue;
            }
        };
        match update {
            Some(Update::Changes { state, changes }) => term.changed(state, &changes),
            Some(Update::Reset { state }) => term.resync(state),
            None => return,
        }
    }
}
