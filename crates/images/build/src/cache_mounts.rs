//! The directories behind `RUN --mount=type=cache`, which outlive builds.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, PoisonError};

use gantry_dockerfile::Sharing;
use gantry_sys::tree::size_bytes;
use sha2::{Digest as _, Sha256};

use crate::cancel::Cancel;
use crate::error::{BuildError, Result};

/// The directories of `type=cache` mounts and their locks.
#[derive(Debug)]
pub(crate) struct CacheMounts {
    dir: PathBuf,
    in_use: Mutex<BTreeSet<PathBuf>>,
    freed: Condvar,
}

/// A cache mount in use. Released on drop.
#[derive(Debug)]
pub(crate) struct CacheMountGuard<'a> {
    dirs: &'a CacheMounts,
    pub(crate) path: PathBuf,
    is_exclusive: bool,
}

impl Drop for CacheMountGuard<'_> {
    fn drop(&mut self) {
        if self.is_exclusive {
            let mut in_use = self.dirs.in_use.lock().unwrap_or_else(PoisonError::into_inner);
            in_use.remove(&self.path);
            self.dirs.freed.notify_all();
        }
    }
}

impl CacheMounts {
    pub(crate) fn open(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).map_err(BuildError::io("create directory", &dir))?;
        Ok(Self {
            dir,
            in_use: Mutex::default(),
            freed: Condvar::new(),
        })
    }

    fn path(&self, id: &str, number: u32) -> PathBuf {
        let name = Sha256::digest(id)
            .iter()
            .take(16)
            .fold(String::new(), |name, byte| name + &format!("{byte:02x}"));
        self.dir.join(format!("{name}-{number}"))
    }

    pub(crate) fn acquire(&self, id: &str, sharing: Sharing, cancel: &Cancel) -> Result<CacheMountGuard<'_>> {
        let path = cancel.wait_for(&self.in_use, &self.freed, |in_use| {
            let mut paths = (0..).map(|number| self.path(id, number));
            match sharing {
                Sharing::Shared => paths.next(),
                Sharing::Private => paths.find(|path| in_use.insert(path.clone())),
                Sharing::Locked => paths.next().filter(|path| in_use.insert(path.clone())),
            }
        })?;
        Ok(CacheMountGuard {
            dirs: self,
            path,
            is_exclusive: !matches!(sharing, Sharing::Shared),
        })
    }

    /// Returns the total size in bytes.
    pub(crate) fn size(&self) -> Result<u64> {
        Ok(size_bytes(&self.dir))
    }

    /// Removes unused directories and returns the bytes freed.
    pub(crate) fn prune(&self, dry_run: bool) -> Result<u64> {
        let in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        let mut freed = 0;
        for entry in fs::read_dir(&self.dir).map_err(BuildError::io("list", &self.dir))? {
            let path = entry.map_err(BuildError::io("list", &self.dir))?.path();
            if in_use.contains(&path) {
                continue;
            }
            freed = size_bytes(&path).saturating_add(freed);
            if !dry_run {
                gantry_sys::tree::remove_all(&path).map_err(BuildError::io("remove", &path))?;
            }
        }
        Ok(freed)
    }
}
