//! Deletes directories in the background. Deleting takes a time that grows with the number of files, and waits for the device on a
//! file system that discards freed blocks. Renaming does neither.
//!
//! Nothing reads `trash/`. The next agent deletes what is left in it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio::sync::Mutex;

use super::create_private_dir;

/// Held during a deletion, so that removing many replicas occupies only one blocking thread.
static DELETING: Mutex<()> = Mutex::const_new(());

/// The directories that are being deleted.
#[derive(Debug, Clone)]
pub(crate) struct Trash {
    dir: PathBuf,
}

impl Trash {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join("trash"),
        }
    }

    /// Creates the trash, and starts to delete what a previous agent has left in it.
    pub(super) fn open(&self) -> std::io::Result<()> {
        create_private_dir(&self.dir)?;
        for entry in fs::read_dir(&self.dir)? {
            delete_in_background(entry?.path());
        }
        Ok(())
    }

    /// Takes a directory away and starts to delete it. Returns `false` if it cannot be moved, for example because it is on another
    /// file system. The caller then has to delete it.
    #[must_use]
    pub(crate) fn take(&self, dir: &Path) -> bool {
        let Ok(metadata) = fs::symlink_metadata(dir) else {
            return false;
        };
        // No two entries of a file system have the same inode number.
        let moved = self.dir.join(metadata.ino().to_string());
        if fs::rename(dir, &moved).is_err() {
            return false;
        }
        delete_in_background(moved);
        true
    }
}

/// Returns whether space is about to be freed.
pub(crate) fn is_deleting() -> bool {
    DELETING.try_lock().is_err()
}

fn delete_in_background(path: PathBuf) {
    let delete = move || {
        if let Err(error) = gantry_sys::tree::remove_if_exists(&path) {
            tracing::warn!(%error, path = %path.display(), "failed to delete directory");
        }
    };
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn(async move {
            let _turn = DELETING.lock().await;
            let _ = tokio::task::spawn_blocking(delete).await;
        })),
        Err(_) => delete(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_what_it_takes_and_what_a_previous_agent_left() {
        let data = tempfile::tempdir().unwrap();
        let trash = Trash::new(data.path());
        let dir = data.path().join("bundle");
        fs::create_dir_all(dir.join("upper")).unwrap();
        assert!(!trash.take(&dir), "there is no trash yet");
        assert!(dir.exists());

        fs::create_dir_all(trash.dir.join("1/upper")).unwrap();
        trash.open().unwrap();
        assert!(trash.take(&dir));
        assert!(!dir.exists());
        assert!(!trash.take(&dir));
        assert_eq!(fs::read_dir(&trash.dir).unwrap().count(), 0);
    }
}
