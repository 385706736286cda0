//! Online membership changes and leadership transfer.
//!
//! Each change describes a desired state ("be a voter"), so it is idempotent and can be retried across leader changes.
//! The leader is never removed or demoted while it leads: it transfers leadership first, and its successor applies the
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gantry_model::ServerId;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use crate::members::{Members, Voting};
use crate::replicated::Inner;
use crate::replicated::leader::{Deadline, LeaderRequest, Routed};
use crate::types::{Metrics, ServerAddress};
use crate::wire::{Attempt, Change, Forwarded, LeaderHint, Request, Response};
use crate::{ChangeError, Replicated};

/// Maximum lag in entries for promoting a learner; a fraction of a second of a busy log.
const PROMOTE_LAG_MAX: u64 = 1000;

/// Time for a successor to catch up and be elected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

type ChangeAttempt = Attempt<(), ChangeError>;

impl LeaderRequest for Change {
    const RETRY_AFTER: Option<Duration> = Some(Duration::from_secs(15));
    type Response = ();
    type Failure = ChangeError;

    fn forwarded(self, timeout_ms: u64) -> Request {
        Request::ChangeMembers(Forwarded {
            timeout_ms,
            request: self,
        })
    }

    fn attempt_in(response: Response) -> Option<ChangeAttempt> {
        let Response::ChangeMembers(attempt) = response else {
            return None;
        };
        Some(attempt)
    }

    async fn attempt(self, inner: &Inner, timeout: Duration) -> ChangeAttempt {
        let deadline = Deadline::after(timeout);
        let work = async {
            match inner.raft.as_leader() {
                Err(forward) => Attempt::Redirect(LeaderHint::of(forward)),
                Ok(_) => inner.change_as_leader(self, deadline).await,
            }
        };
        let unknown = |_| Attempt::Unknown("the servers did not reach consensus in time".to_string());
        tokio::time::timeout(timeout, work).await.unwrap_or_else(unknown)
    }
}

impl Replicated {
    /// Adds a server as a learner, or updates its address.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn add_server(&self, id: ServerId, address: impl Into<String>) -> Result<(), ChangeError> {
        let address = address.into();
        self.change(Change::Add { id: id.0, address }).await
    }

    /// Promotes a learner to voter once it has caught up.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn promote_learner(&self, id: ServerId) -> Result<(), ChangeError> {
        self.change(Change::Promote { id: id.0 }).await
    }

    /// Demotes a voter to learner.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn demote(&self, id: ServerId) -> Result<(), ChangeError> {
        self.change(Change::Demote { id: id.0 }).await
    }

    /// Removes a server from the cluster. Succeeds if it is not a member.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn remove(&self, id: ServerId) -> Result<(), ChangeError> {
        self.change(Change::Remove { id: id.0 }).await
    }

    /// Transfers leadership to the given voter, or to the most up-to-date one.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn transfer_leader(&self, to: Option<ServerId>) -> Result<(), ChangeError> {
        let from = self.inner.known_leader().map_or(0, |leader| leader.id);
        let to = to.map(|to| to.0);
        self.change(Change::Transfer { to, from }).await
    }

    async fn change(&self, change: Change) -> Result<(), ChangeError> {
        let waited_ms = self.inner.options.change_deadline_ms;
        match self
            .inner
            .route_to_leader(change, Duration::from_millis(waited_ms))
            .await
        {
            Routed::Done(()) => Ok(()),
            Routed::Failed(error) => Err(error),
            Routed::NoLeader | Routed::Unknown(_) => Err(ChangeError::NoLeader { waited_ms }),
            Routed::Stopped(reason) => Err(ChangeError::Stopped(reason)),
        }
    }
}

impl Inner {
    async fn change_as_leader(&self, change: Change, deadline: Deadline) -> ChangeAttempt {
        if self.metrics(|metrics| metrics.membership_config.get_joint_config().len() > 1) {
            // A joint configuration left by a leader that failed mid-change. Finish that change, then retry.
            let finished = self.write_members(ChangeMembers::AddVoterIds(BTreeSet::new())).await;
            return match finished {
                Attempt::Done(()) => Attempt::Redirect(None),
                other => other,
            };
        }
        let members = self.current_members();
        match change {
            Change::Add { id, address } => self.add(&members, id, address).await,
            Change::Promote { id } => self.promote_learner(&members, id, deadline).await,
            Change::Demote { id } => match members.get(ServerId(id)).map(|member| member.voting) {
                None => Attempt::Failed(ChangeError::NotFound(ServerId(id))),
                Some(Voting::Learner) => Attempt::Done(()),
                Some(Voting::Voter) => self.remove_voter(&members, id, true).await,
            },
            Change::Remove { id } => match members.get(ServerId(id)).map(|member| member.voting) {
                None => Attempt::Done(()),
                Some(Voting::Learner) => self.write_members(ChangeMembers::RemoveNodes([id].into())).await,
                Some(Voting::Voter) => self.remove_voter(&members, id, false).await,
            },
            // The leader at the time of the request no longer leads, so an earlier attempt succeeded.
            Change::Transfer { to: None, from } if from != 0 && from != self.options.id.0 => Attempt::Done(()),
            Change::Transfer { to, .. } => self.transfer(&members, to).await,
        }
    }

    async fn add(&self, members: &Members, id: u64, address: String) -> ChangeAttempt {
        let node = BTreeMap::from([(
            id,
            ServerAddress {
                address: address.clone(),
            },
        )]);
        match members.get(ServerId(id)) {
            Some(member) if member.address == address => Attempt::Done(()),
            Some(_) => self.write_members(ChangeMembers::SetNodes(node)).await,
            None => self.write_members(ChangeMembers::AddNodes(node)).await,
        }
    }

    async fn promote_learner(&self, members: &Members, id: u64, deadline: Deadline) -> ChangeAttempt {
        let server_id = ServerId(id);
        match members.get(server_id).map(|member| member.voting) {
            None => return Attempt::Failed(ChangeError::NotFound(server_id)),
            Some(Voting::Voter) => return Attempt::Done(()),
            Some(Voting::Learner) => {}
        }
        let caught_up = |metrics: &Metrics| lag(metrics, id).is_none_or(|behind| behind <= PROMOTE_LAG_MAX);
        // Wait slightly less than the remaining time, so that the response still reaches the caller.
        let timeout = deadline.remaining().mul_f32(0.8);
        if !self.wait_for(caught_up, timeout).await {
            let behind = self.metrics(|metrics| lag(metrics, id)).unwrap_or_default();
            return Attempt::Failed(ChangeError::Lagging {
                id: server_id,
                lag: behind,
            });
        }
        self.write_members(ChangeMembers::AddVoterIds([id].into())).await
    }

    /// Removes a voter; the server stays as a learner if `retain` is set.
    async fn remove_voter(&self, members: &Members, id: u64, retain: bool) -> ChangeAttempt {
        if members.voters().count() == 1 {
            return Attempt::Failed(ChangeError::LastVoter(ServerId(id)));
        }
        if id == self.options.id.0 {
            return match self.transfer(members, None).await {
                Attempt::Done(()) => Attempt::Redirect(self.known_leader()),
                other => other,
            };
        }
        let change = ChangeMembers::RemoveVoters([id].into());
        self.write(change, retain).await
    }

    async fn transfer(&self, members: &Members, to: Option<u64>) -> ChangeAttempt {
        let this = self.options.id;
        if to == Some(this.0) {
            return Attempt::Done(());
        }
        let successor = match to {
            None => most_up_to_date(members, this),
            Some(to) => match members.get(ServerId(to)).map(|member| member.voting) {
                None => return Attempt::Failed(ChangeError::NotFound(ServerId(to))),
                Some(Voting::Learner) => return Attempt::Failed(ChangeError::NotVoter(ServerId(to))),
                Some(Voting::Voter) => members
                    .get(ServerId(to))
                    .filter(|member| member.reachable == Some(true))
                    .map(|_| to),
            },
        };
        let Some(successor) = successor else {
            return Attempt::Failed(ChangeError::NoSuccessor);
        };
        // The leader accepts no writes during the transfer, so the successor must be nearly caught up.
        let caught_up = |metrics: &Metrics| lag(metrics, successor).is_none_or(|behind| behind <= PROMOTE_LAG_MAX);
        if !self.wait_for(caught_up, TRANSFER_TIMEOUT).await {
            return Attempt::Failed(ChangeError::NoSuccessor);
        }
        if let Err(error) = self.raft.trigger().transfer_leader(successor).await {
            return Attempt::Failed(ChangeError::Stopped(error.to_string()));
        }
        let transferred = |metrics: &Metrics| metrics.current_leader.is_some_and(|leader| leader != this.0);
        if self.wait_for(transferred, TRANSFER_TIMEOUT).await {
            Attempt::Done(())
        } else {
            Attempt::Failed(ChangeError::NoSuccessor)
        }
    }

    async fn write_members(&self, change: ChangeMembers<u64, ServerAddress>) -> ChangeAttempt {
        self.write(change, true).await
    }

    async fn write(&self, change: ChangeMembers<u64, ServerAddress>, retain: bool) -> ChangeAttempt {
        match self.raft.change_membership(change, retain).await {
            Ok(written) => {
                // The next change is decided on the metrics, which may lag behind the response.
                let seen = |metrics: &Metrics| *metrics.membership_config.log_id() >= Some(written.log_id);
                self.wait_for(seen, TRANSFER_TIMEOUT).await;
                Attempt::Done(())
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Attempt::Redirect(LeaderHint::of(forward))
            }
            // Another change, or the first entry of this term, is not committed yet.
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ))) => Attempt::Redirect(None),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                Attempt::Failed(ChangeError::Rejected(error.to_string()))
            }
            Err(error) => Attempt::Unknown(error.to_string()),
        }
    }

    /// Waits until the metrics satisfy a condition. Returns whether they did within the timeout.
    pub async fn wait_for(&self, condition: impl Fn(&Metrics) -> bool, timeout: Duration) -> bool {
        let mut metrics = self.raft.metrics();
        let work = async {
            loop {
                if condition(&metrics.borrow_watched()) {
                    return true;
                }
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
        };
        tokio::time::timeout(timeout, work).await.unwrap_or(false)
    }
}

/// Returns a server's lag in entries. Returns `None` if this server is not the leader, so that callers stop waiting.
fn lag(metrics: &Metrics, id: u64) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    let matched = replication
        .get(&id)
        .copied()
        .flatten()
        .map_or(0, |matched| matched.index);
    Some(metrics.last_log_index.unwrap_or_default().saturating_sub(matched))
}

fn most_up_to_date(members: &Members, this: ServerId) -> Option<u64> {
    let others = members
        .voters()
        .filter(|member| member.id != this && member.reachable == Some(true));
    others.max_by_key(|member| member.matched).map(|member| member.id.0)
}
