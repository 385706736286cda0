//! Panic containment, so that one bad object or log entry does not stop the processing of all others.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// A panic that [`contain`] has caught.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("internal error: {}", .payload.as_deref().unwrap_or("panic"))]
pub struct Panic {
    /// `None` if the payload was not a string.
    payload: Option<String>,
}

/// Runs `operation` and turns a panic into an error. The caller discards whatever `operation` may have left half changed.
///
/// # Errors
/// When `operation` panics.
pub fn contain<T>(operation: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(operation)).map_err(|panic| {
        let literal = panic.downcast_ref::<&str>().copied();
        let message = literal.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Panic {
            payload: message.map(str::to_string),
        }
    })
}
