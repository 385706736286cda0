//! Errors for local files.

use std::io;
use std::path::Path;

use gantry_model::{ApiError, ErrorCode};

/// Converts a file I/O error. `action` completes the phrase "cannot …".
pub fn file_error(action: &str, path: &Path, error: &io::Error) -> ApiError {
    let (code, hint) = match error.kind() {
        io::ErrorKind::NotFound => (
            ErrorCode::NotFound,
            "check the path; relative paths start from the current directory",
        ),
        io::ErrorKind::PermissionDenied => (
            ErrorCode::Denied,
            "run as a user with access, or change the file's permissions",
        ),
        io::ErrorKind::IsADirectory => (ErrorCode::Invalid, "specify a file, not a directory"),
        io::ErrorKind::StorageFull => (ErrorCode::Internal, "free up disk space"),
        _ => (ErrorCode::Internal, ""),
    };
    let text = error.to_string();
    let plain = text.split(" (os error").next().unwrap_or_default().to_lowercase();
    let error = ApiError::new(code, path.display().to_string(), format!("cannot {action}: {plain}"));
    match hint {
        "" => error,
        hint => error.hint(hint),
    }
}
