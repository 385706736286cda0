//! A follower's side of relayed sessions. Each is an HTTP/2 stream on one of a few connections to the leader, so it has its own flow
//! control window, and a slow agent blocks no other.
//!
//! **Invariant:** a follower forwards messages unchanged and never responds for the leader, so leases and fencing do not depend on it.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, stream};
use gantry_model::{DurationMs, NodeId};
use gantry_raft::Leader;
use gantry_rpc::Remote;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, TE};
use hyper::{Method, Request, Response, Uri};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::stream::{Incoming, data_of, request_body, response};
use crate::context::Context;

const RELAY_OPEN: &str = "/gantry.internal.v1.Relay/Open";

/// The node of a relayed session. The leader repeats it in every response that concerns the node and not the follower.
pub(super) const NODE_HEADER: &str = "gantry-relay-node";

/// The IP address from which the agent connected to the follower.
const SOURCE_HEADER: &str = "gantry-relay-source";

/// Connections to the leader. Each carries up to 4,096 sessions.
const CONNECTIONS: usize = 4;

/// After the leader could not be reached, no session tries again for this long.
pub(super) const RETRY_DELAY: DurationMs = DurationMs(250);

/// The authenticated agent of a session.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub node: NodeId,
    /// The source address of the agent's connection.
    pub source: IpAddr,
    pub is_relayed: bool,
}

impl Origin {
    /// Reads the agent that a follower names.
    pub fn relayed(headers: &HeaderMap) -> Option<Self> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        Some(Self {
            node: text(NODE_HEADER)?.parse().ok()?,
            source: text(SOURCE_HEADER)?.parse().ok()?,
            is_relayed: true,
        })
    }
}

/// The connections of a follower to the leader.
#[derive(Default)]
pub(super) struct Relay(Mutex<Option<Upstream>>);

struct Upstream {
    leader: Leader,
    channels: [Channel; CONNECTIONS],
    /// On the monotonic clock.
    retry_at: DurationMs,
}

/// The leader's response to a relayed hello.
pub(super) struct Accepted {
    response: Response<Body>,
    /// Receives the agent's messages after the hello.
    rest: oneshot::Sender<Incoming>,
}

impl Relay {
    /// Sends an agent's hello to the leader. Returns `None` if that server is unreachable or not the leader, in which case the hello
    /// can be sent again.
    pub async fn open(&self, context: &Context, leader: &Leader, origin: Origin, hello: Bytes) -> Option<Accepted> {
        let channel = self.channel(context, leader, origin.node)?;
        let (rest, receiver) = oneshot::channel::<Incoming>();
        let later = receiver.map(|incoming| stream::iter(incoming.ok().map(Incoming::into_data)).flatten());
        let data = stream::iter([hello]).chain(later.flatten_stream());
        let response = match channel.oneshot(request(origin, data)?).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(%error, leader = leader.address, "failed to relay a session");
                self.back_off(context, leader);
                return None;
            }
        };
        let headers = response.headers();
        let code = headers.get(Status::GRPC_STATUS);
        let is_leader = code.is_none_or(|code| Code::from_bytes(code.as_bytes()) != Code::FailedPrecondition);
        // If this server were revoked, the agent must not take that rejection for its own.
        (is_leader && headers.contains_key(NODE_HEADER)).then_some(Accepted { response, rest })
    }

    fn channel(&self, context: &Context, leader: &Leader, node: NodeId) -> Option<Channel> {
        let mut upstream = self.upstream();
        upstream.take_if(|upstream| upstream.leader != *leader);
        let connect = |_| {
            context
                .channels
                .relay_channel(&leader.address, Remote::Server(leader.id))
        };
        let upstream = upstream.get_or_insert_with(|| Upstream {
            leader: leader.clone(),
            channels: std::array::from_fn(connect),
            retry_at: DurationMs::ZERO,
        });
        let channel = &upstream.channels[(node.0 % CONNECTIONS as u64) as usize];
        (upstream.retry_at <= context.env.monotonic()).then(|| channel.clone())
    }

    fn back_off(&self, context: &Context, leader: &Leader) {
        if let Some(upstream) = self.upstream().as_mut().filter(|upstream| upstream.leader == *leader) {
            upstream.retry_at = context.env.monotonic() + RETRY_DELAY;
            // An agent and this server have both lost the leader, so an election is likely.
            context.warmup.start(&context.raft);
        }
    }

    fn upstream(&self) -> MutexGuard<'_, Option<Upstream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Accepted {
    /// Connects the agent's stream to the leader's. The session ends with the Raft `term`, even if the leader hangs, and the agent
    /// then opens the next one on the same connection.
    pub fn forward(self, context: &Context, term: u64, incoming: Incoming) -> Response<Body> {
        let (parts, body) = self.response.into_parts();
        if parts.headers.contains_key(Status::GRPC_STATUS) {
            return Response::from_parts(parts, Body::empty());
        }
        // If the leader has closed the stream, the response ends too.
        drop(self.rest.send(incoming));
        let mut leadership = context.raft.leadership();
        let term_ended = async move {
            // Fails if Raft has stopped.
            let _ = leadership.wait_for(|now| now.term != term).await;
        };
        response(data_of(body).take_until(term_ended))
    }
}

fn request(origin: Origin, data: impl Stream<Item = Bytes> + Send + 'static) -> Option<Request<Body>> {
    let request = Request::builder()
        .method(Method::POST)
        .uri(Uri::from_static(RELAY_OPEN))
        .header(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE)
        .header(TE, HeaderValue::from_static("trailers"))
        .header(NODE_HEADER, origin.node.to_string())
        .header(SOURCE_HEADER, origin.source.to_string());
    request.body(request_body(data)).ok()
}
