//! Connections to an agent that accepts none, for example behind NAT. See `docs/design/api.md`.
//!
//! The leader asks the agent, over its session, to call a server. That call then carries the bytes of one connection to the agent.
//!
//! **Invariant:** a tunnel replaces only TCP. Both ends run the same TLS handshake in it as on a socket, and the agent's listener serves
//! it like any other connection, so a server that passes it on can neither read nor alter it.
//! **Invariant:** each tunnel has a TCP connection of its own, so it shares no window or queue with a session or another tunnel.
//! Out of scope: the server's side of the calls (`control-plane/src/agents/reverse_tunnel.rs`).

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, NodeId};
use gantry_proto::api::Chunk;
use tokio::io::{DuplexStream, Join};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Streaming;

use crate::limits::STREAM_WINDOW_BYTES;

/// The header of `ReverseTunnels.Forward` that has the target's ID, as a decimal number.
pub const NODE_HEADER: &str = "gantry-tunnel-node";

/// How long a server waits for an agent's tunnel. It covers an election and the start of the next session.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a server may buffer for a tunnel between two agents, neither of which it controls: one flow control window.
pub const FORWARD_BYTES: usize = STREAM_WINDOW_BYTES as usize;

/// The most requests for tunnels that wait for one agent. A server repeats a request that was dropped.
pub const REQUESTS_MAX: usize = 256;

/// How long TCP may take to connect before a tunnel is tried too: the connection attempt delay of RFC 8305.
pub(crate) const DIRECT_HEAD_START: Duration = Duration::from_millis(250);

/// After a tunnel has won against a direct connection, further connections to the node start with a tunnel for this long.
const PREFERENCE_TIME: DurationMs = DurationMs::secs(60);

/// The largest message, and what a tunnel queues for sending: four TLS records.
const CHUNK_BYTES: usize = 64 << 10;

/// The prefix of the paths of the tunnel service.
pub(crate) const SERVICE_PATH: &str = "/gantry.internal.v1.ReverseTunnels/";

/// One end of a tunnel. Dropping it closes the tunnel, after what has been written.
pub type ReverseTunnel = Join<StreamReader<ReceivedData, Bytes>, DuplexStream>;

/// The sending half of a tunnel, which exists before the call that carries it.
pub struct TunnelWriter(DuplexStream);

impl TunnelWriter {
    /// Returns a writer and the messages that the call must send.
    #[must_use]
    pub fn with_messages() -> (Self, SentMessages) {
        let (writer, reader) = tokio::io::duplex(CHUNK_BYTES);
        (
            Self(writer),
            SentMessages(ReaderStream::with_capacity(reader, CHUNK_BYTES)),
        )
    }

    /// Completes the tunnel with the messages that the call receives.
    #[must_use]
    pub fn join(self, received: Streaming<Chunk>) -> ReverseTunnel {
        tokio::io::join(StreamReader::new(ReceivedData(Box::new(received))), self.0)
    }
}

/// What has been written to a tunnel, as messages.
pub struct SentMessages(ReaderStream<DuplexStream>);

impl Stream for SentMessages {
    type Item = Chunk;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Chunk>> {
        // Reading from memory does not fail.
        let polled = self.0.poll_next_unpin(context);
        polled.map(|read| read?.ok().map(|data| Chunk { data }))
    }
}

/// The data of the messages that a tunnel receives. Boxed, because every connection has room for it.
pub struct ReceivedData(Box<Streaming<Chunk>>);

impl Stream for ReceivedData {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.0.poll_next_unpin(context).map_ok(|chunk| chunk.data);
        polled.map_err(|status| io::Error::new(io::ErrorKind::ConnectionReset, status.message()))
    }
}

/// Copies between two tunnels until either ends. TLS needs no half-close, and one end must not be able to hold the other open.
pub async fn splice(first: ReverseTunnel, second: ReverseTunnel) {
    let (mut from_first, mut to_first) = first.into_inner();
    let (mut from_second, mut to_second) = second.into_inner();
    let copied = tokio::select! {
        copied = tokio::io::copy_buf(&mut from_first, &mut to_second) => copied,
        copied = tokio::io::copy_buf(&mut from_second, &mut to_first) => copied,
    };
    if let Err(error) = copied {
        tracing::debug!(%error, "a forwarded reverse tunnel failed");
    }
}

/// How a member obtains a tunnel.
pub trait TunnelOpener: Send + Sync + 'static {
    /// Returns a tunnel to the agent of a node, or an error within a few seconds.
    fn open(&self, node: NodeId) -> BoxFuture<'_, Result<ReverseTunnel, ApiError>>;
}

/// A member's way to tunnels, and the nodes that have recently needed one.
pub(crate) struct Fallback {
    pub(crate) opener: Box<dyn TunnelOpener>,
    /// Until when a tunnel is tried first, on the monotonic clock.
    preferred_until: Mutex<HashMap<NodeId, DurationMs>>,
}

impl Fallback {
    pub(crate) fn new(opener: Box<dyn TunnelOpener>) -> Self {
        Self {
            opener,
            preferred_until: Mutex::default(),
        }
    }

    pub(crate) fn is_preferred(&self, node: NodeId) -> bool {
        let now = System.monotonic();
        self.preferred_until().get(&node).is_some_and(|until| now < *until)
    }

    pub(crate) fn prefer(&self, node: NodeId) {
        let now = System.monotonic();
        let mut preferred_until = self.preferred_until();
        preferred_until.retain(|_, until| now < *until);
        preferred_until.insert(node, now + PREFERENCE_TIME);
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.preferred_until().remove(&node);
    }

    fn preferred_until(&self) -> MutexGuard<'_, HashMap<NodeId, DurationMs>> {
        self.preferred_until.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
