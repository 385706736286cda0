//! Statuses in the responses that are not gRPC.

use axum::response::{IntoResponse, Response};
use gantry_model::ApiError;
use gantry_rpc::status::{to_error, unauthenticated};
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use serde_json::json;
use tonic::{Code, Status};

/// Returns the status for a request without a valid session.
pub(crate) fn not_logged_in() -> Status {
    let error = ApiError::denied("this browser", "is not logged in");
    unauthenticated(&error.hint("run `gantry console`, or log in with a token from `gantry user token`"))
}

/// Returns a status as JSON.
pub(crate) fn status_json(status: &Status) -> String {
    let hint = to_error(status, "server").hint;
    json!({"code": status.code() as i32, "message": status.message(), "hint": hint}).to_string()
}

/// A status as an HTTP response.
pub(crate) struct Refusal(pub(crate) Status);

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let code = match self.0.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (code, [(CONTENT_TYPE, "application/json")], status_json(&self.0)).into_response()
    }
}
