//! Builds HTTP responses, and the errors that are not about an object.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use gantry_kube_objects::json::append;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::{ApiError, ErrorCode};
use gantry_rpc::limiter::OVERLOADED_CAUSE;
use gantry_rpc::status::is_overloaded;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WARNING};
use serde_json::Value;

const JSON: &str = "application/json";

/// Maximum number of `Warning` headers. Python's HTTP client fails at 100 headers.
const WARNINGS_MAX: usize = 48;

/// Maximum length of one warning.
const WARNING_CHARS_MAX: usize = 512;

/// Room for a typical object, so that its buffer is allocated once.
const OBJECT_BYTES: usize = 4096;

/// Returns a response with a JSON body.
pub fn json(code: u16, value: &Value) -> Response {
    let mut body = Vec::with_capacity(OBJECT_BYTES);
    append(&mut body, value);
    body.push(b'\n');
    encoded(code, body)
}

/// Returns a response whose body is JSON already.
pub fn encoded(code: u16, mut body: Vec<u8>) -> Response {
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    // The limiter counts the length, and the capacity can be twice that.
    body.shrink_to_fit();
    (code, [(CONTENT_TYPE, JSON)], body).into_response()
}

/// Returns a successful response whose body is produced as the client reads it.
pub fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    (
        [(CONTENT_TYPE, JSON)],
        Body::from_stream(chunks.map(Ok::<_, Infallible>)),
    )
        .into_response()
}

/// Returns the response for an error.
pub fn error(status: &Status) -> Response {
    let mut response = json(status.code, &status.to_json());
    if let Some(seconds) = status
        .details
        .integer("retryAfterSeconds")
        .filter(|seconds| *seconds > 0)
    {
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    response
}

/// Adds `Warning` headers (RFC 7234, section 5.5).
pub fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    let omitted = (warnings.len() > WARNINGS_MAX).then_some("further warnings are omitted");
    for warning in warnings.iter().take(WARNINGS_MAX).map(String::as_str).chain(omitted) {
        let printable = warning
            .chars()
            .map(|character| if character.is_control() { ' ' } else { character });
        let text: String = printable.take(WARNING_CHARS_MAX).collect();
        let quoted = format!("299 - \"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        if let Ok(value) = HeaderValue::from_bytes(quoted.as_bytes()) {
            response.headers_mut().append(WARNING, value);
        }
    }
    response
}

/// 404 for a path that is not served.
pub fn no_such_path() -> Status {
    Status::new(404, "NotFound", "the server could not find the requested resource")
}

/// 405 for a path that is served with other methods.
pub fn method_not_allowed() -> Status {
    Status::method_not_allowed("the server does not allow this method on the requested resource")
}

/// 422 for an invalid parameter. `kind` is that of the options, such as `ListOptions`.
pub fn invalid_options(kind: &str, cause: FieldError) -> Status {
    Status::invalid(&unserved_type("meta.k8s.io", kind), "", &[cause])
}

/// Returns a type that only occurs in error messages.
pub fn unserved_type(group: &str, kind: &str) -> ResourceType {
    ResourceType {
        group: group.into(),
        kind: kind.into(),
        ..ResourceType::named(KubeKind::Namespace).clone()
    }
}

/// Makes clients repeat a request that had no effect.
pub fn retryable(mut status: Status) -> Status {
    status.details.set("retryAfterSeconds", 1);
    status
}

/// Converts a failure of the server or the cluster. After a timeout the outcome is unknown, so that is not marked as retryable.
pub fn cluster_error(error: impl Into<ApiError>) -> Status {
    let error: ApiError = error.into();
    let message = error.to_string();
    match error.code {
        ErrorCode::Invalid => Status::bad_request(message),
        ErrorCode::NotFound => Status::new(404, "NotFound", message),
        ErrorCode::Conflict | ErrorCode::AlreadyExists => Status::new(409, "Conflict", message),
        ErrorCode::Denied => Status::new(403, "Forbidden", message),
        ErrorCode::Exhausted if is_overloaded(&error) => {
            let mut status = retryable(Status::new(429, "TooManyRequests", message));
            status
                .details
                .set("causes", serde_json::json!([{"reason": OVERLOADED_CAUSE}]));
            status
        }
        ErrorCode::Exhausted => retryable(Status::new(429, "TooManyRequests", message)),
        ErrorCode::Unavailable => retryable(Status::new(503, "ServiceUnavailable", message)),
        ErrorCode::Timeout => Status::new(504, "Timeout", message),
        ErrorCode::Internal => Status::internal(message),
    }
}
