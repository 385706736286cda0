//! Errors from applying a plan to the kernel.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ErrorCode};

/// A failed operation on the node's network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The netlink socket could not be opened.
    #[error("failed to open a netlink socket")]
    Socket {
        /// The underlying error.
        source: io::Error,
    },
    /// The kernel rejected a link, address or route request.
    #[error("failed to {action}")]
    Netlink {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        source: rtnetlink::Error,
    },
    /// An operation on a sysctl or a file in the run directory failed.
    #[error("failed to {action} {path}", path = path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// An operation on a network namespace failed.
    #[error("failed to {action} network namespace {path}", path = path.display())]
    Namespace {
        /// The operation that failed.
        action: &'static str,
        /// The namespace file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A required program could not be run.
    #[error("failed to run {program}: install it, or add its directory to PATH")]
    Program {
        /// The program name.
        program: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// A program exited with an error.
    #[error("{program} failed: {message}")]
    ProgramFailed {
        /// The program name.
        program: &'static str,
        /// Its standard error.
        message: String,
    },
    /// A program timed out.
    #[error("{program} timed out")]
    ProgramTimeout {
        /// The program name.
        program: &'static str,
    },
    /// The nftables rules were rejected.
    #[error("failed to load rules into nftables table {table}: {message}")]
    Rules {
        /// The table.
        table: String,
        /// The error message from nft.
        message: String,
    },
    /// A WireGuard link could not be configured.
    #[error("failed to configure WireGuard link {link}")]
    Tunnel {
        /// The link name.
        link: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Conntrack entries could not be read or deleted.
    #[error("failed to delete conntrack entries of removed endpoints")]
    Conntrack {
        /// The underlying error.
        source: io::Error,
    },
    /// A link that should exist is missing.
    #[error("link {name} not found: apply a plan first")]
    LinkMissing {
        /// The link name.
        name: String,
    },
    /// No plan has been applied yet.
    #[error("no plan has been applied: the replica's gateway is unknown")]
    NotApplied,
    /// The configured pool for standalone containers overlaps an existing route.
    #[error("pool {pool} for standalone containers overlaps route {route} on this node: configure a different pool")]
    PoolOverlap {
        /// The pool.
        pool: Ipv4Net,
        /// The overlapping route.
        route: Ipv4Net,
    },
    /// Every default pool overlaps a route.
    #[error("every default pool for standalone containers overlaps a route on this node: configure a pool")]
    NoPool,
    /// All addresses are in use.
    #[error("no free address in pool {pool}: remove containers, or configure a larger pool")]
    PoolExhausted {
        /// The pool.
        pool: Ipv4Net,
    },
    /// An invalid link or table name.
    #[error(
        "invalid {kind} name '{name}': expected 1 to {length_max} characters from a-z, 0-9, '_' and '-', starting with a letter"
    )]
    Name {
        /// The name.
        name: String,
        /// The kind of object being named.
        kind: &'static str,
        /// The maximum length.
        length_max: usize,
    },
    /// The DNS server could not bind its sockets.
    #[error("failed to listen for DNS on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

/// Adds the attempted operation to a netlink error.
pub(crate) trait NetlinkContext<T> {
    fn context(self, action: impl FnOnce() -> String) -> Result<T, NetworkError>;
}

impl<T> NetlinkContext<T> for Result<T, rtnetlink::Error> {
    fn context(self, action: impl FnOnce() -> String) -> Result<T, NetworkError> {
        self.map_err(|source| NetworkError::Netlink {
            action: action(),
            source,
        })
    }
}

/// Returns the positive errno of a netlink error.
pub(crate) fn errno(error: &rtnetlink::Error) -> Option<nix::errno::Errno> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(nix::errno::Errno::from_raw(message.raw_code().abs())),
        _ => None,
    }
}

impl From<NetworkError> for ApiError {
    fn from(error: NetworkError) -> Self {
        let mut reason = error.to_string();
        let mut source = std::error::Error::source(&error);
        while let Some(inner) = source {
            reason.push_str(&format!(": {inner}"));
            source = inner.source();
        }
        Self::new(ErrorCode::Unavailable, "node network", reason)
    }
}
