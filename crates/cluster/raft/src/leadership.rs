//! This server's view of the leadership, and whether it may act as the leader.
//!
//! **Invariant:** `is_leader` is true only after this server has applied an entry of its own term, and therefore all
//! earlier entries.
//! **Invariant:** a leader that loses its quorum reports that before another can be elected. Its lease, measured from
//! the sending of the last heartbeat that a majority acknowledged, is no longer than the time for which that majority
//! elects no other leader. A lease that the cluster's election timeout lengthens may outlast that time on servers that have not
//! applied the setting, which `ClusterConfig::inherited_lease` allows for.

use std::time::Duration;

use gantry_model::ServerId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, ServerState};
use tokio::sync::watch;

use crate::clock;
use crate::machine::StateMachine;
use crate::types::{Metrics, TypeConfig};

/// The current leadership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The newest term this server knows of.
    pub term: u64,
    /// The leader of that term, while it is known and believed to be active.
    pub leader: Option<Leader>,
    /// Whether this server is that leader, holds its lease and has applied all entries before its term.
    pub is_leader: bool,
}

/// The leader's id and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// Server id.
    pub id: ServerId,
    /// The leader's address; empty if it is no longer a member.
    pub address: String,
}

/// Keeps `published` up to date until Raft stops.
pub async fn follow(mut metrics: WatchReceiverOf<TypeConfig, Metrics>, published: watch::Sender<Leadership>) {
    loop {
        let (seen, lease_left, stopped) = {
            let metrics = metrics.borrow_watched();
            let lease = clock::configured();
            // Before the observation, so that a lease that it finds valid has time left.
            let left = metrics
                .last_quorum_acked
                .map(|at| lease.saturating_sub(at.real_elapsed()));
            (observe(&metrics, lease), left, metrics.running_state.is_err())
        };
        publish(&published, seen, stopped);
        if stopped {
            return;
        }
        // A lease expires without any event.
        let ended = match lease_left.filter(|left| !left.is_zero()) {
            Some(left) => matches!(tokio::time::timeout(left, metrics.changed()).await, Ok(Err(_))),
            None => metrics.changed().await.is_err(),
        };
        if ended {
            let seen = published.borrow().clone();
            return publish(&published, seen, true);
        }
    }
}

/// Sends the heartbeats while Raft's clock is slowed, since the clocks of the followers may not be, and lets the clock return to its
/// speed after an election. Runs until Raft stops.
pub async fn pace(raft: Raft<TypeConfig, StateMachine>, heartbeat_ms: u64) {
    let metrics = raft.metrics();
    loop {
        tokio::time::sleep(Duration::from_millis(heartbeat_ms)).await;
        if !clock::is_slowed() {
            continue;
        }
        let (leads, has_leader) = {
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader, metrics.current_leader.is_some())
        };
        if has_leader {
            clock::relax();
        }
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

fn publish(published: &watch::Sender<Leadership>, seen: Leadership, stopped: bool) {
    let seen = if stopped {
        Leadership {
            term: seen.term,
            ..Leadership::default()
        }
    } else {
        seen
    };
    published.send_if_modified(|current| {
        let differs = *current != seen;
        *current = seen;
        differs
    });
}

fn observe(metrics: &Metrics, lease: Duration) -> Leadership {
    let leads = metrics.state == ServerState::Leader;
    let holds_lease = leads && holds_lease(metrics, lease);
    let leader = metrics
        .current_leader
        .filter(|leader| *leader != metrics.id || holds_lease);
    let term = metrics.current_term;
    let applied_own = metrics
        .last_applied
        .is_some_and(|applied| applied.committed_leader_id().term == term);
    Leadership {
        term,
        leader: leader.map(|id| Leader {
            id: ServerId(id),
            address: address_of(metrics, id).unwrap_or_default(),
        }),
        is_leader: holds_lease && applied_own,
    }
}

fn holds_lease(metrics: &Metrics, lease: Duration) -> bool {
    metrics.last_quorum_acked.is_some_and(|at| at.real_elapsed() < lease) || is_only_voter(metrics)
}

fn is_only_voter(metrics: &Metrics) -> bool {
    let configs = metrics.membership_config.membership().get_joint_config();
    let mut voters = configs.iter().flatten().peekable();
    voters.peek().is_some() && voters.all(|voter| *voter == metrics.id)
}

pub fn address_of(metrics: &Metrics, id: u64) -> Option<String> {
    metrics.membership_config.get_node(&id).map(|node| node.address.clone())
}
