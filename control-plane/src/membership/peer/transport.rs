//! Sends Raft requests to other servers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_env::{Env, System};
use gantry_model::version::VersionRange;
use gantry_proto::internal::raft_client::RaftClient;
use gantry_proto::internal::{
    AppendReply, AppendRequest, ChangeMembersRequest, ProposeRequest, ReadIndexRequest, VoteRequest,
};
use gantry_proto::{Convert, DecodeError};
use gantry_raft::wire::{Request, Response, SNAPSHOT_CHUNK_BYTES, SnapshotHeader, Vote};
use gantry_raft::{PROPOSAL_BYTES_MAX, Peer, Transport, TransportError};
use gantry_rpc::status::is_unsent;
use gantry_rpc::{Channels, Remote};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::appends::{IdleLanes, Lane};
use super::{consensus, forwarding};
use crate::context::{Build, PeerAddresses, PeerBuilds};

/// Maximum frame size: an append with one maximum-size proposal plus a full batch, and the frame's own fields.
pub const FRAME_BYTES_MAX: usize = 2 * PROPOSAL_BYTES_MAX + (64 << 10);

const _: () = assert!(SNAPSHOT_CHUNK_BYTES <= PROPOSAL_BYTES_MAX);

/// Timeout of a snapshot transfer. The raft crate's own timeout is no longer than this.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(600);

/// Carries requests over the cluster's mutually authenticated channels.
#[derive(Clone)]
pub struct GrpcTransport {
    channels: Channels,
    peers: Arc<PeerBuilds>,
    addresses: Arc<PeerAddresses>,
    lanes: Arc<IdleLanes>,
}

impl GrpcTransport {
    /// Creates a transport, which records what the other servers run in `peers`.
    #[must_use]
    pub fn new(channels: Channels, peers: Arc<PeerBuilds>, addresses: Arc<PeerAddresses>) -> Self {
        Self {
            channels,
            peers,
            addresses,
            lanes: Arc::default(),
        }
    }

    fn client(&self, peer: &Peer) -> RaftClient<Channel> {
        let limit = FRAME_BYTES_MAX;
        let address = self.addresses.resolve(peer.id, &peer.address);
        RaftClient::new(self.channels.channel(&address, Remote::Server(peer.id)))
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit)
    }

    /// Sends an append over a stream if the server has offered one, and otherwise in a call of its own.
    async fn append(
        &self,
        peer: &Peer,
        request: AppendRequest,
        timeout: Duration,
    ) -> Result<AppendReply, TransportError> {
        let address = self.addresses.resolve(peer.id, &peer.address);
        if let Some(mut lane) = self.lanes.take(peer.id, &address, System.monotonic()) {
            let reply = lane.append(request, || self.client(peer)).await.map_err(failed)?;
            self.lanes.put(peer.id, lane);
            return Ok(reply);
        }
        let reply = received(self.client(peer).append(within(timeout, request)).await)?;
        if reply.offers_stream {
            self.lanes.put(peer.id, Lane::new(address, System.monotonic()));
        }
        Ok(reply)
    }

    /// Forgets what a server has reported about itself. After a failure, it may come back with another release.
    fn forget(&self, peer: &Peer) {
        self.peers.set(peer.id, None);
        self.lanes.clear(peer.id);
    }

    async fn send(&self, peer: &Peer, request: Request, timeout: Duration) -> Result<Response, TransportError> {
        let to = peer.id;
        Ok(match request {
            Request::Append(request) => {
                let request = consensus::encode_append(to, &request);
                let reply = self.append(peer, request, timeout).await?;
                let build = Build {
                    release: reply.release,
                    versions: VersionRange::from_proto(reply.cluster_versions).map_err(undecodable)?,
                };
                self.peers.set(to, Some(build));
                Response::Append(consensus::decode_appended(reply.outcome).map_err(undecodable)?)
            }
            Request::Vote(request) => {
                vote(self.client(peer), consensus::encode_vote_request(to, &request), timeout).await?
            }
            Request::PreVote(request) => {
                let request = VoteRequest {
                    pre_vote: true,
                    ..consensus::encode_vote_request(to, &request)
                };
                vote(self.client(peer), request, timeout).await?
            }
            Request::TransferLeader(request) => {
                let request = within(timeout, consensus::encode_transfer(to, &request));
                let reply = received(self.client(peer).transfer_leader(request).await)?;
                Response::TransferLeader(consensus::decode_transferred(reply).map_err(undecodable)?)
            }
            Request::Propose(forwarded) => {
                let request = ProposeRequest {
                    to: to.0,
                    timeout_ms: forwarded.timeout_ms,
                    transaction: Bytes::copy_from_slice(forwarded.request.encoded()),
                };
                let reply = received(self.client(peer).propose(within(timeout, request)).await)?;
                Response::Propose(forwarding::decode_proposed(reply))
            }
            Request::ReadIndex(forwarded) => {
                let request = ReadIndexRequest {
                    to: to.0,
                    timeout_ms: forwarded.timeout_ms,
                };
                let reply = received(self.client(peer).read_index(within(timeout, request)).await)?;
                Response::ReadIndex(forwarding::decode_read_index(reply))
            }
            Request::ChangeMembers(forwarded) => {
                let request = ChangeMembersRequest {
                    to: to.0,
                    timeout_ms: forwarded.timeout_ms,
                    change: Some(forwarding::encode_change(forwarded.request)),
                };
                let reply = received(self.client(peer).change_members(within(timeout, request)).await)?;
                Response::ChangeMembers(forwarding::decode_changed(reply))
            }
        })
    }
}

async fn vote(
    mut client: RaftClient<Channel>,
    request: VoteRequest,
    timeout: Duration,
) -> Result<Response, TransportError> {
    let reply = received(client.vote(within(timeout, request)).await)?;
    consensus::decode_voted(&reply).map(Response::Vote).map_err(undecodable)
}

fn within<T>(timeout: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

fn received<T>(response: Result<tonic::Response<T>, Status>) -> Result<T, TransportError> {
    response.map(tonic::Response::into_inner).map_err(failed)
}

/// A request counts as not sent if the connection failed or the receiver returned `FAILED_PRECONDITION`, which it does
/// only for requests that it did not process. In all other cases the request may have arrived.
fn failed(status: Status) -> TransportError {
    let text = status.message().to_string();
    if status.code() == Code::FailedPrecondition || is_unsent(&status) {
        TransportError::NotSent(text)
    } else {
        TransportError::Lost(text)
    }
}

fn undecodable(error: DecodeError) -> TransportError {
    TransportError::Lost(format!("malformed response: {error}"))
}

impl Transport for GrpcTransport {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, TransportError>> {
        async move {
            let is_append = matches!(request, Request::Append(_));
            let response = tokio::time::timeout(timeout, self.send(peer, request, timeout)).await;
            let response = response.unwrap_or_else(|_| {
                let reason = format!("no response from {} within {timeout:?}", peer.address);
                Err(TransportError::Lost(reason))
            });
            if is_append && response.is_err() {
                self.forget(peer);
            }
            response
        }
        .boxed()
    }

    fn send_snapshot<'a>(
        &'a self,
        peer: &'a Peer,
        header: SnapshotHeader,
        chunks: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vote, TransportError>> {
        let chunks = ReceiverStream::new(chunks).map(consensus::encode_chunk);
        let frames = tokio_stream::once(consensus::encode_header(peer.id, &header)).chain(chunks);
        async move {
            let request = within(SNAPSHOT_DEADLINE, frames);
            let reply = received(self.client(peer).install_snapshot(request).await)?;
            consensus::decode_vote(reply.vote).map_err(undecodable)
        }
        .boxed()
    }
}
