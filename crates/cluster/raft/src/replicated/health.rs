//! Whether this server has a quorum, and which followers lag.
//!
//! **Invariant:** health is measured when it is requested. A follower remembers its last leader until another is elected, and a
//! leader without a majority still sends heartbeats, so neither proves a quorum.

use std::time::Duration;

use gantry_model::ServerId;
use openraft::async_runtime::WatchReceiver as _;

use crate::replicated::leader::Deadline;
use crate::replicated::read::ReadIndexResult;
use crate::{Member, Replicated};

/// The health of one server. The default has no quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Health {
    /// The leader, if a majority has just confirmed it to this server.
    pub leader: Option<ServerId>,
    /// Committed entries that this server has not applied in time; 0 without a quorum.
    pub lag: u64,
}

impl Health {
    /// Whether this server reaches a leader that a majority follows.
    #[must_use]
    pub const fn has_quorum(&self) -> bool {
        self.leader.is_some()
    }
}

impl Replicated {
    /// Measures this server's health with a ReadIndex round, which concurrent callers share. Returns within `timeout`.
    pub async fn health(&self, timeout: Duration) -> Health {
        let deadline = Deadline::after(timeout);
        let Ok(ReadIndexResult::Index(index)) = tokio::time::timeout(timeout, self.confirmed()).await else {
            return Health::default();
        };
        self.inner.wait_applied(index, deadline.remaining()).await;
        Health {
            leader: self.inner.metrics(|metrics| metrics.current_leader).map(ServerId),
            lag: index.saturating_sub(self.shared_state().revision()),
        }
    }

    /// Completes once the Raft task has handled a request and, if committed entries are waiting, one of them is applied. Needs no
    /// other server.
    pub async fn progress(&self) {
        // A stopped Raft is reported by `Replicated::stopped`.
        drop(self.is_member().await);
        let applied = || {
            self.inner
                .metrics(|metrics| metrics.last_applied.as_ref().map(|id| id.index))
        };
        let committed = self
            .inner
            .metrics(|metrics| metrics.local_committed.as_ref().map(|id| id.index));
        let before = applied();
        let mut metrics = self.inner.raft.metrics();
        while before < committed && applied() == before && metrics.changed().await.is_ok() {}
    }

    /// Returns the servers that respond, but do not store the entries committed so far within `timeout`. Only the leader knows them.
    pub async fn lagging(&self, timeout: Duration) -> Vec<ServerId> {
        let committed = self.shared_state().revision();
        let behind = || -> Vec<ServerId> {
            let is_behind = |member: &Member| {
                member.reachable == Some(true) && member.matched.is_some_and(|matched| matched < committed)
            };
            let servers = self.members().servers.into_iter();
            servers.filter(is_behind).map(|member| member.id).collect()
        };
        let mut metrics = self.inner.raft.metrics();
        let caught_up = async { while !behind().is_empty() && metrics.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(timeout, caught_up).await;
        behind()
    }
}
