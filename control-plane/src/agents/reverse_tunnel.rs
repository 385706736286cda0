//! `gantry.internal.v1.ReverseTunnels`, and how a server obtains a tunnel to an agent that it cannot connect to.
//!
//! **Invariant:** only the request passes through the leader. The agent calls the server that needs the tunnel, so an open tunnel
//! does not depend on the leader or on the session.
//! Out of scope: when a tunnel is used, and what it carries (`gantry_rpc::reverse_tunnel`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, NodeId};
use gantry_proto::api::Chunk;
use gantry_proto::internal::reverse_tunnels_client::ReverseTunnelsClient;
use gantry_proto::internal::reverse_tunnels_server::ReverseTunnels;
use gantry_proto::internal::{RequestTunnelReply, RequestTunnelRequest};
use gantry_rpc::reverse_tunnel::{
    FORWARD_BYTES, NODE_HEADER, OPEN_TIMEOUT, ReverseTunnel, TunnelOpener, TunnelWriter, splice,
};
use gantry_rpc::status::{from_error, no_certificate};
use gantry_rpc::{Caller, Remote, task};
use tonic::{Request, Response, Status, Streaming};

use crate::context::Context;

/// A request is repeated after this time, because it is lost if its session or its leader ends.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Delay between requests while there is no leader or no session.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Requests in a row that may find no session. An agent that moves its session to another server has none for up to 200 ms.
const SESSION_MISSES_MAX: u32 = 10;

/// Opens the tunnels of a server. The reference is weak, because the context owns the opener through its channels.
pub struct ServerTunnels(pub Weak<Context>);

impl TunnelOpener for ServerTunnels {
    fn open(&self, node: NodeId) -> BoxFuture<'_, Result<ReverseTunnel, ApiError>> {
        let opening = async move {
            let context = self.0.upgrade();
            let context = context.ok_or_else(|| unavailable(node, "this server is stopping"))?;
            open(&context, node).await
        };
        opening.boxed()
    }
}

/// Asks a node's agent for a tunnel to this server, and waits for it.
async fn open(context: &Context, node: NodeId) -> Result<ReverseTunnel, ApiError> {
    let tunnel = context.pending_tunnels.wait(node);
    tokio::select! {
        biased;
        Ok(tunnel) = tunnel => Ok(tunnel),
        error = keep_requesting(context, node) => Err(error),
    }
}

/// Repeats the request until no tunnel can be expected any more, and returns the reason.
async fn keep_requesting(context: &Context, node: NodeId) -> ApiError {
    let own_address = context
        .raft
        .members()
        .get(context.server)
        .map(|own| own.address.clone());
    let Some(server) = own_address else {
        return unavailable(node, "this server is not a member of the cluster");
    };
    let request = RequestTunnelRequest { node: node.0, server };
    let deadline = context.env.monotonic() + DurationMs::secs(OPEN_TIMEOUT.as_secs());
    let mut misses = 0;
    loop {
        if !context.raft.shared_state().is_ready(node) {
            return unavailable(node, "the node is down");
        }
        let has_session = request_via_leader(context, &request).await;
        misses = if has_session == Some(false) { misses + 1 } else { 0 };
        tokio::time::sleep(match has_session {
            Some(true) => REPEAT_INTERVAL,
            Some(false) | None => RETRY_DELAY,
        })
        .await;
        if misses >= SESSION_MISSES_MAX || context.env.monotonic() >= deadline {
            let reason = match has_session {
                Some(true) => format!("the agent did not connect to server {}", request.server),
                Some(false) => "the agent has no session".to_string(),
                None => "no leader has a session with the agent".to_string(),
            };
            return unavailable(node, &reason);
        }
    }
}

/// Returns whether the node has a session that has taken the request, or `None` if that is not known yet.
async fn request_via_leader(context: &Context, request: &RequestTunnelRequest) -> Option<bool> {
    let leader = context.raft.leadership().borrow().leader.clone()?;
    if leader.id == context.server {
        return request_as_leader(context, request);
    }
    let channel = context.channels.channel(&leader.address, Remote::Server(leader.id));
    let mut client = ReverseTunnelsClient::new(channel);
    let reply = tokio::time::timeout(REPEAT_INTERVAL, client.request_tunnel(request.clone())).await;
    reply.ok()?.ok()?.into_inner().has_session
}

fn request_as_leader(context: &Context, request: &RequestTunnelRequest) -> Option<bool> {
    let term = context.term.load_full()?;
    let node = NodeId(request.node);
    if term.request_tunnel(node, &request.server) {
        return Some(true);
    }
    // A node that has had no session in this term may still be looking for the leader.
    let has_had_session = term.sources().contains_key(&node);
    has_had_session.then_some(false)
}

fn unavailable(node: NodeId, reason: &str) -> ApiError {
    ApiError::unavailable(format!("node {node}"), reason)
}

/// The service. The access layer admits servers to `RequestTunnel`, and agents to the other methods.
pub struct ReverseTunnelService(pub Arc<Context>);

type Chunks = BoxStream<'static, Result<Chunk, Status>>;

#[tonic::async_trait]
impl ReverseTunnels for ReverseTunnelService {
    type OfferStream = Chunks;
    type ForwardStream = Chunks;

    async fn request_tunnel(
        &self,
        request: Request<RequestTunnelRequest>,
    ) -> Result<Response<RequestTunnelReply>, Status> {
        let has_session = request_as_leader(&self.0, request.get_ref());
        Ok(Response::new(RequestTunnelReply { has_session }))
    }

    async fn offer(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Chunks>, Status> {
        let agent = gantry_rpc::require(&request, &[Role::Agent])?;
        let node: NodeId = gantry_proto::parse_id("node", &agent.id).map_err(|error| from_error(&error))?;
        let (writer, messages) = TunnelWriter::with_messages();
        let pending = &self.0.pending_tunnels;
        if !pending.deliver(node, writer.join(request.into_inner())) {
            let error = ApiError::not_found("reverse tunnel", "no connection waits for it");
            return Err(from_error(&error));
        }
        let messages = messages.take_until(pending.stop.clone().cancelled_owned());
        Ok(Response::new(messages.map(Ok).boxed()))
    }

    async fn forward(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Chunks>, Status> {
        let (metadata, mut extensions, received) = request.into_parts();
        let caller = extensions.remove::<Caller>().ok_or_else(no_certificate)?;
        let node = metadata
            .get(NODE_HEADER)
            .and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
        let node = node.ok_or_else(|| Status::invalid_argument("a forwarded tunnel must name its node"))?;
        // It exceeds what the target's end counts as, so a node runs out of tunnels long before its target does.
        let buffers = caller
            .share
            .reserve(FORWARD_BYTES)
            .map_err(|error| from_error(&error))?;
        let target = open(&self.0, NodeId(node)).await.map_err(|error| from_error(&error))?;
        let (writer, messages) = TunnelWriter::with_messages();
        let source = writer.join(received);
        task::spawn(caller.closed.run_until_cancelled_owned(async move {
            splice(source, target).await;
            drop(buffers);
        }));
        Ok(Response::new(messages.map(Ok).boxed()))
    }
}
