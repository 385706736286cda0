//! The client through which a server calls a node's agent for a user.
//!
//! **Invariant:** a call whose pace a user can set has a connection of its own. A few stalled streams, in either direction, would exhaust
//! the flow control window of the shared connection, and so block every other call to that node.

use std::task::{self, Poll};
use std::time::Duration;

use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::MethodType;
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::status::to_error;
use gantry_rpc::{Channels, CheckedChannel, REQUEST_BYTES_MAX, Remote, WithLimits};
use gantry_state::State;
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;
use tower::util::Oneshot;

use crate::context::Context;

/// Unary methods that last as long as a user's backup repository takes.
const REPOSITORY_METHODS: [&str; 3] = ["BackUpVolume", "ListSnapshots", "PrepareRestore"];

/// Returns the node of a replica, unless it is down.
pub(crate) fn node_of<'a>(state: &'a State, replica: &Replica) -> Result<&'a Node, ApiError> {
    let id = replica.node.ok_or_else(|| {
        ApiError::unavailable(replica.object(), "has not been placed on a node")
            .hint(format!("run `gantry explain {}` for details", replica.id))
    })?;
    let removed = || {
        ApiError::not_found(
            replica.object(),
            "its node was removed, along with its containers and logs",
        )
    };
    let node = state.node(id).ok_or_else(removed)?;
    if node.status == NodeStatus::Down {
        return Err(ApiError::unavailable(
            replica.object(),
            format!("its node {} is down", node.name),
        ));
    }
    Ok(node)
}

/// Returns a client for a node's agent.
pub fn agent(context: &Context, node: &Node) -> NodeAgentClient<AgentChannel> {
    let channel = AgentChannel {
        channels: context.channels.clone(),
        address: node.address.clone(),
        remote: Remote::Agent(node.id),
    };
    NodeAgentClient::new(channel).max_decoding_message_size(REQUEST_BYTES_MAX)
}

/// Selects the connection of each call by its method.
pub struct AgentChannel {
    channels: Channels,
    address: String,
    remote: Remote,
}

impl tower::Service<Request<Body>> for AgentChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Oneshot<CheckedChannel, Request<Body>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = match needs_own_connection(request.uri().path()) {
            true => self.channels.user_channel(&self.address, self.remote),
            false => self.channels.channel(&self.address, self.remote),
        };
        CheckedChannel(channel).oneshot(request)
    }
}

fn needs_own_connection(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    REPOSITORY_METHODS.contains(&name)
        || MethodType::of(path).is_none_or(|method| method.has_request_stream() || method.has_response_stream())
}

/// Returns a client for the engine of a node, on the shared connection.
pub fn engine(context: &Context, node: &Node) -> EngineClient<CheckedChannel> {
    let channel = context.channels.channel(&node.address, Remote::Agent(node.id));
    EngineClient::new(CheckedChannel(channel)).with_limits()
}

/// Waits for the reply of an agent.
pub async fn call<T>(
    node: &Node,
    timeout: Duration,
    reply: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, ApiError> {
    let timed_out = |_| ApiError::new(ErrorCode::Timeout, format!("node {}", node.name), "did not respond");
    let reply = tokio::time::timeout(timeout, reply).await.map_err(timed_out)?;
    Ok(reply.map_err(|status| node_error(&status, node))?.into_inner())
}

/// Converts the status of a node's agent.
pub fn node_error(status: &Status, node: &Node) -> ApiError {
    to_error(status, &format!("node {}", node.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prompt_unary_calls_share_the_connection_to_a_node() {
        let streams = ["ImportImage", "WriteUpload", "ExportImage", "GetBlob", "Exec"];
        let own = streams.into_iter().chain(REPOSITORY_METHODS).map(|name| (name, true));
        for (name, expected) in own.chain([("BeginUpload", false), ("RemoveImage", false)]) {
            let path = format!("/gantry.internal.v1.NodeAgent/{name}");
            assert!(MethodType::of(&path).is_some(), "{path}");
            assert_eq!(needs_own_connection(&path), expected, "{path}");
        }
    }
}
