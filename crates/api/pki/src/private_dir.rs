//! Data directories that hold private keys and secrets, accessible to their owner only.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use gantry_model::{ApiError, ErrorCode};

/// The sticky bit, which marks a directory that many users share, such as `/tmp` (`inode(7)`).
const STICKY: u32 = 0o1000;
/// Permission bits of the group and of other users.
const GROUP_AND_OTHERS: u32 = 0o077;

/// Creates a data directory with mode 0700, or removes group and other access from an existing one.
///
/// # Errors
/// When the directory cannot be created or changed, or is a shared directory with the sticky bit.
pub fn ensure_private_dir(dir: &Path) -> Result<(), ApiError> {
    let object = format!("data directory {}", dir.display());
    let failed = |action: &str, error: io::Error| {
        let (code, hint) = match error.kind() {
            io::ErrorKind::PermissionDenied => (
                ErrorCode::Denied,
                "run as root or as its owner, or set another --data-dir",
            ),
            io::ErrorKind::StorageFull => (ErrorCode::Exhausted, "free space on its file system"),
            _ => (ErrorCode::Internal, "set another --data-dir"),
        };
        ApiError::new(code, object.clone(), format!("failed to {action}: {error}")).hint(hint)
    };
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| failed("create it", error))?;
    let metadata = fs::metadata(dir).map_err(|error| failed("read its mode", error))?;
    let mode = metadata.permissions().mode();
    if mode & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    // The root of a new tmpfs is sticky too, but nothing else uses it.
    let is_shared = mode & STICKY != 0 && fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    if is_shared {
        let reason = "is shared with other users, and would hold private keys";
        return Err(ApiError::invalid(object, reason).hint("set --data-dir to a subdirectory of it"));
    }
    fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(|error| failed("set mode 0700", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_directory_is_rejected_and_left_unchanged() {
        let shared = tempfile::tempdir().unwrap();
        fs::write(shared.path().join("other"), "").unwrap();
        fs::set_permissions(shared.path(), Permissions::from_mode(0o1777)).unwrap();
        assert_eq!(ensure_private_dir(shared.path()).unwrap_err().code, ErrorCode::Invalid);
        assert_eq!(
            fs::metadata(shared.path()).unwrap().permissions().mode() & 0o7777,
            0o1777
        );
    }
}
