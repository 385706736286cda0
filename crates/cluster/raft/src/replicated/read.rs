//! Linearizable reads (ReadIndex, Ongaro's dissertation, section 6.4).

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gantry_state::State;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{ReadPolicy, ServerState};

use crate::replicated::Inner;
use crate::replicated::leader::{Deadline, LeaderRequest, Routed};
use crate::wire::{Attempt, Forwarded, LeaderHint, Request, Response};
use crate::{ReadError, Replicated};

#[derive(Clone)]
pub struct ReadIndex {}

impl LeaderRequest for ReadIndex {
    const RETRY_AFTER: Option<Duration> = Some(Duration::from_secs(2));
    type Response = u64;
    type Failure = Infallible;

    fn forwarded(self, timeout_ms: u64) -> Request {
        Request::ReadIndex(Forwarded {
            timeout_ms,
            request: (),
        })
    }

    fn attempt_in(response: Response) -> Option<Attempt<u64, Infallible>> {
        let Response::ReadIndex(attempt) = response else {
            return None;
        };
        Some(attempt)
    }

    /// Does not rely on the lease: a majority confirms leadership after the read was requested, so clocks play no part.
    async fn attempt(self, inner: &Inner, timeout: Duration) -> Attempt<u64, Infallible> {
        let confirmed = inner.raft.get_read_log_id(ReadPolicy::ReadIndex);
        match tokio::time::timeout(timeout, confirmed).await {
            Ok(Ok((read, _))) => Attempt::Done(read.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Attempt::Redirect(LeaderHint::of(forward))
            }
            Ok(Err(_)) | Err(_) => Attempt::Redirect(None),
        }
    }
}

/// The result of a batched ReadIndex round.
#[derive(Debug, Clone)]
pub enum ReadIndexResult {
    Index(u64),
    NoLeader,
    Stopped(String),
}

impl Replicated {
    /// Returns a state that includes every write acknowledged anywhere before this call.
    ///
    /// # Errors
    /// Fails if no leader confirmed the read with a majority in time. Never returns a stale state.
    pub async fn linearizable(&self) -> Result<State, ReadError> {
        if self.inner.is_sole_and_current() {
            tokio::task::coop::consume_budget().await;
            return Ok(self.state());
        }
        let waited_ms = self.inner.options.deadline_ms;
        let timeout = Duration::from_millis(waited_ms);
        let deadline = Deadline::after(timeout);
        let timed_out = || ReadError::NoLeader { waited_ms };
        match tokio::time::timeout(timeout, self.confirmed()).await {
            Ok(ReadIndexResult::Index(index)) if self.inner.wait_applied(index, deadline.remaining()).await => {
                Ok(self.state())
            }
            Ok(ReadIndexResult::Index(_) | ReadIndexResult::NoLeader) | Err(_) => Err(timed_out()),
            Ok(ReadIndexResult::Stopped(reason)) => Err(ReadError::Stopped { reason }),
        }
    }

    /// Returns a state with everything that this server has committed as leader, and its term; `None` if it is not the
    /// leader. No quorum is consulted, so another server may lead by now. Use it only to decide a write that requires
    /// this term, whose commit proves that the leader had not changed.
    pub async fn as_leader(&self) -> Option<(State, u64)> {
        let timeout = Duration::from_millis(self.inner.options.heartbeat_ms);
        let lease_read = self.inner.raft.get_read_log_id(ReadPolicy::LeaseRead);
        let (read, _) = tokio::time::timeout(timeout, lease_read).await.ok()?.ok()?;
        let is_applied = self.inner.wait_applied(read.index(), timeout).await;
        is_applied.then(|| (self.state(), read.committed_leader_id().term))
    }

    /// Returns an index that a majority confirmed after this call. Concurrent callers share one round.
    pub(crate) async fn confirmed(&self) -> ReadIndexResult {
        let receiver = self.inner.read_batcher.join();
        // On a busy server, the other ready tasks of this thread join the same round.
        tokio::task::yield_now().await;
        if self.inner.read_batcher.should_run() {
            // Run in a separate task, so that a cancelled caller does not block the others.
            let inner = self.inner.clone();
            self.inner
                .spawn(async move { inner.read_batcher.run(|| inner.confirm()).await });
        }
        receiver
            .await
            .unwrap_or_else(|_| ReadIndexResult::Stopped("the server was shut down".to_string()))
    }
}

impl Inner {
    /// Returns whether a read needs no round, because this server leads a cluster without another voter or learner. It publishes each
    /// write before it acknowledges it, so it stays current once it has applied the entries from before its term or its start.
    fn is_sole_and_current(&self) -> bool {
        let sole = self.metrics(|metrics| {
            let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
            let is_sole = metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id);
            (leads && is_sole).then_some((metrics.current_term, metrics.last_log_index))
        });
        let Some((term, Some(last_index))) = sole else {
            return false;
        };
        if term > 0 && self.caught_up_in.load(Ordering::Acquire) == term {
            return true;
        }
        let is_current = self.feed.shared_state().revision() >= last_index;
        if is_current {
            self.caught_up_in.fetch_max(term, Ordering::Release);
        }
        is_current
    }

    async fn confirm(&self) -> ReadIndexResult {
        let timeout = Duration::from_millis(self.options.deadline_ms);
        match self.route_to_leader(ReadIndex {}, timeout).await {
            Routed::Done(index) => ReadIndexResult::Index(index),
            Routed::NoLeader | Routed::Unknown(_) => ReadIndexResult::NoLeader,
            Routed::Failed(never) => match never {},
            Routed::Stopped(reason) => ReadIndexResult::Stopped(reason),
        }
    }
}
