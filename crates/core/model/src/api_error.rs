//! The user-facing error type: the affected object, the reason, and a hint.

use std::fmt;

use serde::{Deserialize, Serialize};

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
    /// The path and the reason of each invalid field, which `reason` also lists. Only set where the validation ran.
    #[serde(skip)]
    pub fields: Box<[(String, String)]>,
}

impl ApiError {
    /// Creates an error without a hint; add one with [`ApiError::hint`].
    pub fn new(code: ErrorCode, object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            code,
            object: object.into(),
            reason: reason.into(),
            hint: String::new(),
            fields: Box::default(),
        }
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
