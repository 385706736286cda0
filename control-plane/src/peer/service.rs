//! Receives Raft frames from other servers.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_proto::internal::RaftFrame;
use gantry_proto::internal::raft_server::Raft;
use gantry_raft::{HandleError, Method, WIRE_VERSION};
use gantry_rpc::Caller;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::context::Context;

/// Number of snapshot frames buffered ahead of the disk writer.
const FRAMES_AHEAD: usize = 4;

/// The receiving side of Raft.
#[derive(Clone)]
pub struct RaftService {
    context: Arc<Context>,
    /// Source address of the leader's last frame.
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
    fn watch_leader(&self, request: &Request<RaftFrame>) {
        let Some(caller) = request.extensions().get::<Caller>() else {
            return;
        };
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if leader.replace(caller.remote) == Some(caller.remote) {
            return;
        }
        let (context, ended) = (self.context.clone(), caller.closed.clone());
        tokio::spawn(async move {
            ended.cancelled().await;
            context.raft.on_leader_disconnect().await;
        });
    }

    async fn handle(&self, method: Method, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let frame = check_version(request.into_inner())?;
        let response = self
            .context
            .raft
            .handle(method, frame)
            .await
            .map_err(rejection_status)?;
        Ok(Response::new(RaftFrame {
            version: WIRE_VERSION,
            payload: response.into(),
        }))
    }
}

fn check_version(frame: RaftFrame) -> Result<Vec<u8>, Status> {
    if frame.version == WIRE_VERSION {
        return Ok(frame.payload.into());
    }
    Err(Status::failed_precondition(format!(
        "unsupported frame version {}, expected {WIRE_VERSION}: run the same version of gantry on all servers",
        frame.version
    )))
}

/// `FAILED_PRECONDITION` guarantees to the sender that the frame had no effect.
fn rejection_status(error: HandleError) -> Status {
    Status::failed_precondition(error.to_string())
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.watch_leader(&request);
        self.handle(Method::Append, request).await
    }

    async fn vote(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.handle(Method::Vote, request).await
    }

    async fn transfer_leader(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.handle(Method::TransferLeader, request).await
    }

    async fn propose(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.handle(Method::Propose, request).await
    }

    async fn read_index(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.handle(Method::ReadIndex, request).await
    }

    async fn change_members(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        self.handle(Method::ChangeMembers, request).await
    }

    async fn install_snapshot(&self, request: Request<Streaming<RaftFrame>>) -> Result<Response<RaftFrame>, Status> {
        let mut incoming = request.into_inner();
        let (sender, frames) = mpsc::channel(FRAMES_AHEAD);
        let pump = async move {
            while let Some(frame) = incoming.next().await {
                if sender.send(check_version(frame?)?).await.is_err() {
                    break;
                }
            }
            Ok::<(), Status>(())
        };
        let (pumped, response) = tokio::join!(pump, self.context.raft.handle_snapshot(ReceiverStream::new(frames)));
        pumped?;
        Ok(Response::new(RaftFrame {
            version: WIRE_VERSION,
            payload: response.map_err(rejection_status)?.into(),
        }))
    }
}
