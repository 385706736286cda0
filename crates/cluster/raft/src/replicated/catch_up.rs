//! The task of a recovering server, and the votes that it grants meanwhile. See `recovery`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use gantry_model::ServerId;
use tokio::task::spawn_blocking;

use crate::recovery::Stage;
use crate::replicated::Inner;
use crate::transport::Peer;
use crate::types::{NO_CANDIDATE, StoredMembership, Vote};
use crate::wire::{Request, Response, VoteRequest, VoteResponse};
use crate::{HandleError, Replicated, clock};

/// How long each round waits for a leader, and then for the other voters. A leader retries an unreachable server twice a second.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// The remedy is logged once in this many rounds.
const ROUNDS_PER_WARNING: u32 = 20;

/// How long a server that has only rebooted waits for the voters that do not respond. Machines that are powered on together start their
/// servers at about the same time, and the cluster is without a leader for this long if one of them does not.
const PRECAUTION_TIMEOUT: Duration = Duration::from_secs(5);

/// How much longer it waits if they do respond, or a leader does. The wait must end, because the longest log may be that of a server which
/// cannot be elected.
const PRECAUTION_EXTENSION: Duration = Duration::from_secs(25);

/// Returns a pre-vote that is never granted. Its response has the voter's term and last entry.
fn probe() -> VoteRequest {
    VoteRequest::new(Vote::new(0, NO_CANDIDATE), None)
}

fn term(response: &VoteResponse) -> u64 {
    response.vote.leader_id.term
}

/// Runs until the server has recovered or stopped.
pub async fn run(inner: Weak<Inner>, is_precaution: bool) {
    if is_precaution {
        tracing::info!("the machine has rebooted; this server compares its log with the others before it votes");
        if !catch_up_in_time(&inner).await {
            tracing::info!("found no leader; this server trusts its own log, which is intact");
        }
    } else {
        tracing::warn!("the Raft directory is damaged, a copy or was lost; this server catches up before it votes");
        catch_up(&inner).await;
    }
    if let Some(inner) = inner.upgrade().filter(|inner| inner.stopped().is_none()) {
        complete(inner).await;
    }
}

/// Like [`catch_up`], within the timeouts of a precaution. Returns whether it has ended by itself.
async fn catch_up_in_time(inner: &Weak<Inner>) -> bool {
    let mut catching_up = std::pin::pin!(catch_up(inner));
    if tokio::time::timeout(PRECAUTION_TIMEOUT, &mut catching_up).await.is_ok() {
        return true;
    }
    let has_contact = inner.upgrade().is_some_and(|inner| {
        inner.recovery.stage() != Stage::Unknown || inner.appends_received.load(Ordering::Relaxed) > 0
    });
    has_contact && tokio::time::timeout(PRECAUTION_EXTENSION, catching_up).await.is_ok()
}

/// Returns when the server has applied everything that a leader has committed, or has stopped.
async fn catch_up(inner: &Weak<Inner>) {
    for round in 1_u32.. {
        let Some(inner) = inner.upgrade().filter(|inner| inner.stopped().is_none()) else {
            return;
        };
        let server = Replicated { inner, term: None };
        let appends = || server.inner.appends_received.load(Ordering::Relaxed);
        let before = appends();
        let read = tokio::time::timeout(ROUND_TIMEOUT, server.linearizable()).await;
        if matches!(read, Ok(Ok(_))) {
            return;
        }
        if appends() != before {
            continue;
        }
        server.inner.find_floor().await;
        if round % ROUNDS_PER_WARNING == 3 && !server.inner.recovery.is_precaution {
            tracing::warn!(
                "this server may have lost acknowledged writes, and waits for a leader or the other servers: start them. If its \
                 directory was only moved, delete {} and restart it. If the others are lost or damaged too, see --force-new-cluster",
                server.inner.recovery.origin.display()
            );
        }
    }
}

async fn complete(inner: Arc<Inner>) {
    inner.raft.runtime_config().elect(true);
    let completed = spawn_blocking(move || {
        // A shutdown may have released the directory.
        let Some(database) = inner.database.upgrade() else {
            return Ok(());
        };
        inner.recovery.complete()?;
        database.watermark.record_boot(&inner.options.boot)?;
        database.dir.delete_set_aside()
    });
    match completed.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => tracing::info!("this server votes again"),
        Err(error) => tracing::warn!(%error, "failed to record that this server has caught up"),
    }
}

impl Inner {
    /// Returns the response that refuses a vote or a pre-vote, unless this server may grant it.
    pub async fn withhold_vote(&self, request: &VoteRequest) -> Result<Option<VoteResponse>, HandleError> {
        if self.recovery.may_elect(request.last_log_id) {
            return Ok(None);
        }
        let own = self.raft.pre_vote(probe()).await;
        let own = own.map_err(|error| HandleError::Stopped(error.to_string()))?;
        // Another recovering server needs to know what this one has acknowledged, not what it still has.
        let acknowledged = self.recovery.acknowledged.filter(|_| request.vote == probe().vote);
        Ok(Some(VoteResponse {
            vote_granted: false,
            last_log_id: own.last_log_id.max(acknowledged),
            ..own
        }))
    }

    /// Asks the other voters for their terms and last entries. Returns `None` if too few respond.
    async fn find_floor(&self) -> Option<()> {
        let members = self.newest_members()?;
        let mut peers = Vec::new();
        for id in members.voter_ids().filter(|id| *id != self.options.id.0) {
            peers.push(Peer {
                id: ServerId(id),
                address: members.get_node(&id)?.address.clone(),
            });
        }
        let mut requests = Vec::new();
        for peer in &peers {
            requests.push(self.ask(peer));
        }
        let responses: Vec<VoteResponse> = join_all(requests).await.into_iter().flatten().collect();
        // A majority has at least half of the voters, rounded down, besides this server. Fewer than that may be missing.
        let voters = members.voter_ids().count();
        if voters == 0 || peers.len() - responses.len() >= (voters / 2).max(1) {
            return None;
        }
        let floor = responses.iter().filter_map(|response| response.last_log_id).max();
        let newest_term = responses.iter().map(term).max().unwrap_or_default();
        let own = self.raft.pre_vote(probe()).await.ok()?;
        // The first server is the only voter at the start of the log that another leader is resending.
        if peers.is_empty() && term(&own) > 0 && own.vote.leader_id.voted_for != self.options.id.0 {
            return None;
        }
        if self.recovery.stage() == Stage::Unknown && term(&own) < newest_term {
            let abstention = VoteRequest::new(Vote::new(newest_term, NO_CANDIDATE), own.last_log_id);
            let stored = self.raft.vote(abstention).await.ok()?;
            if term(&stored) < newest_term {
                return None;
            }
        }
        self.recovery.lower_floor(floor);
        if self.recovery.may_elect(own.last_log_id) {
            self.raft.runtime_config().elect(true);
        }
        Some(())
    }

    /// Returns the membership in the log, or that in the watermark if the log has lost it.
    fn newest_members(&self) -> Option<StoredMembership> {
        let logged = self.metrics(|metrics| StoredMembership::clone(&metrics.membership_config));
        let recorded = self.database.upgrade()?.watermark.record().members;
        Some(if recorded.log_id() > logged.log_id() {
            recorded
        } else {
            logged
        })
    }

    async fn ask(&self, peer: &Peer) -> Option<VoteResponse> {
        let call = self
            .transport
            .call(peer, Request::PreVote(probe()), clock::real(ROUND_TIMEOUT));
        let Response::Vote(response) = call.await.ok()? else {
            return None;
        };
        Some(response)
    }
}
