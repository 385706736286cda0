//! The user-facing error type: the affected object, the reason, and a hint.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{BoxedOrDefault, ObjectRef};

/// The category of an error. `rpc` maps it to gRPC codes and `cli` to exit codes, each in one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The input is invalid; retrying it unchanged will fail again.
    Invalid,
    /// The object does not exist.
    NotFound,
    /// The object was modified concurrently, or is in a state that forbids the operation; reread it before retrying.
    Conflict,
    /// A resource with this key exists.
    AlreadyExists,
    /// The caller is unauthenticated or unauthorized.
    Denied,
    /// A limit, quota or pool is exhausted.
    Exhausted,
    /// A transient failure (no leader, no quorum, node unreachable); a retry may succeed.
    Unavailable,
    /// A deadline passed; the outcome is unknown.
    Timeout,
    /// A bug in Gantry, or corrupt data.
    Internal,
}

/// A user-facing error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(deny_unknown_fields)]
pub struct ApiError {
    /// The error category.
    pub code: ErrorCode,
    /// The affected object, such as `service shop/web` or `node alpha`.
    pub object: String,
    /// The cause; lower case, no full stop.
    pub reason: String,
    /// Suggested next step; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
    /// What the texts say, for code.
    #[serde(skip)]
    pub details: BoxedOrDefault<ErrorDetails>,
}

/// The parts of an [`ApiError`] that code inspects. Most errors have none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ErrorDetails {
    /// The affected object.
    pub reference: Option<ObjectRef>,
    /// The cause.
    pub cause: Option<Cause>,
    /// The path and the reason of each invalid field, which the error's reason also lists. Only set where the validation ran.
    pub fields: Vec<(String, String)>,
}

static_default!(ErrorDetails);

/// The causes of errors and warnings that code reacts to, or that the APIs word differently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Cause {
    /// The server's history no longer reaches a resource version.
    VersionTooOld,
    /// The request had no effect, and should be repeated later.
    Overloaded,
    /// The caller joined after the state that the cluster was recovered from.
    LostIdentity,
    /// The connection of a stream broke without a status from the server.
    StreamBroken,
    /// A build failed at this line of its Dockerfile.
    DockerfileLine(u32),
    /// A container failed to start with this exit code: 127 if its program is missing, 126 if that is not executable.
    StartFailed(i32),
    /// The autoscaler owns the number of replicas.
    Autoscaled,
    /// A quota is exceeded.
    Quota,
    /// A quota requires a limit or a reservation.
    LimitRequired,
    /// Replicas share a node-local volume.
    SharedVolume,
    /// Node-local data restricts the placement or the update order.
    LocalData,
    /// A name or an ingress port belongs to another object.
    Taken,
    /// This setting of a service was refused, such as `ports` or `privileged`.
    Setting(String),
    /// No virtual address is left.
    NoAddress,
}

/// Something that was accepted, but may not have the intended effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// What happens; lower case, no full stop.
    pub reason: String,
    /// The cause, and the native API's hint for it.
    pub remedy: Option<(Cause, &'static str)>,
}

impl From<String> for Warning {
    fn from(reason: String) -> Self {
        Self { reason, remedy: None }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some((_, hint)) => write!(formatter, "{}; {hint}", self.reason),
            None => formatter.write_str(&self.reason),
        }
    }
}

impl ApiError {
    /// Creates an error without a hint; add one with [`ApiError::hint`].
    pub fn new(code: ErrorCode, object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            code,
            object: object.into(),
            reason: reason.into(),
            hint: String::new(),
            details: BoxedOrDefault::default(),
        }
    }

    /// Creates the error for invalid input.
    pub fn invalid(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Invalid, object, reason)
    }

    /// Creates the error for an object that does not exist.
    pub fn not_found(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::NotFound, object, reason)
    }

    /// Creates the error for an object whose state forbids the operation.
    pub fn conflict(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Conflict, object, reason)
    }

    /// Creates the error for a caller without permission.
    pub fn denied(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Denied, object, reason)
    }

    /// Creates the error for an exhausted limit.
    pub fn exhausted(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Exhausted, object, reason)
    }

    /// Creates the error for a transient failure.
    pub fn unavailable(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unavailable, object, reason)
    }

    /// Creates the error for a bug or corrupt data.
    pub fn internal(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Internal, object, reason)
    }

    /// Like [`ApiError::new`], for an object that a front end may name differently.
    pub fn about(code: ErrorCode, object: ObjectRef, reason: impl Into<String>) -> Self {
        let mut error = Self::new(code, object.to_string(), reason);
        error.details.reference = Some(object);
        error
    }

    /// Sets the cause.
    #[must_use]
    pub fn caused_by(mut self, cause: Cause) -> Self {
        self.details.cause = Some(cause);
        self
    }

    /// Sets the invalid fields.
    #[must_use]
    pub fn fields(mut self, fields: impl IntoIterator<Item = (String, String)>) -> Self {
        self.details.fields = fields.into_iter().collect();
        self
    }

    /// Returns whether the error has this cause.
    #[must_use]
    pub fn is(&self, cause: &Cause) -> bool {
        self.details.cause.as_ref() == Some(cause)
    }

    /// Sets the hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.object.is_empty() {
            formatter.write_str(&self.reason)?;
        } else {
            write!(formatter, "{}: {}", self.object, self.reason)?;
        }
        if self.hint.is_empty() {
            return Ok(());
        }
        write!(formatter, " ({})", self.hint)
    }
}
