//! The leader compares the servers' checksums of the state, and makes a minority that differs rebuild. See `docs/design/faults.md`.
//!
//! For example, servers A, B and C have the checksums 7, 9 and 9 at index 120. A, even if it leads, then stops serving, exports
//! its differing objects and fetches the state again (`repairs`). If C does not respond, nothing shows whether A or B is right, so the
//! difference is only reported.
//!
//! **Invariant:** a server rebuilds only if a majority of the voters has the same other checksum at the same index. The cluster
//! version is part of the state, so those servers also use the same encoding.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gantry_model::ServerId;
use gantry_proto::api::StateComparison;
use gantry_proto::internal::raft_client::RaftClient;
use gantry_proto::internal::{ReportMinorityRequest, StateChecksumRequest};
use gantry_raft::{Checksum, Member, Members, Voting};
use gantry_rpc::Remote;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::context::Context;

/// Time between two comparisons while the state changes. Each server keeps the replaced objects of this period in memory.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time between two comparisons of a state that does not change. A server may have restarted with other files.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// How long a server waits for the entry at which it is compared.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of a request. A server that needs longer for its first checksum completes it for a later round.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// One server's checksum at the compared index.
#[derive(Debug, Clone, Copy)]
struct Sample {
    server: ServerId,
    is_voter: bool,
    value: u64,
}

/// The outcome of a comparison.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    /// The servers with the checksum that most voters have.
    agreeing: Vec<ServerId>,
    differing: Vec<ServerId>,
    /// Whether `agreeing` has a majority of all voters, including those that were not compared.
    has_majority: bool,
}

/// Compares the servers whenever this one leads. Returns when Raft has stopped.
pub async fn run(context: Arc<Context>) {
    let mut leadership = context.raft.leadership();
    let mut revision = context.raft.revision();
    while leadership.wait_for(|seen| seen.is_leader).await.is_ok() {
        revision.mark_unchanged();
        let comparison = compare(&context).await;
        let servers = context.raft.members().servers.len();
        let is_settled = servers == 1 || comparison.is_some_and(|comparison| comparison.agreeing.len() == servers);
        sleep(INTERVAL).await;
        if is_settled {
            let _ = timeout(IDLE_INTERVAL, revision.changed()).await;
        }
    }
}

/// Compares the servers at this one's index, and acts on the result. Returns `None` unless this server leads and has peers.
pub async fn compare(context: &Context) -> Option<StateComparison> {
    // A server cannot go back to an earlier index, so comparisons must not overtake each other.
    let _running = context.comparisons.running.lock().await;
    let members = context.raft.members();
    if members.servers.len() < 2 || !context.raft.leadership().borrow().is_leader {
        context.comparisons.last.store(None);
        return None;
    }
    let index = context.raft.shared_state().revision();
    let mut requests = Vec::new();
    for member in members.servers.iter().filter(|member| member.reachable != Some(false)) {
        requests.push(sample(context, member, index));
    }
    let samples: Vec<Sample> = join_all(requests).await.into_iter().flatten().collect();
    let verdict = judge(&samples, members.voters().count());
    let names = |servers: &[ServerId]| servers.iter().map(ToString::to_string).collect();
    let comparison = StateComparison {
        index,
        agreeing: names(&verdict.agreeing),
        differing: names(&verdict.differing),
        has_majority: verdict.has_majority,
    };
    let previous = context.comparisons.last.swap(Some(Arc::new(comparison.clone())));
    if !comparison.differing.is_empty() && previous.is_none_or(|previous| previous.differing != comparison.differing) {
        tracing::error!(?comparison, "the states of the servers differ");
    }
    if verdict.has_majority {
        for sample in samples
            .iter()
            .filter(|sample| verdict.differing.contains(&sample.server))
        {
            report_minority(context, &members, *sample, index, verdict.agreeing[0]).await;
        }
    }
    Some(comparison)
}

/// Returns a server's checksum, or `None` if it does not deliver one in time.
async fn sample(context: &Context, member: &Member, index: u64) -> Option<Sample> {
    let value = if member.id == context.server {
        let own = timeout(REQUEST_TIMEOUT, context.raft.checksum_at(index, APPLY_TIMEOUT)).await;
        own.ok()?.ok()??.value
    } else {
        let mut client = client(context, member);
        let reply = timeout(REQUEST_TIMEOUT, client.state_checksum(StateChecksumRequest { index })).await;
        reply.ok()?.ok()?.into_inner().checksum?
    };
    Some(Sample {
        server: member.id,
        is_voter: member.voting == Voting::Voter,
        value,
    })
}

fn judge(samples: &[Sample], voters: usize) -> Verdict {
    let votes = |value: u64| {
        let is_vote = |sample: &&Sample| sample.is_voter && sample.value == value;
        samples.iter().filter(is_vote).count()
    };
    let common = samples
        .iter()
        .map(|sample| sample.value)
        .max_by_key(|value| votes(*value));
    let mut verdict = Verdict {
        agreeing: Vec::new(),
        differing: Vec::new(),
        has_majority: common.is_some_and(|value| votes(value) > voters / 2),
    };
    for sample in samples {
        if Some(sample.value) == common {
            verdict.agreeing.push(sample.server);
        } else {
            verdict.differing.push(sample.server);
        }
    }
    verdict
}

/// Reports to a server that a majority, which includes `peer`, differs from it. After a failure, the next comparison repeats that.
async fn report_minority(context: &Context, members: &Members, sample: Sample, index: u64, peer: ServerId) {
    let value = sample.value;
    if sample.server == context.server {
        return context.raft.report_minority(Checksum { index, value }, peer).await;
    }
    let Some(member) = members.get(sample.server) else {
        return;
    };
    let request = ReportMinorityRequest {
        index,
        checksum: value,
        peer: peer.0,
    };
    let _ = timeout(REQUEST_TIMEOUT, client(context, member).report_minority(request)).await;
}

/// Returns a client whose connection accepts only that server's certificate.
pub fn client(context: &Context, member: &Member) -> RaftClient<Channel> {
    let address = context.peer_addresses.resolve(member.id, &member.address);
    RaftClient::new(context.channels.channel(&address, Remote::Server(member.id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the differing servers, numbered from 1, if there is a majority. Servers beyond `voters` are learners.
    fn minority(values: &[u64], voters: usize) -> Option<Vec<u64>> {
        let mut samples = Vec::new();
        for (position, value) in values.iter().enumerate() {
            samples.push(Sample {
                server: ServerId(position as u64 + 1),
                is_voter: position < voters,
                value: *value,
            });
        }
        let verdict = judge(&samples, voters);
        let differing = verdict.differing.iter().map(|server| server.0).collect();
        verdict.has_majority.then_some(differing)
    }

    #[test]
    fn only_a_majority_of_all_voters_decides() {
        assert_eq!(minority(&[9, 9, 9], 3), Some(vec![]));
        assert_eq!(minority(&[7, 9, 9], 3), Some(vec![1]));
        assert_eq!(minority(&[9, 7, 9, 8, 9], 5), Some(vec![2, 4]));
        assert_eq!(minority(&[7, 8, 9], 3), None);
        assert_eq!(minority(&[7, 9], 3), None);
        assert_eq!(minority(&[7, 9], 2), None);
        assert_eq!(minority(&[7, 9, 9], 5), None);
        assert_eq!(minority(&[7, 9, 9], 1), Some(vec![2, 3]));
        assert_eq!(minority(&[], 3), None);
    }
}
