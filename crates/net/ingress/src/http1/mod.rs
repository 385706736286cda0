//! An HTTP/1.1 client for replicas (RFC 9112) that runs in the task that serves the client.
//!
//! Hyper's client uses one task per connection and passes the request, the response and each body chunk through
//! channels. Here a request is one write and its response one read. Heads are parsed by `httparse`, as in hyper.
//!
//! ```text
//!   connection ─┬─ upload ── encode ──→ replica
//!               └─ buffer ←─ head, decode ←─┘
//! ```
//!
//! **Invariant:** a connection is reused only if the last request was fully written, its response was unambiguously
//! read to the end, and no further byte followed. A client therefore never receives another client's response.
//!
//! Out of scope: parsing client requests (hyper), header filtering (`headers`) and retries (`forward`).

mod buffer;
mod connection;
mod decode;
mod encode;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod head;
mod upload;

use std::io;

pub(crate) use connection::{Connection, ResponseBody, Timeouts};

use crate::request_body::BodyError;

/// A protocol error in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("invalid HTTP/1 head or trailers")]
    Syntax,
    #[error("head or trailers too large")]
    TooLarge,
    #[error("ambiguous body length")]
    Length,
    #[error("unsupported transfer coding")]
    Coding,
    #[error("invalid chunk framing")]
    Chunk,
}

/// The reason why a response is missing or incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error("connection to the replica failed")]
    Broken(#[from] io::Error),
    #[error("the replica closed the connection prematurely")]
    Closed,
    #[error("malformed response from the replica")]
    Malformed(#[from] Malformed),
    #[error("timed out waiting for the replica")]
    TimedOut,
    #[error(transparent)]
    Body(#[from] BodyError),
}
