//! The host paths of bind mounts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use gantry_lifecycle::Failure;

use super::{checks, ensure_dir, io_failure, permanent_failure};

/// Checks the source of a bind mount. With `create`, a missing one becomes a directory.
pub(super) fn source(source: &Path, create: bool) -> Result<PathBuf, Failure> {
    if !source.is_absolute() {
        return Err(permanent_failure(format!(
            "invalid bind source '{}': expected an absolute path",
            source.display()
        )));
    }
    checks::docker_socket(source)?;
    match fs::metadata(source) {
        Ok(_) => Ok(source.to_path_buf()),
        Err(error) if error.kind() == io::ErrorKind::NotFound && create => ensure_dir(source.to_path_buf()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(permanent_failure(format!(
            "bind source {} does not exist on this node: create it there, or use a path relative to the project",
            source.display()
        ))),
        Err(error) => Err(io_failure("stat bind source", source, &error)),
    }
}
