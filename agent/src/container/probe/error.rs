//! Why a check or a hook has failed.

use std::io;

use gantry_model::spec::HttpGet;
use gantry_model::{ApiError, DurationMs};
use tonic_health::pb::health_check_response::ServingStatus;

use super::REQUESTS_MAX;

/// The failed action of a probe or a hook.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    #[error("TCP port {port}: {source}")]
    Tcp { port: u16, source: ProbeError },
    #[error("gRPC port {port}: {source}")]
    Grpc { port: u16, source: ProbeError },
    #[error("{request}: {source}")]
    Http { request: Box<HttpGet>, source: ProbeError },
    #[error("{program} exited with code {status}")]
    Exited { program: String, status: i32 },
    #[error("{program} exited with code {status}: {output}")]
    ExitedWithOutput {
        program: String,
        status: i32,
        output: String,
    },
    #[error("{program}: {}", source.reason)]
    Exec { program: String, source: Box<ApiError> },
    /// The spec itself specifies that the action fails, and why.
    #[error("{reason}")]
    Declared { reason: String },
}

/// Why a network action has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("status {status}")]
    HttpStatus { status: u16 },
    #[error("status {code:?}: {message}")]
    GrpcStatus { code: tonic::Code, message: String },
    #[error("the response has no gRPC status")]
    NoGrpcStatus,
    #[error("status {}", status.as_str_name())]
    NotServing { status: ServingStatus },
    #[error("stopped after {REQUESTS_MAX} redirects")]
    TooManyRedirects,
    #[error("failed to resolve {host}: {source}")]
    Resolve { host: String, source: io::Error },
    #[error("{host} has no IPv4 address")]
    NoAddress { host: String },
    #[error("timed out after {timeout}")]
    Timeout { timeout: DurationMs },
    #[error("{}", .0.reason)]
    Socket(ApiError),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    RequestTooLarge(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    InvalidResponse(#[from] prost::DecodeError),
}
