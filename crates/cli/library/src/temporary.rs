//! Temporary directories.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gantry_env::{Env, System};
use gantry_model::ApiError;

use crate::failure::file_error;
use crate::{interrupt, platform};

/// A temporary directory that is removed on drop, and when a signal ends the process.
#[derive(Debug)]
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates a directory accessible only to its owner.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new() -> Result<Self, ApiError> {
        let path = std::env::temp_dir().join(format!("gantry-build-{:016x}", System.random_u64()));
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        let created = created.and_then(|()| interrupt::remove_on_exit(path.clone()));
        created.map_err(|error| file_error("be created", &path, &error))?;
        Ok(Self(path))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl TempDir {
    /// Removes the directory immediately, even if it is still referenced.
    pub fn remove(&self) {
        // Anything that cannot be removed is left to the system's temp cleanup.
        let _ = platform::remove_all(&self.0);
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        self.remove();
    }
}
