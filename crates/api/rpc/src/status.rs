//! The only conversion between API errors and gRPC statuses.
//!
//! An error is sent as a `google.rpc.Status`. Its message is `OBJECT: REASON`, and its `ErrorInfo` has the error code, the
//! object and the hint, and as JSON the typed cause and reference. An invalid field also has a `BadRequest`.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use gantry_model::object::Role;
use gantry_model::{ApiError, Cause, ErrorCode};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::ConnectFailure;
use crate::limits::RETRY_DELAY;

/// The domain of every `ErrorInfo`.
const ERROR_DOMAIN: &str = "gantry";

/// The `ErrorInfo` reason of each error code.
const REASONS: [(ErrorCode, &str); 9] = [
    (ErrorCode::Invalid, "INVALID"),
    (ErrorCode::NotFound, "NOT_FOUND"),
    (ErrorCode::Conflict, "CONFLICT"),
    (ErrorCode::AlreadyExists, "ALREADY_EXISTS"),
    (ErrorCode::Denied, "DENIED"),
    (ErrorCode::Exhausted, "EXHAUSTED"),
    (ErrorCode::Unavailable, "UNAVAILABLE"),
    (ErrorCode::Timeout, "TIMEOUT"),
    (ErrorCode::Internal, "INTERNAL"),
];

/// The trailer that carries a [`Rejection`].
const REJECTION_TRAILER: &str = "gantry-rejection";

/// Why a server rejects the caller's identity, as opposed to its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The identity is revoked. Final.
    Revoked,
    /// Another machine uses the node identity. Final.
    Duplicate,
    /// Another machine may still use the node identity; the caller should retry.
    Contested,
}

impl Rejection {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Revoked => "revoked",
            Self::Duplicate => "duplicate",
            Self::Contested => "contested",
        }
    }

    /// Returns the status for `problem`, marked with this rejection.
    #[must_use]
    pub fn status(self, error: &ApiError) -> Status {
        let mut status = from_error(error);
        let value = MetadataValue::from_static(self.as_str());
        status.metadata_mut().insert(REJECTION_TRAILER, value);
        status
    }

    /// Returns the rejection that a status is marked with.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        let value = status.metadata().get(REJECTION_TRAILER)?;
        let all = [Self::Revoked, Self::Duplicate, Self::Contested];
        all.into_iter()
            .find(|variant| value.as_bytes() == variant.as_str().as_bytes())
    }
}

/// The value of the rejection trailer for a hello that is older than one that the leader has accepted.
const OUTDATED_HELLO: &str = "outdated-hello";

/// Returns the status for a session whose hello is older than one that the leader has accepted.
#[must_use]
pub fn outdated_hello(error: &ApiError) -> Status {
    let mut status = from_error(error);
    let value = MetadataValue::from_static(OUTDATED_HELLO);
    status.metadata_mut().insert(REJECTION_TRAILER, value);
    status
}

/// Returns whether a status is that of [`outdated_hello`].
pub(crate) fn is_outdated_hello(status: &Status) -> bool {
    let value = status.metadata().get(REJECTION_TRAILER);
    value.is_some_and(|value| value == OUTDATED_HELLO)
}

/// Maximum length in bytes of an error's reason and of its hint on the wire. After percent encoding and base64, trailers must
/// fit into HTTP/2's header limit of 16 KiB.
const TEXT_BYTES_MAX: usize = 2048;

/// Maximum length in bytes of an error's object on the wire.
const OBJECT_BYTES_MAX: usize = 256;

/// Returns the gRPC code for an error code.
#[must_use]
pub const fn grpc_code(error_code: ErrorCode) -> Code {
    match error_code {
        ErrorCode::Invalid => Code::InvalidArgument,
        ErrorCode::NotFound => Code::NotFound,
        ErrorCode::Conflict => Code::Aborted,
        ErrorCode::AlreadyExists => Code::AlreadyExists,
        ErrorCode::Denied => Code::PermissionDenied,
        ErrorCode::Exhausted => Code::ResourceExhausted,
        ErrorCode::Unavailable => Code::Unavailable,
        ErrorCode::Timeout => Code::DeadlineExceeded,
        ErrorCode::Internal => Code::Internal,
    }
}

/// Returns the error code for a gRPC code, for statuses without error details.
#[must_use]
pub const fn error_code(grpc_code: Code) -> ErrorCode {
    match grpc_code {
        Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => ErrorCode::Invalid,
        Code::NotFound => ErrorCode::NotFound,
        Code::AlreadyExists => ErrorCode::AlreadyExists,
        Code::Aborted | Code::FailedPrecondition => ErrorCode::Conflict,
        Code::PermissionDenied | Code::Unauthenticated => ErrorCode::Denied,
        Code::ResourceExhausted => ErrorCode::Exhausted,
        Code::Unavailable | Code::Cancelled => ErrorCode::Unavailable,
        Code::DeadlineExceeded => ErrorCode::Timeout,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => ErrorCode::Internal,
    }
}

/// Returns the status that carries an error.
///
/// ```
/// use gantry_model::{ApiError, ErrorCode};
/// use gantry_rpc::status::{from_error, to_error};
///
/// let error = ApiError::not_found("node alpha", "not found").hint("run `gantry node ls`");
/// let status = from_error(&error);
/// assert_eq!(status.message(), "node alpha: not found");
/// assert_eq!(to_error(&status, "server"), error);
/// ```
#[must_use]
pub fn from_error(error: &ApiError) -> Status {
    with_code(grpc_code(error.code), error)
}

/// Like [`from_error`], for an unauthenticated caller.
#[must_use]
pub fn unauthenticated(error: &ApiError) -> Status {
    with_code(Code::Unauthenticated, error)
}

/// Returns the status for a resource version that the server's history no longer reaches.
#[must_use]
pub fn version_too_old(version: u64) -> Status {
    let error = ApiError::invalid(format!("resource version {version}"), "is too old");
    let error = error
        .caused_by(Cause::VersionTooOld)
        .hint("list again from the first page, and watch from the version of that list");
    with_reason(Code::OutOfRange, "VERSION_TOO_OLD", &error)
}

/// Returns whether an error was made by [`version_too_old`].
#[must_use]
pub fn is_version_too_old(error: &ApiError) -> bool {
    error.is(&Cause::VersionTooOld)
}

/// Returns the error for a request that had no effect and should be repeated later. Its status has a `RetryInfo`.
#[must_use]
pub fn overloaded(caller: &str) -> ApiError {
    ApiError::exhausted(caller, "has too many requests or too much data in flight")
        .caused_by(Cause::Overloaded)
        .hint("try again, or keep fewer requests and streams open")
}

/// Returns whether an error was made by [`overloaded`].
#[must_use]
pub fn is_overloaded(error: &ApiError) -> bool {
    error.is(&Cause::Overloaded)
}

/// Returns the time after which the server asks for a refused request again.
#[must_use]
pub fn retry_delay(status: &Status) -> Option<Duration> {
    status.get_details_retry_info()?.retry_delay
}

/// Returns the status for a caller without credentials.
#[must_use]
pub fn no_certificate() -> Status {
    let error = ApiError::denied("this client", "presented no cluster certificate");
    unauthenticated(&error.hint(
        "join first: `gantry cluster join --token-file FILE ADDRESS`, with a token from `gantry cluster token create`",
    ))
}

/// Returns the error for a revoked identity, with instructions for joining again.
#[must_use]
pub fn revoked(role: Role, id: &str) -> ApiError {
    const REMOVED: &str = "was removed from the cluster and its identity is revoked";
    let (kind, reason, command) = match role {
        Role::Admin | Role::User => (
            role.as_str(),
            "this identity is revoked",
            "run `gantry cluster join --token-file FILE HOST:PORT`",
        ),
        Role::Agent => (
            "node",
            REMOVED,
            "start the agent with `--join HOST:PORT --token-file FILE`",
        ),
        Role::Server => (
            "server",
            REMOVED,
            "start the server on an empty data directory with `--join HOST:PORT --token-file FILE`",
        ),
    };
    let hint = format!(
        "to join again, get a new token from `{}` and {command}",
        token_command(role)
    );
    ApiError::denied(format!("{kind} {id}"), reason).hint(hint)
}

/// Returns the error for an identity that a recovered cluster does not know, with instructions for joining again.
#[must_use]
pub fn lost_identity(role: Role, id: &str) -> ApiError {
    let mut error = revoked(role, id).caused_by(Cause::LostIdentity);
    error.reason = "joined after the state that the cluster was recovered from".to_string();
    match role {
        Role::Agent => error.hint.push_str("; the node keeps its ID and volumes"),
        Role::Admin => error.hint.push_str(
            "; without another admin, create the token as root on a server, with `--context /var/lib/gantry/server/identity \
             --server 127.0.0.1:7600`",
        ),
        Role::Server | Role::User => {}
    }
    error
}

/// Returns whether an error was made by [`lost_identity`].
#[must_use]
pub fn is_lost_identity(error: &ApiError) -> bool {
    error.is(&Cause::LostIdentity)
}

/// Returns the command that creates a join token for a role.
#[must_use]
pub fn token_command(role: Role) -> String {
    match role {
        Role::User => "gantry user token NAME --join".to_string(),
        Role::Server | Role::Agent | Role::Admin => format!("gantry cluster token create {role}"),
    }
}

/// Returns the status of a server that is not the leader: `FAILED_PRECONDITION`.
#[must_use]
pub fn not_leader() -> Status {
    let error = ApiError::unavailable("this server", "is not the leader");
    with_code(Code::FailedPrecondition, &error)
}

fn with_code(grpc_code: Code, error: &ApiError) -> Status {
    let known = REASONS.into_iter().find(|(code, _)| *code == error.code);
    with_reason(grpc_code, known.map_or("INTERNAL", |(_, reason)| reason), error)
}

fn with_reason(grpc_code: Code, reason: &str, error: &ApiError) -> Status {
    let object = truncate_text(&error.object, OBJECT_BYTES_MAX);
    let description = truncate_text(&error.reason, TEXT_BYTES_MAX);
    let hint = truncate_text(&error.hint, TEXT_BYTES_MAX);
    let mut metadata = HashMap::from([("object".to_string(), object.clone()), ("hint".to_string(), hint)]);
    let cause = error
        .details
        .cause
        .as_ref()
        .and_then(|cause| serde_json::to_string(cause).ok());
    let reference = error
        .details
        .reference
        .as_ref()
        .and_then(|reference| serde_json::to_string(reference).ok());
    metadata.insert("cause".to_string(), cause.unwrap_or_default());
    metadata.insert("reference".to_string(), reference.unwrap_or_default());
    metadata.retain(|_, text| !text.is_empty());
    let mut details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, metadata);
    if is_overloaded(error) {
        details.set_retry_info(Some(RETRY_DELAY));
    }
    for (path, reason) in &error.details.fields {
        details.add_bad_request_violation(
            truncate_text(path, OBJECT_BYTES_MAX),
            truncate_text(reason, OBJECT_BYTES_MAX),
        );
    }
    if grpc_code == Code::InvalidArgument && error.details.fields.is_empty() && is_field_path(&object) {
        details.add_bad_request_violation(object.as_str(), description.as_str());
    }
    let message = if object.is_empty() {
        description
    } else {
        format!("{object}: {description}")
    };
    Status::with_error_details(grpc_code, message, details)
}

/// Returns whether an error's object is a field such as `metadata.name`, as opposed to an object such as `user alice`.
fn is_field_path(object: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_.".contains(&byte);
    // A map key in brackets can contain any character.
    let start = object.split('[').next().unwrap_or(object);
    start.starts_with(|first: char| first.is_ascii_lowercase()) && start.bytes().all(is_allowed)
}

fn truncate_text(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_string();
    }
    format!("{}…", &text[..text.floor_char_boundary(bytes_max)])
}

/// Converts a status into an error; `object` names the callee, such as `server 10.0.0.1:7600`.
#[must_use]
pub fn to_error(status: &Status, object: &str) -> ApiError {
    if let Some(error) = from_details(status) {
        return error;
    }
    if let Some(failure) = connect_failure(status) {
        return failure.to_error(object);
    }
    if let Some(alert) = certificate_alert(status) {
        return ApiError::denied(object,
            format!("rejected this client's certificate ({alert})"),
        )
        .hint("the certificate is from another cluster, expired or revoked: check the clocks, or join again with a new token");
    }
    let message = status.message();
    if status.code() == Code::OutOfRange && message.contains("message length too large") {
        return too_large(object, message);
    }
    // Only locally created statuses have a source, which means that the connection broke before the server's status
    // arrived.
    let broken = status.source().is_some() && status.code() != Code::DeadlineExceeded;
    let code = if broken {
        ErrorCode::Unavailable
    } else {
        error_code(status.code())
    };
    let reason = match (status.code(), message) {
        (Code::Unimplemented, "") => "does not implement this call".to_string(),
        (_, "") => status.code().description().to_string(),
        _ if is_silent_peer(status) => "stopped responding".to_string(),
        (_, message) => describe_transport_error(message),
    };
    let error = ApiError::new(code, object, reason);
    match (status.code(), code) {
        (Code::Unimplemented, _) => error.hint("both sides must run compatible versions of gantry"),
        (_, ErrorCode::Unavailable) => error.hint("check that the server is running and reachable over the network"),
        _ => error,
    }
}

fn from_details(status: &Status) -> Option<ApiError> {
    let mut info = status
        .get_details_error_info()
        .filter(|info| info.domain == ERROR_DOMAIN)?;
    let known = REASONS.into_iter().find(|(_, reason)| *reason == info.reason);
    let code = known.map_or(error_code(status.code()), |(code, _)| code);
    let object = info.metadata.remove("object").unwrap_or_default();
    let hint = info.metadata.remove("hint").unwrap_or_default();
    let message = status.message();
    let reason = message.strip_prefix(&format!("{object}: ")).unwrap_or(message);
    let mut error = ApiError::new(code, object, reason).hint(hint);
    // A cause that only a newer version knows is dropped.
    error.details = gantry_model::ErrorDetails {
        reference: info
            .metadata
            .get("reference")
            .and_then(|json| serde_json::from_str(json).ok()),
        cause: info
            .metadata
            .get("cause")
            .and_then(|json| serde_json::from_str(json).ok()),
        fields: Vec::new(),
    }
    .into();
    Some(error)
}

/// Parses tonic's `error decoding: message length too large: found 20 bytes, the limit is: 10 bytes`.
fn too_large(object: &str, message: &str) -> ApiError {
    let mut numbers = message
        .split(|character: char| !character.is_ascii_digit())
        .filter_map(|text| text.parse::<u64>().ok())
        .map(gantry_model::ByteSize);
    let reason = match (numbers.next(), numbers.next()) {
        (Some(actual), Some(limit)) => format!("the message of {actual} is larger than the limit of {limit}"),
        _ => "the message is too large".to_string(),
    };
    ApiError::exhausted(object, reason).hint("split the application into several, or move large configs out of it")
}

/// Returns whether the connection was closed because the peer did not acknowledge a ping, as when its process is frozen.
fn is_silent_peer(status: &Status) -> bool {
    sources(status).any(|error| {
        error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_timeout)
    })
}

fn describe_transport_error(message: &str) -> String {
    if matches!(message, "transport error" | "http2 error") || message.starts_with("h2 protocol error") {
        return "connection lost".to_string();
    }
    message.to_string()
}

/// Returns whether the request never left this process, so that a retry elsewhere cannot execute it twice.
#[must_use]
pub fn is_unsent(status: &Status) -> bool {
    connect_failure(status).is_some()
}

/// Returns whether the peer sent this error, as opposed to a failure of the connection.
#[must_use]
pub fn is_from_peer(status: &Status) -> bool {
    from_details(status).is_some()
}

/// Returns whether the peer presented a certificate from an unexpected CA.
pub(crate) fn is_foreign_ca(status: &Status) -> bool {
    connect_failure(status).is_some_and(ConnectFailure::is_foreign_ca)
}

fn connect_failure(status: &Status) -> Option<&ConnectFailure> {
    sources(status).find_map(|error| error.downcast_ref::<ConnectFailure>())
}

/// With TLS 1.3, the client learns only after its handshake that the server rejected its certificate. h2 keeps only the
/// kind and text of an I/O error, so the text must be parsed.
fn certificate_alert(status: &Status) -> Option<String> {
    sources(status)
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .filter(|error| error.kind() == std::io::ErrorKind::InvalidData)
        .find_map(|error| {
            error
                .to_string()
                .split_once("fatal alert: ")
                .map(|(_, alert)| alert.to_string())
        })
}

fn sources(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let mut next = status.source();
    std::iter::from_fn(move || {
        let error = next?;
        next = error.source();
        Some(error)
    })
}

#[cfg(test)]
mod tests {
    use gantry_model::ObjectRef;

    use super::*;

    #[test]
    fn every_error_round_trips() {
        for (error_code, _) in REASONS {
            let error = ApiError::new(error_code, "service shop/wéb", "reason\nin two lines").hint("do: 100 %");
            let status = from_error(&error);
            assert_eq!(to_error(&status, "server x"), error);
            assert_eq!(super::error_code(status.code()), error_code, "{error_code:?}");
        }
    }

    #[test]
    fn the_cause_and_the_reference_round_trip() {
        let error = ApiError::about(ErrorCode::Exhausted, ObjectRef::service("shop", "web"), "any text")
            .caused_by(Cause::DockerfileLine(3));
        assert_eq!(to_error(&from_error(&error), "server x"), error);
        assert!(is_overloaded(&to_error(&from_error(&overloaded("alice")), "server x")));
    }

    #[test]
    fn details_survive_the_headers() {
        let error = ApiError::invalid("metadata.name", "'%41 ä' is invalid\n").hint("rename it");
        let mut headers = tonic::codegen::http::HeaderMap::new();
        from_error(&error).add_header(&mut headers).expect("valid headers");
        let status = Status::from_header_map(&headers).expect("a status");
        assert_eq!(to_error(&status, "server x"), error);
        assert_eq!(status.get_details_error_info().expect("error info").reason, "INVALID");
        let violations = status
            .get_details_bad_request()
            .expect("a bad request")
            .field_violations;
        assert_eq!(violations[0].field, "metadata.name");

        let status = from_error(&ApiError::invalid("user alice", "is invalid"));
        assert!(status.get_details_bad_request().is_none());
        assert_eq!(to_error(&not_leader(), "server x").code, ErrorCode::Unavailable);
    }

    #[test]
    fn oversized_error_is_truncated() {
        let error = ApiError::invalid("x", "ä".repeat(100_000));
        let received = to_error(&from_error(&error), "server x");
        assert!(received.reason.ends_with('…') && received.reason.len() < TEXT_BYTES_MAX + 8);
    }

    #[test]
    fn status_without_details_names_the_callee() {
        let status = Status::new(
            Code::OutOfRange,
            "Error, decoded message length too large: found 20971520 bytes, the limit is: 16777216 bytes",
        );
        let error = to_error(&status, "server a:1");
        assert_eq!(error.reason, "the message of 20 MiB is larger than the limit of 16 MiB");
        assert_eq!(error.code, ErrorCode::Exhausted);
        let error = to_error(&Status::new(Code::Unavailable, "transport error"), "server a:1");
        assert_eq!(
            (error.code, error.object.as_str()),
            (ErrorCode::Unavailable, "server a:1")
        );
        assert!(!error.hint.is_empty());
    }

    #[test]
    fn http2_errors_are_reported_as_a_lost_connection() {
        for detail in ["error reading a body from connection", "connection error"] {
            let status = Status::unknown(format!("h2 protocol error: {detail}"));
            assert_eq!(to_error(&status, "server").reason, "connection lost");
        }
        assert_eq!(
            to_error(&Status::unavailable("http2 error"), "server").reason,
            "connection lost"
        );
    }
}
