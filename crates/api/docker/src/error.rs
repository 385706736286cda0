//! Errors with Docker's status codes and body.

use axum::response::{IntoResponse, Response};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::DecodeError;
use gantry_rpc::status::{is_from_peer, is_overloaded, to_error};
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use serde_json::json;
use tonic::Status;

/// The result of a handler.
pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }

    /// Creates the error for an invalid request.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Returns a conversion for the failures that Docker reports with a 500. Libraries choose their exceptions by the status.
    pub(crate) fn internal_instead_of(statuses: &'static [StatusCode]) -> impl FnOnce(Status) -> Self {
        move |status| match Self::from(status) {
            error if statuses.contains(&error.status) => Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.message),
            error => error,
        }
    }

    /// Returns a conversion that words a 404 as Docker does, because clients search the message for `No such image`, for example.
    pub(crate) fn or_no_such<E: Into<Self>>(kind: &str, name: &str) -> impl FnOnce(E) -> Self {
        move |error| {
            let error: Self = error.into();
            match error.status {
                StatusCode::NOT_FOUND => Self::new(error.status, format!("No such {kind}: {name}")),
                _ => error,
            }
        }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        let status = match error.code {
            ErrorCode::Invalid => StatusCode::BAD_REQUEST,
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Conflict | ErrorCode::AlreadyExists => StatusCode::CONFLICT,
            ErrorCode::Denied => StatusCode::FORBIDDEN,
            ErrorCode::Exhausted if is_overloaded(&error) => StatusCode::TOO_MANY_REQUESTS,
            ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Exhausted | ErrorCode::Timeout | ErrorCode::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let error = to_error(&status, "node");
        match error.code == ErrorCode::Unavailable && !is_from_peer(&status) {
            true => error
                .hint("check with `gantry node ls` that its agent is running")
                .into(),
            false => error.into(),
        }
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        ApiError::from(error).into()
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let body = format!("{}\n", json!({"message": self.message}));
        (self.status, [(CONTENT_TYPE, "application/json")], body).into_response()
    }
}
