//! The task of a recovering server, and the votes that it grants meanwhile. See `recovery`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_blocking;

use crate::recovery::Stage;
use crate::replicated::Inner;
use crate::transport::Peer;
use crate::types::Vote;
use crate::wire::{Request, Response, VoteRequest, VoteResponse};
use crate::{HandleError, Replicated, clock};

/// How long each round waits for a leader, and then for the other voters. A leader retries an unreachable server twice a second.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// The remedy is logged once in this many rounds.
const ROUNDS_PER_WARNING: u32 = 20;

/// No server has this ID, so a vote for it only uses up the term.
const NO_CANDIDATE: u64 = 0;

/// Returns a pre-vote that is never granted. Its response has the voter's term and last entry.
fn probe() -> VoteRequest {
    VoteRequest::new(Vote::new(0, NO_CANDIDATE), None)
}

fn term(response: &VoteResponse) -> u64 {
    response.vote.leader_id.term
}

/// Runs until the server has recovered or stopped.
pub async fn run(inner: Weak<Inner>) {
    tracing::warn!("the Raft directory is a copy or was lost; this server catches up before it votes");
    for round in 1_u32.. {
        let Some(inner) = inner.upgrade().filter(|inner| inner.stopped().is_none()) else {
            return;
        };
        let server = Replicated { inner };
        let appends = || server.inner.appends_received.load(Ordering::Relaxed);
        let before = appends();
        let read = tokio::time::timeout(ROUND_TIMEOUT, server.linearizable()).await;
        if matches!(read, Ok(Ok(_))) {
            return complete(server.inner).await;
        }
        if appends() != before {
            continue;
        }
        if server.inner.find_floor().await.is_none() && round % ROUNDS_PER_WARNING == 2 {
            tracing::warn!(
                "this server may have lost acknowledged writes, and waits for a leader or the other servers: start them. If its data \
                 is certainly the newest that it had, delete {} and restart it. If they are lost, see --force-new-cluster",
                server.inner.recovery.origin.display()
            );
        }
    }
}

async fn complete(inner: Arc<Inner>) {
    inner.raft.runtime_config().elect(true);
    match spawn_blocking(move || inner.recovery.complete()).await {
        Ok(Ok(())) => tracing::info!("caught up with the leader; this server votes again"),
        Ok(Err(error)) => tracing::warn!(%error, "failed to record that this server has caught up"),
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
        Ok(Some(VoteResponse {
            vote_granted: false,
            ..own
        }))
    }

    /// Asks the other voters for their terms and last entries. Returns `None` if too few respond.
    async fn find_floor(&self) -> Option<()> {
        let members = self.current_members();
        let others = members.voters().filter(|voter| voter.id != self.options.id);
        let peers: Vec<Peer> = others
            .map(|voter| Peer {
                id: voter.id,
                address: voter.address.clone(),
            })
            .collect();
        let mut requests = Vec::new();
        for peer in &peers {
            requests.push(self.ask(peer));
        }
        let responses: Vec<VoteResponse> = join_all(requests).await.into_iter().flatten().collect();
        // A majority has at least half of the voters, rounded down, besides this server. Fewer than that may be missing.
        let voters = members.voters().count();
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
