//! Openraft's network layer, which sends its requests over the [`Transport`].
//!
//! Every method is implemented, because openraft's defaults grant every pre-vote and cannot transfer leadership.
//! Out of scope: pipelining of appends, since requests of a unary transport may be reordered. While one append is in
//! flight, the next one batches new entries, so throughput depends on the batch size and latency on the round trip.

use std::future::Future;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use futures::stream::{BoxStream, Stream};
use gantry_model::ServerId;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use tokio::sync::{mpsc, watch};

use crate::clock;
use crate::commit_coalescer::{LINGER, coalesce_commits};
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::transport::{Peer, Transport, TransportError};
use crate::types::{ServerAddress, TypeConfig, Vote};
use crate::wire::{AppendResponse, Request, Response, SNAPSHOT_CHUNK_BYTES, SnapshotHeader};

/// Chunks of a snapshot read ahead of the network.
const SNAPSHOT_CHUNKS_AHEAD: usize = 4;

/// Timeout of an append with entries: enough for a full one at 10 Mbit/s, plus its fsync.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a vote request; the follower first writes the vote to disk.
const VOTE_TIMEOUT: Duration = Duration::from_secs(1);

type AppendResults<'a> = BoxStream<'a, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Creates one [`PeerClient`] per server and purpose.
#[derive(Clone)]
pub struct Network {
    pub transport: Arc<dyn Transport>,
    /// The index whose commit a follower may be waiting for.
    pub awaited_index: watch::Receiver<u64>,
}

/// A client for one server.
pub struct PeerClient {
    transport: Arc<dyn Transport>,
    awaited_index: watch::Receiver<u64>,
    peer: Peer,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &ServerAddress) -> PeerClient {
        PeerClient {
            transport: self.transport.clone(),
            awaited_index: self.awaited_index.clone(),
            peer: Peer {
                id: ServerId(target),
                address: node.address.clone(),
            },
        }
    }
}

impl PeerClient {
    async fn request(&self, request: Request, timeout: Duration) -> Result<Response, RPCError<TypeConfig>> {
        let timeout = clock::real(timeout);
        // The transport enforces the timeout; this one guards against a transport that hangs.
        tokio::time::timeout(timeout, self.transport.call(&self.peer, request, timeout))
            .await
            .map_err(|error| network_error(&error))?
            .map_err(|error| rpc_error(&error))
    }

    async fn request_vote(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Response::Vote(response) = self.request(request, timeout).await? else {
            return Err(unexpected_response());
        };
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let timeout = if request.entries.is_empty() {
            option.hard_ttl()
        } else {
            APPEND_TIMEOUT
        };
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let Response::Append(response) = self.request(Request::Append(request), timeout).await? else {
            return Err(unexpected_response());
        };
        Ok(match response {
            AppendResponse::Success => Ok(last),
            // Without a hint, the leader finds the last common entry by binary search.
            AppendResponse::Conflict => Err(AppendError::Conflict {
                log_id: previous.ok_or_else(unexpected_response)?,
                hint: None,
            }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let input = Box::pin(coalesce_commits(input, self.awaited_index.clone(), LINGER));
        stream_append_sequential(self, input, option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let timeout = option.soft_ttl().max(VOTE_TIMEOUT);
        self.request_vote(Request::Vote(request), timeout).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Request::PreVote(request), option.soft_ttl()).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let timeout = option.soft_ttl().max(VOTE_TIMEOUT);
        let Response::TransferLeader(response) = self.request(Request::TransferLeader(request), timeout).await? else {
            return Err(unexpected_response());
        };
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let header = SnapshotHeader {
            vote,
            meta: snapshot.meta,
            bytes: snapshot.snapshot.bytes().map_err(|error| network_error(&error))?,
        };
        let (sender, chunks) = mpsc::channel(SNAPSHOT_CHUNKS_AHEAD);
        // The reader exits when the receiver is dropped.
        let reader = tokio::task::spawn_blocking(move || send_chunks(&snapshot.snapshot, &sender));
        let sent = self.transport.send_snapshot(&self.peer, header, chunks);
        let response = match select(sent, Box::pin(cancel)).await {
            Either::Left((response, _)) => response.map_err(|error| rpc_error(&error))?,
            Either::Right((closed, _)) => return Err(closed.into()),
        };
        let read = reader.await.map_err(|error| network_error(&error))?;
        read.map_err(|error| network_error(&error))?;
        Ok(SnapshotResponse::new(response))
    }
}

/// Sends the file, and stops early if the receiver is dropped. A file that was damaged after it was written is marked, so that the next
/// attempt sends a new one.
fn send_chunks(snapshot: &SnapshotFile, chunks: &mpsc::Sender<Vec<u8>>) -> std::io::Result<()> {
    match read_chunks(snapshot, chunks) {
        // The follower is unreachable, and is retried twice a second.
        Ok(()) if chunks.is_closed() => Ok(()),
        read => snapshot.check().and(read),
    }
}

fn read_chunks(snapshot: &SnapshotFile, chunks: &mpsc::Sender<Vec<u8>>) -> std::io::Result<()> {
    let mut reader = snapshot.reader();
    loop {
        let mut chunk = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES);
        reader
            .by_ref()
            .take(SNAPSHOT_CHUNK_BYTES as u64)
            .read_to_end(&mut chunk)?;
        if chunk.is_empty() || chunks.blocking_send(chunk).is_err() {
            return Ok(());
        }
    }
}

fn unexpected_response() -> RPCError<TypeConfig> {
    network_error(&TransportError::Lost("unexpected response".to_string()))
}

fn network_error<E: std::error::Error + 'static>(error: &E) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

fn rpc_error(error: &TransportError) -> RPCError<TypeConfig> {
    match error {
        TransportError::NotSent(_) => RPCError::Unreachable(Unreachable::new(error)),
        TransportError::Lost(_) => RPCError::Network(NetworkError::new(error)),
    }
}
