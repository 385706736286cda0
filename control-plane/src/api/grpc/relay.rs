//! Relays `gantry.api.v1.Engine` calls, unparsed, to the agent of the node that the caller names.
//!
//! The server authorizes the caller and acts on its behalf towards the agent. Messages are streamed in both
//! directions, so backpressure propagates from the client's terminal to the agent, and new RPCs need no code here.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use gantry_leader::image_nodes::ImageWork;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, Name, ReplicaId};
use gantry_proto::MethodType;
use gantry_rpc::Remote;
use gantry_rpc::status::{from_error, to_error};
use gantry_scheduler::Tenant;
use gantry_state::State;
use serde_json::json;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tower::ServiceExt;

use crate::access::NODE_HEADER;
use crate::agents::client::node_of;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::operations::dynamic_admission::check_connection;
use crate::operations::{exec, image_transfer};

/// Relays `gantry.api.v1.Engine` calls to an agent.
#[derive(Clone)]
pub struct EngineRelay {
    context: Arc<Context>,
}

impl EngineRelay {
    /// Creates the relay.
    #[must_use]
    pub const fn new(context: Arc<Context>) -> Self {
        Self { context }
    }

    async fn relay(self, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        // A node must never see a user's token.
        request.headers_mut().remove(http::header::AUTHORIZATION);
        let requested = request.headers().get(NODE_HEADER);
        let requested = requested
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
            .to_string();
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_string();
        let state = self
            .context
            .raft
            .linearizable()
            .await
            .map_err(|error| from_error(&error.into()))?;
        let call = Call::required().map_err(|error| from_error(&error))?;
        let node = match &call.replica {
            Some(replica) => node_of_replica(&self.context, &state, replica, &method, &call).await,
            None => select_node(&state, &requested, &method, &call),
        };
        let node = node.map_err(|error| from_error(&error))?;
        let channels = &self.context.channels;
        let agent = Remote::Agent(node.id);
        // A few stalled streams or unread replies would exhaust the flow control window of the shared connection.
        let definition = MethodType::of(request.uri().path());
        let is_stream = definition.is_some_and(|method| method.has_request_stream() || method.has_response_stream());
        let channel = match is_stream || !call.has_host_access {
            true => channels.user_channel(&node.address, agent),
            false => channels.channel(&node.address, agent),
        };
        let name = node.name.clone();
        drop(state);
        channel.oneshot(request).await.map_err(|error| {
            let cause = to_error(&Status::from_error(Box::new(error)), "").reason;
            let reason = format!("failed to reach its agent: {cause}");
            let hint = "check that the node is running and that its agent is not frozen";
            from_error(&ApiError::unavailable(format!("node {name}"), reason).hint(hint))
        })
    }
}

/// Returns the node of the replica to which a call is confined, if admission allows the call.
async fn node_of_replica<'a>(
    context: &Context,
    state: &'a State,
    (namespace, id): &(Name, ReplicaId),
    method: &str,
    call: &Call,
) -> Result<&'a Node, ApiError> {
    let replica = state.replica(*id).filter(|replica| replica.namespace == *namespace);
    let missing = || ApiError::not_found(format!("replica {namespace}/{id}"), "not found");
    let replica = replica.ok_or_else(missing)?;
    if method == "StatsContainers" {
        return node_of(state, replica);
    }
    let mut options = call.exec_options;
    // Files are read and written as the container's root user.
    options.sets_user |= matches!(
        method,
        "CopyFrom" | "CopyTo" | "StatPath" | "DiffContainer" | "ExportContainer"
    );
    let node = exec::enter(state, replica, options, call)?;
    // The message is not parsed, so each call counts as the most that its equivalent in kubectl could do.
    let (subresource, mut submitted) = match method {
        // These run nothing.
        "CreateExec" | "InspectExec" | "ResizeTerminal" => return Ok(node),
        "Attach" => ("attach", json!({})),
        "CopyFrom" | "CopyTo" | "StatPath" | "DiffContainer" | "ExportContainer" => {
            ("exec", json!({"command": ["tar"]}))
        }
        "TopContainer" | "InspectContainer" => ("exec", json!({"command": ["ps"]})),
        _ => ("exec", json!({"command": ["kill"]})),
    };
    for stream in ["stdin", "stdout", "stderr"] {
        submitted[stream] = true.into();
    }
    check_connection(context, state, replica, subresource, submitted).await?;
    Ok(node)
}

/// Selects the node for a call that is not confined to a replica. For a build, the agent asks a server again whether it may run it.
fn select_node<'a>(state: &'a State, requested: &str, method: &str, call: &Call) -> Result<&'a Node, ApiError> {
    if matches!(method, "Build" | "PullImage") || (method == "PushImage" && requested.is_empty()) {
        let namespace = call.audited_namespace.as_deref().and_then(|name| Name::new(name).ok());
        let work = ImageWork {
            tenant: Tenant::of_owner(state, namespace.as_ref()),
            has_host_access: call.has_host_access,
        };
        return image_transfer::select_storage_node(state, work, requested, None);
    }
    if !requested.is_empty() {
        return image_transfer::ready_node(state, requested);
    }
    let mut ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    match (ready.next(), ready.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => lookup::node(state, requested),
        (Some(_), Some(_)) => Err(ApiError::invalid("node", "must be specified in a multi-node cluster")
            .hint("pass --node; run `gantry node ls` to list nodes")),
    }
}

impl NamedService for EngineRelay {
    const NAME: &'static str = "gantry.api.v1.Engine";
}

impl tower::Service<http::Request<Body>> for EngineRelay {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let relay = self.clone();
        Box::pin(async move { Ok(relay.relay(request).await.unwrap_or_else(Status::into_http)) })
    }
}
