//! Enters a replica: exec and port forwarding, which a server proxies to the replica's agent.
//!
//! Payloads are forwarded unparsed, and backpressure propagates from the client's terminal to the agent.

use futures::stream::{self, Stream, StreamExt};
use gantry_kube_objects::Json;
use gantry_leader::admission::policy::{ExecOptions, check_exec};
use gantry_model::ApiError;
use gantry_model::object::{Node, Replica};
use gantry_proto::api::{
    ExecInput, ExecOutput, ExecStart, PortForwardInput, PortForwardOutput, exec_input, port_forward_input,
};
use gantry_rpc::status::to_error;
use gantry_state::State;
use serde_json::json;
use tonic::{Status, Streaming};

use crate::agents::client::{agent, node_of};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::watch_engine::ResponseStream;
use crate::operations::dynamic_admission::{admit_connection, check_connection};

pub fn agent_error(status: &Status) -> ApiError {
    to_error(status, "agent")
}

/// Runs a process in a replica's container and proxies its streams.
///
/// # Errors
/// Fails if the first message is not a start message, no replica matches, admission forbids it, or the node is unreachable.
pub async fn exec(context: &Context, mut input: Streaming<ExecInput>) -> Result<ResponseStream<ExecOutput>, ApiError> {
    let first = first_message(&mut input).await?;
    let Some(exec_input::Input::Start(mut start)) = first.and_then(|message| message.input) else {
        return Err(ApiError::invalid("exec", "the first message must start a command"));
    };
    let state = context.raft.linearizable().await?;
    let options = ExecOptions {
        privileged: start.privileged,
        sets_user: !start.user.is_empty(),
    };
    let (replica, node) = entered_replica(&state, &start.namespace, &start.replica, options)?;
    admit_command(context, &state, replica, &mut start).await?;
    let mut client = agent(context, node);
    let start = ExecStart {
        replica: replica.id.to_string(),
        ..start
    };
    let first = stream::iter([ExecInput {
        input: Some(exec_input::Input::Start(start)),
    }]);
    // A client disconnect closes the input, and the agent then terminates the process.
    let rest = until_disconnected(input);
    let output = client
        .exec(first.chain(rest))
        .await
        .map_err(|status| agent_error(&status))?;
    Ok(Box::pin(output.into_inner()))
}

/// Submits a command to webhooks and admission policies, and applies their changes.
async fn admit_command(
    context: &Context,
    state: &State,
    replica: &Replica,
    start: &mut ExecStart,
) -> Result<(), ApiError> {
    let mut options = json!({"stdout": true, "command": start.command});
    options.set_or_omit("stdin", start.stdin);
    options.set_or_omit("stderr", !start.tty);
    options.set_or_omit("tty", start.tty);
    options.set_or_omit("container", start.container.as_str());
    if let Some(changed) = admit_connection(context, state, replica, "exec", options).await? {
        start.command = changed.strings("command");
        start.container = changed.text("container").to_string();
        start.stdin = changed.is_true("stdin");
        start.tty = changed.is_true("tty");
    }
    Ok(())
}

/// Returns the replica that a name denotes, with its node, if Pod Security lets the caller enter it.
fn entered_replica<'a>(
    state: &'a State,
    namespace: &str,
    name: &str,
    options: ExecOptions,
) -> Result<(&'a Replica, &'a Node), ApiError> {
    let replicas = lookup::replicas(state, namespace, name)?;
    let replica =
        lookup::current(&replicas).ok_or_else(|| ApiError::not_found(format!("replica {name}"), "not found"))?;
    let call = Call::required()?;
    call.check_audited(&replica.namespace, replica.object())?;
    Ok((replica, enter(state, replica, options, &call)?))
}

/// Connects to a port of a replica and proxies the connection.
///
/// # Errors
/// As [`exec`], and if nothing listens on the port.
pub async fn port_forward(
    context: &Context,
    mut input: Streaming<PortForwardInput>,
) -> Result<ResponseStream<PortForwardOutput>, ApiError> {
    let first = first_message(&mut input).await?;
    let Some(port_forward_input::Input::Start(mut start)) = first.and_then(|message| message.input) else {
        let reason = "the first message must be a start message";
        return Err(ApiError::invalid("port forward", reason));
    };
    let state = context.raft.linearizable().await?;
    let (replica, node) = entered_replica(&state, &start.namespace, &start.replica, ExecOptions::default())?;
    check_connection(context, &state, replica, "portforward", json!({"ports": [start.port]})).await?;
    start.replica = replica.id.to_string();
    let mut client = agent(context, node);
    let first = stream::iter([PortForwardInput {
        input: Some(port_forward_input::Input::Start(start)),
    }]);
    let output = client.port_forward(first.chain(until_disconnected(input))).await;
    Ok(Box::pin(output.map_err(|status| agent_error(&status))?.into_inner()))
}

/// Yields the client's messages until the stream ends or fails. A disconnect counts as end of input.
pub fn until_disconnected<T: Send + 'static>(input: Streaming<T>) -> impl Stream<Item = T> + Send {
    input
        .take_while(|message| std::future::ready(message.is_ok()))
        .filter_map(|message| std::future::ready(message.ok()))
}

/// Returns the node of a replica, if Pod Security lets the caller enter the replica.
pub fn enter<'a>(state: &'a State, replica: &Replica, options: ExecOptions, call: &Call) -> Result<&'a Node, ApiError> {
    check_exec(state, replica, options, call.has_host_access)?;
    node_of(state, replica)
}

/// Returns the first message of a client's stream.
pub async fn first_message<T>(input: &mut Streaming<T>) -> Result<Option<T>, ApiError> {
    input.message().await.map_err(|status| agent_error(&status))
}
