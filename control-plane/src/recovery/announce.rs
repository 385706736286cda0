//! Sends the addresses and the revocations of a recovered cluster to its nodes and its former servers.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use gantry_model::object::NodeStatus;
use gantry_model::{ApiError, NodeId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::internal::recovery_client::RecoveryClient;
use gantry_proto::internal::{AnnounceRecoveryReply, AnnounceRecoveryRequest};
use gantry_rpc::{CheckedChannel, Remote};
use gantry_state::State;
use tonic::transport::Channel;

use crate::context::Context;
use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Timeout of one announcement, including its connection.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of nodes that are contacted at once.
const CONCURRENT_MAX: usize = 256;

/// Interval between announcements to members that were absent during the hold.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether a member may still return that does not know of the last recovery, because its certificate is still valid.
pub(crate) fn is_recent(state: &State, now: Timestamp) -> bool {
    let lifetime = state.cluster().map(|cluster| cluster.config.certificate_lifetime);
    state
        .recovery()
        .is_some_and(|recovery| Some(now.since(recovery.at)) < lifetime)
}

/// Announces a recent recovery to the former servers and to the nodes that are down.
#[derive(Default)]
pub(crate) struct AnnounceRecovery;

#[tonic::async_trait]
impl Task for AnnounceRecovery {
    fn schedule(&self) -> Schedule {
        Schedule::new("recovery-announcement", Trigger::None)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let state = context.raft.state();
        if !is_recent(&state, context.env.now()) {
            return Ok(Next::Idle);
        }
        let down = state.nodes().filter(|node| node.status == NodeStatus::Down);
        let down: Vec<NodeId> = down.map(|node| node.id).collect();
        tokio::join!(
            to_former_servers(context, &state),
            to_nodes(context, &state, down, false)
        );
        Ok(Next::After(INTERVAL))
    }
}

pub(super) async fn to_former_servers(context: &Context, state: &State) {
    let Some(recovery) = state.recovery() else { return };
    let members = context.raft.members();
    let mut calls = Vec::new();
    for (id, address) in &recovery.former_servers {
        // A member that has taken the address would log a failed handshake every time.
        if members.servers.iter().any(|member| member.address == *address) {
            continue;
        }
        let channel = context.channels.to_revoked(address, *id);
        calls.push(call(channel, address, request(context)));
    }
    join_all(calls).await;
}

/// Returns the reply of each node that responds.
pub(super) async fn to_nodes(
    context: &Context,
    state: &State,
    nodes: Vec<NodeId>,
    stop_unknown: bool,
) -> Vec<(NodeId, AnnounceRecoveryReply)> {
    let to_node = |id: NodeId| async move {
        let mut request = request(context);
        if stop_unknown {
            request.stop_unknown = true;
            request.known = state.replicas_on(id).map(|replica| replica.id.0).collect();
        }
        let address = &state.node(id)?.address;
        let channel = context.channels.direct_channel(address, Remote::Agent(id));
        let reply = call(channel, address, request).await?;
        Some((id, reply))
    };
    let replies = futures::stream::iter(nodes)
        .map(to_node)
        .buffer_unordered(CONCURRENT_MAX);
    let replies: Vec<Option<(NodeId, AnnounceRecoveryReply)>> = replies.collect().await;
    replies.into_iter().flatten().collect()
}

fn request(context: &Context) -> AnnounceRecoveryRequest {
    let revocations = context.channels.revocations().subscribe().borrow().clone();
    let servers = context.raft.members().servers;
    AnnounceRecoveryRequest {
        servers: servers.into_iter().map(|server| server.address).collect(),
        revocations: Some(revocations.to_proto()),
        ..AnnounceRecoveryRequest::default()
    }
}

async fn call(channel: Channel, address: &str, request: AnnounceRecoveryRequest) -> Option<AnnounceRecoveryReply> {
    let mut client = RecoveryClient::new(CheckedChannel(channel));
    let response = tokio::time::timeout(TIMEOUT, client.announce(request)).await.ok()?;
    let reply = response.inspect_err(|status| tracing::debug!(%status, address, "failed to announce the recovery"));
    reply.ok().map(tonic::Response::into_inner)
}
