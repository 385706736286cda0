//! The limiter's errors, in the form that the clients of each protocol understand.

use axum::response::{IntoResponse, Response};
use gantry_model::{ApiError, ErrorCode};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use serde_json::json;
use tonic::Status;

use super::route::Protocol;
use crate::limits::RETRY_DELAY;
use crate::status::{from_error, is_overloaded};

/// The cause by which a Kubernetes client can distinguish [`crate::status::overloaded`] from another 429.
pub const OVERLOADED_CAUSE: &str = "Overloaded";

/// Why a request gets no response from its handler.
#[derive(Debug, Clone)]
pub(super) enum Refusal {
    /// A message or document has `found` bytes, or more.
    TooLarge {
        found: usize,
        limit: usize,
    },
    Error(ApiError),
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Self::Error(error)
    }
}

impl Refusal {
    pub(super) fn to_status(&self) -> Status {
        match self {
            // The wording is tonic's, which `status::to_error` recognizes.
            Self::TooLarge { found, limit } => Status::out_of_range(format!(
                "message length too large: found {found} bytes, the limit is: {limit} bytes"
            )),
            Self::Error(error) => from_error(error),
        }
    }

    pub(super) fn to_response(&self, protocol: Protocol) -> Response {
        let (code, kubernetes_reason, registry_code) = self.codes();
        let message = match self {
            Self::TooLarge { limit, .. } => format!("Request entity too large: limit is {limit}"),
            Self::Error(error) => error.to_string(),
        };
        let is_retryable = matches!(self, Self::Error(error) if is_overloaded(error));
        let body = match protocol {
            Protocol::Grpc => return self.to_status().into_http(),
            Protocol::GrpcWeb => {
                let response: Response = self.to_status().into_http();
                return ([(CONTENT_TYPE, "application/grpc-web+proto")], response).into_response();
            }
            Protocol::Kubernetes => {
                let mut status = json!({
                    "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                    "message": message, "reason": kubernetes_reason, "code": code.as_u16(),
                });
                if is_retryable {
                    let causes = json!([{"reason": OVERLOADED_CAUSE}]);
                    status["details"] = json!({"retryAfterSeconds": RETRY_DELAY.as_secs(), "causes": causes});
                }
                status
            }
            Protocol::Registry => json!({"errors": [{"code": registry_code, "message": message}]}),
            Protocol::Plain => json!({"message": message}),
        };
        let mut response = (code, [(CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response();
        if is_retryable {
            let delay = HeaderValue::from(RETRY_DELAY.as_secs());
            response.headers_mut().insert(RETRY_AFTER, delay);
        }
        response
    }

    /// Returns the HTTP status, the reason of Kubernetes and the code of the registry.
    fn codes(&self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::Error(error) if is_overloaded(error) => {
                (StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", "TOOMANYREQUESTS")
            }
            Self::Error(error) if error.code == ErrorCode::Timeout => {
                (StatusCode::GATEWAY_TIMEOUT, "Timeout", "UNAVAILABLE")
            }
            Self::TooLarge { .. } | Self::Error(_) => {
                (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", "SIZE_INVALID")
            }
        }
    }
}
