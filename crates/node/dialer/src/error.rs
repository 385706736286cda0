//! Failures to connect.

use std::error::Error;
use std::io;

use hyper_util::client::legacy;

use crate::Refusal;

/// A failure to connect. Messages do not repeat the URL.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum ConnectError {
    #[error("{0}")]
    Refused(Refusal),
    #[error("the cluster's addresses are not known here yet; try again in a moment")]
    NoPolicy,
    #[error("{0}")]
    Tcp(io::Error),
    #[error("timed out after {0} s")]
    Timeout(u64),
    #[error("{0}")]
    Tls(String),
    #[error("the server responded with plain HTTP instead of TLS")]
    PlainHttp,
    #[error("expected an HTTP or HTTPS URL with a host")]
    InvalidUrl,
    #[error("via proxy {proxy}: {reason}")]
    Proxy { proxy: String, reason: String },
}

impl ConnectError {
    /// Returns the connection failure that caused a request to fail, if there is one.
    #[must_use]
    pub fn of(error: &legacy::Error) -> Option<&Self> {
        let mut sources = std::iter::successors(error.source(), |&inner| inner.source());
        sources.find_map(|inner| inner.downcast_ref::<Self>())
    }
}

/// Formats an error and its sources on one line.
#[must_use]
pub fn with_sources(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        source = inner.source();
    }
    text
}
