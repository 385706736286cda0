//! Connects a server to a TCP port of a replica.
//!
//! A server need not be on the network of replicas, so it connects through the replica's agent, as port forwarding does.

use std::future::ready;
use std::io;

use futures::{StreamExt, stream};
use gantry_model::ApiError;
use gantry_model::object::{Node, Replica};
use gantry_proto::api::port_forward_input::Input;
use gantry_proto::api::port_forward_output::Output;
use gantry_proto::api::{PortForwardInput, PortForwardStart};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::status::to_error;
use gantry_rpc::{Remote, WithLimits};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::context::Context;

/// Size of the buffer towards an agent.
const BUFFER_BYTES: usize = 32 << 10;

/// A connection of any kind.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// Connects to a port at the address of a replica. What listens only on its loopback interface is not reached.
///
/// # Errors
/// Fails if the node is unreachable or has too many such connections, or if nothing listens on the port.
pub async fn connect(
    context: &Context,
    node: &Node,
    replica: &Replica,
    port: u16,
) -> Result<Box<dyn Connection>, ApiError> {
    let start = PortForwardStart {
        replica: replica.id.to_string(),
        namespace: replica.namespace.to_string(),
        port: port.into(),
        skips_loopback: true,
    };
    let (writer, written) = tokio::io::duplex(BUFFER_BYTES);
    let data =
        ReaderStream::with_capacity(written, BUFFER_BYTES).filter_map(|chunk| ready(chunk.ok().map(Input::Data)));
    let input = stream::iter([Input::Start(start)])
        .chain(data)
        .chain(stream::iter([Input::Closed(true)]));
    let input = input.map(|input| PortForwardInput { input: Some(input) });
    // A few stalled streams would exhaust the flow control window of the shared connection.
    let channel = context.channels.user_channel(&node.address, Remote::Agent(node.id));
    let output = NodeAgentClient::new(channel).with_limits().port_forward(input).await;
    let output = output.map_err(|status| to_error(&status, "agent"))?.into_inner();
    let chunks = stream::try_unfold(output, |mut output| async move {
        let message = output.message().await;
        let message = message.map_err(|status| io::Error::other(status.message().to_string()))?;
        Ok::<_, io::Error>(match message.and_then(|message| message.output) {
            Some(Output::Data(data)) => Some((data, output)),
            Some(Output::Closed(_)) | None => None,
        })
    });
    let reader = StreamReader::new(Box::pin(chunks.fuse()));
    Ok(Box::new(tokio::io::join(reader, writer)))
}
