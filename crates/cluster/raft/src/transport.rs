//! The transport between servers. It is implemented outside this crate: over gRPC in production and in memory in tests.

use std::time::Duration;

use futures::future::BoxFuture;
use gantry_model::ServerId;
use tokio::sync::mpsc;

use crate::wire::{Request, Response, SnapshotHeader, Vote};

/// Carries requests to another server, which passes them to [`crate::Replicated::handle`].
///
/// **Invariant:** a request is delivered at most once; no implementation retries a call with an unknown outcome.
pub trait Transport: Send + Sync + 'static {
    /// Sends one request and returns its response within `timeout`.
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, TransportError>>;

    /// Sends a snapshot and returns the vote of the peer; the receiving side is [`crate::Replicated::handle_snapshot`].
    fn send_snapshot<'a>(
        &'a self,
        peer: &'a Peer,
        header: SnapshotHeader,
        chunks: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vote, TransportError>>;
}

/// Another server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Server id.
    pub id: ServerId,
    /// The server's address.
    pub address: String,
}

/// A call that got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request had no effect: it was not sent, or was rejected before processing ([`crate::HandleError`]).
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was sent, but its outcome is unknown.
    #[error("no response: {0}")]
    Lost(String),
}
