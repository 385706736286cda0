//! Collects the watches of endpoints from all servers, so that a drain needs no request to know whether it must wait for any.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use gantry_leader::watchers::Watch;
use gantry_model::{ApiError, ReplicaId, ServerId};
use gantry_proto::internal::AwaitWatchRequest;
use gantry_proto::internal::raft_client::RaftClient;
use gantry_rpc::Remote;
use tonic::transport::Channel;

use crate::context::term::TermHandle;
use crate::context::{Context, Timing, Watches};
use crate::runner::{Activation, Jobs, Next, Pause, Schedule, Task, Trigger};

/// Interval between rounds. A watched drain takes up to this much longer, and a watch that is younger may be missed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout of one request. A server that does not respond delays each round by this much.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps [`Watches::cluster`] up to date on all servers. The rounds pause while no server has or remembers a watch.
#[derive(Default)]
pub struct CollectWatches {
    /// The job that ends that pause.
    waiting: Jobs<()>,
}

#[tonic::async_trait]
impl Task for CollectWatches {
    fn schedule(&self) -> Schedule {
        Schedule::new("watches", Trigger::None).with_pause(Pause::fixed(POLL_INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        self.waiting = Jobs::default();
        let mut servers = term.servers.subscribe();
        let is_empty = || context.watches.cluster.load().watches().next().is_none();
        let was_empty = is_empty();
        let is_complete = collect(context, term).await;
        if !(was_empty && is_complete && is_empty()) {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let context = context.clone();
        self.waiting.spawn(activation, (), async move {
            tokio::select! {
                () = until_watched(&context) => {}
                Ok(()) = servers.changed() => {}
            }
        });
        Ok(Next::Idle)
    }
}

/// Completes when any server may have a watch.
async fn until_watched(context: &Context) {
    let mut calls = FuturesUnordered::new();
    for server in context.raft.members().servers {
        if server.id != context.server {
            let mut client = client(context, server.id, &server.address);
            calls.push(async move { drop(client.await_watch(AwaitWatchRequest {}).await) });
        }
    }
    tokio::select! {
        () = context.watches.until_open() => {}
        Some(()) = calls.next() => {}
    }
}

/// Runs one round, and returns whether every server has responded.
async fn collect(context: &Context, term: &TermHandle) -> bool {
    let servers = context.raft.members().servers;
    let mut requests = Vec::new();
    for server in servers.iter().filter(|server| server.id != context.server) {
        requests.push(exchange(context, server.id, &server.address));
    }
    let replies = join_all(requests).await;
    let is_complete = replies.iter().all(Option::is_some);
    let mut responded = BTreeSet::from([context.server]);
    let mut open = context.watches.local(context.server);
    for (server, watches) in replies.into_iter().flatten() {
        responded.insert(server);
        open.extend(watches);
    }
    let cluster = &context.watches.cluster;
    let is_cut_off = |replica: ReplicaId| is_cut_off(context, term, replica);
    let updated = cluster
        .load()
        .updated(&responded, &open, &is_cut_off, context.env.monotonic());
    cluster.store(Arc::new(updated));
    is_complete
}

/// Returns whether a replica may still run while its agent has no session, or has missed two heartbeats.
fn is_cut_off(context: &Context, term: &TermHandle, replica: ReplicaId) -> bool {
    let state = context.raft.shared_state();
    let running = state.replica(replica).filter(|replica| replica.holds_resources());
    running.and_then(|replica| replica.node).is_some_and(|node| {
        let (deadline, has_session) = term.leases().last_renewal(node);
        let timing = Timing::of(&state);
        let silence = context
            .env
            .monotonic()
            .saturating_sub(deadline.saturating_sub(timing.lease));
        !has_session || silence.0 > 3 * timing.heartbeat.0
    })
}

/// Returns a server with its open watches, or `None` if it does not respond.
async fn exchange(context: &Context, server: ServerId, address: &str) -> Option<(ServerId, Vec<Watch>)> {
    let mut client = client(context, server, address);
    let known = Watches::encode(context.watches.cluster.load().watches().cloned());
    let reply = tokio::time::timeout(TIMEOUT, client.exchange_watches(known)).await;
    Some((server, Watches::decode(reply.ok()?.ok()?.into_inner())))
}

fn client(context: &Context, server: ServerId, address: &str) -> RaftClient<Channel> {
    let address = context.peer_addresses.resolve(server, address);
    RaftClient::new(context.channels.channel(&address, Remote::Server(server)))
}
