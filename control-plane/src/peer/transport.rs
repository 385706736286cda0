//! Sends Raft frames to other servers.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_proto::internal::RaftFrame;
use gantry_proto::internal::raft_client::RaftClient;
use gantry_raft::{Method, PROPOSAL_BYTES_MAX, Peer, SNAPSHOT_FRAME_BYTES, Transport, TransportError, WIRE_VERSION};
use gantry_rpc::status::is_unsent;
use gantry_rpc::{Channels, Remote};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Maximum frame size: an append with one maximum-size proposal plus a full batch, and the frame's own fields.
pub const FRAME_BYTES_MAX: usize = 2 * PROPOSAL_BYTES_MAX + (64 << 10);

const _: () = assert!(SNAPSHOT_FRAME_BYTES < FRAME_BYTES_MAX);

/// Timeout of a snapshot transfer. The raft crate's own timeout is no longer than this.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(600);

/// Carries frames over the cluster's mutually authenticated channels.
#[derive(Clone)]
pub struct GrpcTransport {
    channels: Channels,
}

impl GrpcTransport {
    /// Creates a transport over the given channels.
    #[must_use]
    pub const fn new(channels: Channels) -> Self {
        Self { channels }
    }

    fn client(&self, peer: &Peer) -> RaftClient<Channel> {
        let limit = FRAME_BYTES_MAX;
        RaftClient::new(self.channels.channel(&peer.address, Remote::Server(peer.id)))
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit)
    }
}

fn frame(payload: Vec<u8>) -> RaftFrame {
    RaftFrame {
        version: WIRE_VERSION,
        payload: payload.into(),
    }
}

/// A frame counts as not sent if the connection failed or the receiver returned `FAILED_PRECONDITION`, which it does
/// only for frames that it did not process. In all other cases the frame may have arrived.
fn transport_error(status: &Status) -> TransportError {
    let text = status.message().to_string();
    let not_sent = status.code() == Code::FailedPrecondition || is_unsent(status);
    if not_sent {
        TransportError::NotSent(text)
    } else {
        TransportError::Lost(text)
    }
}

impl Transport for GrpcTransport {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        method: Method,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Vec<u8>, TransportError>> {
        async move {
            let mut client = self.client(peer);
            let mut request = Request::new(frame(payload));
            request.set_timeout(timeout);
            let response = async {
                match method {
                    Method::Append => client.append(request).await,
                    Method::Vote => client.vote(request).await,
                    Method::TransferLeader => client.transfer_leader(request).await,
                    Method::Propose => client.propose(request).await,
                    Method::ReadIndex => client.read_index(request).await,
                    Method::ChangeMembers => client.change_members(request).await,
                }
            };
            match tokio::time::timeout(timeout, response).await {
                Ok(Ok(response)) => Ok(response.into_inner().payload.into()),
                Ok(Err(status)) => Err(transport_error(&status)),
                Err(_) => Err(TransportError::Lost(format!(
                    "no response from {} within {timeout:?}",
                    peer.address
                ))),
            }
        }
        .boxed()
    }

    fn send_snapshot<'a>(
        &'a self,
        peer: &'a Peer,
        frames: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vec<u8>, TransportError>> {
        async move {
            let mut request = Request::new(ReceiverStream::new(frames).map(frame));
            request.set_timeout(SNAPSHOT_DEADLINE);
            match self.client(peer).install_snapshot(request).await {
                Ok(response) => Ok(response.into_inner().payload.into()),
                Err(status) => Err(transport_error(&status)),
            }
        }
        .boxed()
    }
}
