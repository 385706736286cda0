//! Starts the leader's tasks when this server becomes leader, and stops them when it loses leadership.
//!
//! On a busy machine or network, a leader that loses contact with the quorum usually regains it shortly afterwards in
//! the same term. Sessions survive such a gap, because closing them would make every agent register again just when
//! load is highest. No writes can commit during the gap or after another leader is elected.

mod tasks;

use std::sync::Arc;

use futures::FutureExt;
use gantry_model::{DurationMs, NodeId};
use gantry_raft::Leadership;
use gantry_rpc::task;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::term::TermHandle;
use crate::leader_tasks::{CONTROLLER, WarmCache, fan_out_changes, lead};
use crate::recovery;
use crate::runner::Runner;

/// A term in which this server is the leader.
struct LeaderTerm {
    handle: Arc<TermHandle>,
    controller: JoinHandle<()>,
    /// When the quorum was lost, on the monotonic clock.
    quorum_lost_at: Option<DurationMs>,
}

/// The status of this server's term as leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeadershipStatus {
    /// This server is still the leader.
    Leader,
    /// There is no contact with a quorum, and no other leader is known.
    QuorumLost,
    /// There is a newer term or another leader.
    Deposed,
}

fn leadership_status(now: &Leadership, term: u64) -> LeadershipStatus {
    match (now.term == term, now.is_leader, &now.leader) {
        (true, true, _) => LeadershipStatus::Leader,
        (true, false, None) => LeadershipStatus::QuorumLost,
        (true, false, Some(_)) | (false, _, _) => LeadershipStatus::Deposed,
    }
}

/// The remaining lifetime of the term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TermLifetime {
    Unlimited,
    /// The term ends after this duration unless the quorum is regained.
    Limited(DurationMs),
    Expired,
}

impl LeaderTerm {
    fn lifetime(&mut self, now: &Leadership, monotonic: DurationMs, grace: DurationMs) -> TermLifetime {
        if self.controller.is_finished() {
            return TermLifetime::Expired;
        }
        match leadership_status(now, self.handle.term) {
            LeadershipStatus::Deposed => TermLifetime::Expired,
            LeadershipStatus::Leader => {
                self.quorum_lost_at = None;
                TermLifetime::Unlimited
            }
            LeadershipStatus::QuorumLost => {
                let since = *self.quorum_lost_at.get_or_insert(monotonic);
                remaining(since, monotonic, grace).map_or(TermLifetime::Expired, TermLifetime::Limited)
            }
        }
    }
}

/// Returns the remaining grace period, or `None` if it has expired.
fn remaining(since: DurationMs, now: DurationMs, grace: DurationMs) -> Option<DurationMs> {
    let left = (since + grace).0.saturating_sub(now.0);
    (left > 0).then_some(DurationMs(left))
}

/// Tracks leadership changes until `stop` is cancelled.
pub async fn follow(context: Arc<Context>, stop: CancellationToken) {
    let Some(mut compared) = stop.run_until_cancelled(recovery::hold(&context)).await else {
        return;
    };
    let mut leadership = context.raft.leadership();
    let mut leading: Option<LeaderTerm> = None;
    let mut warm_cache: Option<WarmCache> = None;
    loop {
        let now = leadership.borrow_and_update().clone();
        let monotonic = context.env.monotonic();
        let grace = gantry_rpc::timeouts::quorum_grace(context.timing().lease);
        let lifetime = leading.as_mut().map(|leading| leading.lifetime(&now, monotonic, grace));
        if lifetime.is_none_or(|lifetime| lifetime == TermLifetime::Expired) {
            stop_term(&context, leading.take()).await;
            let ready = warm_cache.take().unwrap_or_else(|| WarmCache::start(context.clone()));
            if now.is_leader {
                let context = context.in_term(now.term);
                leading = Some(start_term(&context, now.term, ready, std::mem::take(&mut compared)));
            } else {
                warm_cache = Some(ready);
            }
        }
        let limit = async {
            match lifetime {
                Some(TermLifetime::Limited(left)) => tokio::time::sleep(left.to_std()).await,
                Some(TermLifetime::Unlimited | TermLifetime::Expired) | None => std::future::pending().await,
            }
        };
        let finished = async {
            match leading.as_mut() {
                Some(leading) => {
                    let _ = (&mut leading.controller).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => break,
            () = limit => {}
            changed = leadership.changed() => if changed.is_err() { break },
            () = finished => {
                // The controller failed, or saw the end of the term before this watch did. Check the leadership again.
                if let Some(ended) = leading.take() {
                    context.term.store(None);
                    ended.handle.ended.cancel();
                }
            }
        }
    }
    stop_term(&context, leading.take()).await;
}

/// The controller waits for the sessions of `awaited`.
fn start_term(context: &Arc<Context>, term: u64, mut warm_cache: WarmCache, awaited: Vec<NodeId>) -> LeaderTerm {
    let (handle, reports) = TermHandle::new(term);
    let handle = Arc::new(handle);
    let runner = Runner::new(context, &handle);
    let fan_out = fan_out_changes(context.clone(), handle.clone());
    task::spawn(runner.clone().supervise("fan-out", fan_out.boxed()));
    context.term.store(Some(handle.clone()));
    context.term_started.send_replace(term);
    let own_context = context.clone();
    let own_handle = handle.clone();
    let own_runner = runner.clone();
    let leading = async move {
        if !awaited.is_empty() {
            recovery::await_sessions(&own_handle, awaited).await;
            // The earlier one may not have seen the last registration yet.
            warm_cache = WarmCache::start(own_context.clone());
        }
        lead(own_context, own_handle, reports, warm_cache, own_runner).await;
    };
    let controller = task::spawn(runner.clone().supervise(CONTROLLER, leading.boxed()));
    tasks::start_all(&runner);
    LeaderTerm {
        handle,
        controller,
        quorum_lost_at: None,
    }
}

async fn stop_term(context: &Context, leading: Option<LeaderTerm>) {
    let Some(leading) = leading else { return };
    context.term.store(None);
    leading.handle.ended.cancel();
    if let Err(error) = leading.controller.await {
        tracing::error!(%error, "controller task failed");
    }
}

#[cfg(test)]
mod partition;

#[cfg(test)]
mod task_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::ServerId;
    use gantry_raft::Leader;

    fn seen(term: u64, is_leader: bool, leader: Option<u64>) -> Leadership {
        let leader = leader.map(|id| Leader {
            id: ServerId(id),
            address: String::new(),
        });
        Leadership {
            term,
            leader,
            is_leader,
        }
    }

    #[test]
    fn term_survives_only_a_temporary_quorum_loss() {
        for (now, expected) in [
            (seen(3, true, Some(1)), LeadershipStatus::Leader),
            (seen(3, false, None), LeadershipStatus::QuorumLost),
            (seen(3, false, Some(2)), LeadershipStatus::Deposed),
            (seen(4, false, None), LeadershipStatus::Deposed),
            (seen(4, false, Some(2)), LeadershipStatus::Deposed),
            (seen(4, true, Some(1)), LeadershipStatus::Deposed),
        ] {
            assert_eq!(leadership_status(&now, 3), expected, "{now:?}");
        }
    }

    #[test]
    fn quorum_grace_period_counts_from_the_loss() {
        let since = DurationMs(1_000);
        assert_eq!(
            remaining(since, DurationMs(1_000), DurationMs(50)),
            Some(DurationMs(50))
        );
        assert_eq!(remaining(since, DurationMs(1_049), DurationMs(50)), Some(DurationMs(1)));
        assert_eq!(remaining(since, DurationMs(1_050), DurationMs(50)), None);
        assert_eq!(remaining(since, DurationMs(9_999), DurationMs(50)), None);
    }
}
