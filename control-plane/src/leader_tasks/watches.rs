//! Collects the watches of endpoints from all servers, so that a drain needs no request to know whether it must wait for any.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gantry_leader::watchers::Watch;
use gantry_model::ServerId;
use gantry_proto::internal::raft_client::RaftClient;
use gantry_rpc::Remote;

use crate::context::{Context, Watches};

/// Interval between rounds. A watched drain takes up to this much longer, and a watch that is younger may be missed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout of one request. A server that does not respond delays each round by this much.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps [`Watches::cluster`] up to date on all servers until the term ends.
pub async fn collect_watches(context: Arc<Context>) {
    loop {
        collect(&context).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn collect(context: &Context) {
    let servers = context.raft.members().servers;
    let mut requests = Vec::new();
    for server in servers.iter().filter(|server| server.id != context.server) {
        requests.push(exchange(context, server.id, &server.address));
    }
    let replies = join_all(requests).await;
    let mut responded = BTreeSet::from([context.server]);
    let mut open = context.watches.local(context.server);
    for (server, watches) in replies.into_iter().flatten() {
        responded.insert(server);
        open.extend(watches);
    }
    let cluster = &context.watches.cluster;
    let updated = cluster.load().updated(&responded, &open, context.env.monotonic());
    cluster.store(Arc::new(updated));
}

/// Returns a server with its open watches, or `None` if it does not respond.
async fn exchange(context: &Context, server: ServerId, address: &str) -> Option<(ServerId, Vec<Watch>)> {
    let address = context.peer_addresses.resolve(server, address);
    let mut client = RaftClient::new(context.channels.channel(&address, Remote::Server(server)));
    let known = Watches::encode(context.watches.cluster.load().watches().cloned());
    let reply = tokio::time::timeout(TIMEOUT, client.exchange_watches(known)).await;
    Some((server, Watches::decode(reply.ok()?.ok()?.into_inner())))
}
