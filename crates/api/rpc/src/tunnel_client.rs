//! The calls with which an agent opens a [reverse tunnel](crate::reverse_tunnel) through a server.

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::{ApiError, ErrorCode, NodeId};
use gantry_proto::internal::reverse_tunnels_client::ReverseTunnelsClient;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::limits::CONNECT_TIMEOUT;
use crate::reverse_tunnel::{NODE_HEADER, OPEN_TIMEOUT, ReverseTunnel, TunnelOpener, TunnelWriter};
use crate::{Channels, Remote, ServerPool, status};

/// An agent asks the first server that it can reach.
impl TunnelOpener for ServerPool {
    fn open(&self, node: NodeId) -> BoxFuture<'_, Result<ReverseTunnel, ApiError>> {
        forward(self, node).boxed()
    }
}

async fn forward(servers: &ServerPool, node: NodeId) -> Result<ReverseTunnel, ApiError> {
    let mut last_error = servers.no_address();
    let addresses = servers.addresses();
    for address in addresses.iter() {
        let (writer, messages) = TunnelWriter::with_messages();
        let mut request = Request::new(messages);
        request.metadata_mut().insert(NODE_HEADER, MetadataValue::from(node.0));
        let mut client = ReverseTunnelsClient::new(servers.channels().tunnel_channel(address));
        let response = tokio::time::timeout(CONNECT_TIMEOUT + OPEN_TIMEOUT, client.forward(request)).await;
        let status = match response {
            Ok(Ok(response)) => return Ok(writer.join(response.into_inner())),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("the server did not respond"),
        };
        last_error = status::to_error(&status, &Remote::AnyServer.object(address));
        // Another server would ask the same leader.
        if status::is_from_peer(&status) && last_error.code == ErrorCode::Unavailable {
            break;
        }
    }
    Err(last_error)
}

/// Opens the tunnel that a server has asked this agent for.
pub(crate) async fn offer(channels: &Channels, server: &str) -> Result<ReverseTunnel, ApiError> {
    let (writer, messages) = TunnelWriter::with_messages();
    let mut client = ReverseTunnelsClient::new(channels.tunnel_channel(server));
    let response = tokio::time::timeout(OPEN_TIMEOUT, client.offer(Request::new(messages))).await;
    match response.unwrap_or_else(|_| Err(Status::unavailable("the server did not respond"))) {
        Ok(response) => Ok(writer.join(response.into_inner())),
        Err(status) => Err(status::to_error(&status, &Remote::AnyServer.object(server))),
    }
}
