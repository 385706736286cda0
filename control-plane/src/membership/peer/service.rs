//! Receives Raft requests from other servers.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use gantry_leader::watchers::Watchers;
use gantry_model::ServerId;
use gantry_model::object::Role;
use gantry_proto::api::Empty;
use gantry_proto::internal::raft_server::Raft;
use gantry_proto::internal::{
    AnnounceReply, AnnounceRequest, AppendReply, AppendRequest, AwaitWatchReply, AwaitWatchRequest,
    ChangeMembersRequest, EndpointWatches, ForwardedReply, InstallSnapshotReply, ObjectHashesReply,
    ObjectHashesRequest, ProposeRequest, RaftServerAddress, ReadIndexRequest, ReportMinorityRequest, SnapshotFrame,
    StateChecksumReply, StateChecksumRequest, TransferLeaderReply, TransferLeaderRequest, VoteReply, VoteRequest,
};
use gantry_proto::{Convert, DecodeError};
use gantry_raft::wire::{self, Forwarded, Proposal};
use gantry_raft::{Checksum, HandleError, object_hash};
use gantry_rpc::task;
use gantry_rpc::wake_gate::when_woken;
use gantry_rpc::{Caller, Remote, require};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::appends::STREAM_USE_MAX;
use super::{consensus, forwarding};
use crate::context::watch_engine::Follower;
use crate::context::{Build, Context, Watches};
use crate::recovery::agreement;

/// Number of snapshot chunks buffered ahead of the disk writer.
const CHUNKS_AHEAD: usize = 4;

/// How long `AwaitWatch` waits. It must not outlast the grace period of a closing connection.
const AWAIT_WATCH_MAX: Duration = Duration::from_secs(10);

/// When a stream of appends ends. The leader has stopped using it by then, and a closing connection is still in its grace period.
const APPEND_STREAM_AGE_MAX: Duration = Duration::from_millis(2 * STREAM_USE_MAX.0);

/// Hashes in one message, of 8 bytes each.
const HASHES_PER_MESSAGE: usize = 64 * 1024;

/// The receiving side of Raft.
#[derive(Clone)]
pub struct RaftService {
    context: Arc<Context>,
    /// Source address of the leader's last append.
    leader: Arc<Mutex<Option<SocketAddr>>>,
}

impl RaftService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            leader: Arc::default(),
        }
    }

    /// Notifies Raft when the leader's connection closes.
    fn watch_leader<T>(&self, request: &Request<T>) {
        let Some(caller) = request.extensions().get::<Caller>() else {
            return;
        };
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if leader.replace(caller.remote) == Some(caller.remote) {
            return;
        }
        let context = self.context.clone();
        let ended = caller.closed.clone();
        task::spawn(async move {
            ended.cancelled().await;
            context.raft.on_leader_disconnect().await;
        });
    }

    async fn handle(&self, to: u64, request: wire::Request) -> Result<wire::Response, Status> {
        let handled = self.context.raft.handle(ServerId(to), request).await;
        handled.map_err(rejected)
    }

    async fn handle_append(&self, request: AppendRequest) -> Result<AppendReply, Status> {
        let to = request.to;
        let request = consensus::decode_append(request).map_err(malformed)?;
        let wire::Response::Append(response) = self.handle(to, wire::Request::Append(request)).await? else {
            return Err(mismatched());
        };
        let Build { release, versions } = Build::own(self.context.raft.versions());
        Ok(AppendReply {
            outcome: consensus::encode_appended(response),
            release,
            cluster_versions: versions.to_proto(),
            offers_stream: true,
        })
    }

    /// Like [`Self::handle_append`]. The access layer has checked the certificate only when the stream was opened.
    async fn handle_streamed_append(
        self,
        caller_id: Arc<str>,
        request: Result<AppendRequest, Status>,
    ) -> Result<AppendReply, Status> {
        if self.context.channels.revocations().contains(&caller_id) {
            return Err(Status::unauthenticated("the certificate has been revoked"));
        }
        self.handle_append(request?).await
    }

    async fn forward(&self, to: u64, request: wire::Request) -> Result<Response<ForwardedReply>, Status> {
        Ok(Response::new(match self.handle(to, request).await? {
            wire::Response::Propose(attempt) => forwarding::encode_proposed(attempt),
            wire::Response::ReadIndex(attempt) => forwarding::encode_read_index(attempt),
            wire::Response::ChangeMembers(attempt) => forwarding::encode_changed(attempt),
            wire::Response::Append(_) | wire::Response::Vote(_) | wire::Response::TransferLeader(_) => {
                return Err(mismatched());
            }
        }))
    }
}

/// `FAILED_PRECONDITION` guarantees to the sender that the request had no effect.
fn rejected(error: HandleError) -> Status {
    Status::failed_precondition(error.to_string())
}

fn malformed(error: DecodeError) -> Status {
    tracing::warn!(%error, "failed to decode a request of another server, which may use a newer cluster version");
    Status::failed_precondition(format!("malformed request: {error}"))
}

fn mismatched() -> Status {
    Status::internal("the response belongs to another kind of request")
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append(&self, request: Request<AppendRequest>) -> Result<Response<AppendReply>, Status> {
        self.watch_leader(&request);
        self.handle_append(request.into_inner()).await.map(Response::new)
    }

    type StreamAppendsStream = BoxStream<'static, Result<AppendReply, Status>>;

    async fn stream_appends(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::StreamAppendsStream>, Status> {
        self.watch_leader(&request);
        let caller_id: Arc<str> = require(&request, &[Role::Server])?.id.as_str().into();
        let service = self.clone();
        // Without topics, it reports only that this server stops.
        let mut follower = Follower::new(&self.context, &[]);
        let stopped = async move { while follower.changed().await.is_ok() {} };
        let ended = tokio::time::timeout(APPEND_STREAM_AGE_MAX, stopped);
        let requests = request.into_inner().take_until(when_woken(ended));
        let replies = requests.then(move |request| service.clone().handle_streamed_append(caller_id.clone(), request));
        Ok(Response::new(replies.boxed()))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let request = request.into_inner();
        let vote = consensus::decode_vote_request(&request).map_err(malformed)?;
        let vote = if request.pre_vote {
            wire::Request::PreVote(vote)
        } else {
            wire::Request::Vote(vote)
        };
        let wire::Response::Vote(response) = self.handle(request.to, vote).await? else {
            return Err(mismatched());
        };
        Ok(Response::new(consensus::encode_voted(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        let request = request.into_inner();
        let transfer = wire::Request::TransferLeader(consensus::decode_transfer(&request).map_err(malformed)?);
        let wire::Response::TransferLeader(response) = self.handle(request.to, transfer).await? else {
            return Err(mismatched());
        };
        Ok(Response::new(consensus::encode_transferred(response)))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ForwardedReply>, Status> {
        let ProposeRequest {
            to,
            timeout_ms,
            transaction,
        } = request.into_inner();
        let request = Proposal::decode(transaction.to_vec()).map_err(|error| malformed(DecodeError::new(error)))?;
        self.forward(to, wire::Request::Propose(Forwarded { timeout_ms, request }))
            .await
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Result<Response<ForwardedReply>, Status> {
        let ReadIndexRequest { to, timeout_ms } = request.into_inner();
        self.forward(
            to,
            wire::Request::ReadIndex(Forwarded {
                timeout_ms,
                request: (),
            }),
        )
        .await
    }

    async fn change_members(&self, request: Request<ChangeMembersRequest>) -> Result<Response<ForwardedReply>, Status> {
        let ChangeMembersRequest { to, timeout_ms, change } = request.into_inner();
        let request = forwarding::decode_change(change).map_err(malformed)?;
        self.forward(to, wire::Request::ChangeMembers(Forwarded { timeout_ms, request }))
            .await
    }

    async fn announce(&self, request: Request<AnnounceRequest>) -> Result<Response<AnnounceReply>, Status> {
        let context = &self.context;
        let addresses = &self.context.peer_addresses;
        let caller = require(&request, &[Role::Server])?.id.parse::<ServerId>();
        let caller = caller.map_err(|_| Status::permission_denied("the certificate has no server ID"))?;
        let members = context.raft.members();
        let known = |id| addresses.resolve(id, members.get(id).map_or("", |member| member.address.as_str()));
        let address = request.into_inner().address;
        if !address.is_empty() && caller != context.server {
            if address != known(caller) {
                let probed = context.channels.probe(&address, Remote::Server(caller)).await;
                probed.map_err(|failure| Status::failed_precondition(failure.to_string()))?;
            }
            addresses.set(caller, &address);
        }
        Ok(Response::new(AnnounceReply {
            server: Some(RaftServerAddress {
                id: context.server.0,
                address: known(context.server),
            }),
            instance: addresses.instance,
        }))
    }

    async fn exchange_watches(&self, request: Request<EndpointWatches>) -> Result<Response<EndpointWatches>, Status> {
        let context = &self.context;
        // A deposed leader may still send its table.
        if context.term.load().is_none() {
            let inherited = Watchers::inherited(Watches::decode(request.into_inner()), context.env.monotonic());
            context.watches.cluster.store(Arc::new(inherited));
        }
        Ok(Response::new(Watches::encode(context.watches.local(context.server))))
    }

    async fn await_watch(&self, _: Request<AwaitWatchRequest>) -> Result<Response<AwaitWatchReply>, Status> {
        // Without topics, it reports only that this server stops.
        let mut follower = Follower::new(&self.context, &[]);
        tokio::select! {
            () = self.context.watches.until_open() => {}
            () = tokio::time::sleep(AWAIT_WATCH_MAX) => {}
            Err(status) = follower.changed() => return Err(status),
        }
        Ok(Response::new(AwaitWatchReply {}))
    }

    async fn state_checksum(
        &self,
        request: Request<StateChecksumRequest>,
    ) -> Result<Response<StateChecksumReply>, Status> {
        let index = request.into_inner().index;
        let checksum = self.context.raft.checksum_at(index, agreement::APPLY_TIMEOUT).await?;
        let checksum = checksum.map(|checksum| checksum.value);
        Ok(Response::new(StateChecksumReply { checksum }))
    }

    async fn report_minority(&self, request: Request<ReportMinorityRequest>) -> Result<Response<Empty>, Status> {
        let ReportMinorityRequest { index, checksum, peer } = request.into_inner();
        let own = Checksum { index, value: checksum };
        self.context.raft.report_minority(own, ServerId(peer)).await;
        Ok(Response::new(Empty {}))
    }

    type ObjectHashesStream = tokio_stream::Iter<std::vec::IntoIter<Result<ObjectHashesReply, Status>>>;

    async fn object_hashes(
        &self,
        _: Request<ObjectHashesRequest>,
    ) -> Result<Response<Self::ObjectHashesStream>, Status> {
        // The caller discards its state next, so a majority must still be there.
        let state = self.context.raft.linearizable().await;
        let state = state.map_err(|error| Status::unavailable(error.to_string()))?;
        let hashed = task::spawn_blocking(move || {
            let hashes = state
                .objects()
                .map(|stored| object_hash(&stored.object, stored.modified));
            hashes.collect::<std::io::Result<Vec<u64>>>()
        });
        let hashes = hashed.await.map_err(std::io::Error::from)??;
        let mut messages = Vec::new();
        for chunk in hashes.chunks(HASHES_PER_MESSAGE) {
            messages.push(Ok(ObjectHashesReply { hashes: chunk.to_vec() }));
        }
        Ok(Response::new(tokio_stream::iter(messages)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotFrame>>,
    ) -> Result<Response<InstallSnapshotReply>, Status> {
        let mut incoming = request.into_inner();
        let (to, header) = consensus::decode_header(incoming.message().await?).map_err(malformed)?;
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let pump = async move {
            while let Some(frame) = incoming.message().await? {
                let chunk = consensus::decode_chunk(frame).map_err(malformed)?;
                if sender.send(chunk).await.is_err() {
                    break;
                }
            }
            Ok::<(), Status>(())
        };
        let installing = self
            .context
            .raft
            .handle_snapshot(to, header, ReceiverStream::new(chunks));
        let (pumped, installed) = tokio::join!(pump, installing);
        pumped?;
        let vote = consensus::encode_vote(&installed.map_err(rejected)?);
        Ok(Response::new(InstallSnapshotReply { vote }))
    }
}
