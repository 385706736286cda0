//! Why the call of a webhook has failed.

use gantry_dialer::ConnectError;
use gantry_model::ApiError;

use crate::context::TrustError;

/// A call without a successful response.
#[derive(Debug, thiserror::Error)]
#[error("failed to call webhook: Post {url:?}: {source}")]
pub struct CallError {
    pub(super) url: String,
    pub(super) source: Box<ExchangeError>,
}

/// The step of a call that has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error("context deadline exceeded: no response within {seconds}s")]
    Timeout { seconds: u64 },
    #[error("the response has the status {status}")]
    Status { status: hyper::StatusCode },
    #[error(transparent)]
    InvalidUrl(#[from] hyper::http::uri::InvalidUri),
    #[error(transparent)]
    InvalidName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Closed(#[from] tokio::sync::AcquireError),
    #[error(transparent)]
    Connect(#[from] EndpointError),
    #[error(transparent)]
    Handshake(#[from] std::io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
}

/// Why there is no connection to a Service or a host.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    #[error("no endpoints available for service {name:?}")]
    NoEndpoints { name: String },
    #[error("node {node} does not respond")]
    NodeTimeout { node: String },
    #[error(transparent)]
    Forward(ApiError),
    #[error(transparent)]
    Dial(#[from] ConnectError),
}
