//! Scratch directories in the store's `tmp/`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::blobs::create_layer_dir;
use crate::error::{ImageError, Result};
use crate::store::Store;

/// A scratch directory on the store's file system for future layers. It is created on first use and removed on drop.
#[derive(Debug)]
pub struct Workspace {
    path: PathBuf,
}

impl Workspace {
    /// Returns the directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn path(&self) -> Result<&Path> {
        // Several threads may race to create it.
        match fs::create_dir(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(ImageError::io("create", &self.path)(error))
            }
            _ => Ok(&self.path),
        }
    }

    /// Creates a subdirectory with the mode of a container's `/`, for use as `upperdir`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn create_subdir(&self, name: &str) -> Result<PathBuf> {
        let path = self.path()?.join(name);
        create_layer_dir(&path)?;
        Ok(path)
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // A leftover is removed the next time the store is opened.
        let _ = gantry_sys::tree::remove_all(&self.path);
    }
}

impl Store {
    /// Returns a scratch directory for a build step.
    #[must_use]
    pub fn workspace(&self) -> Workspace {
        Workspace {
            path: self.blobs.tmp_path(),
        }
    }
}
