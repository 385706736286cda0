//! Atomic replacement of small files.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::{Env, System};

/// How [`write_atomic`] writes a file.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct WriteOptions {
    mode: u32,
    sync: bool,
    concurrent: bool,
}

impl WriteOptions {
    /// A durable file that only its owner can read.
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        sync: true,
        concurrent: false,
    };

    /// A durable file whose permissions follow the umask.
    pub const PUBLIC: Self = Self {
        mode: 0o666,
        ..Self::PRIVATE
    };

    /// Skips `fsync`. After a power failure the file may be outdated or incomplete.
    pub const fn unsynced(self) -> Self {
        Self { sync: false, ..self }
    }

    /// Allows overlapping writes to one path. The temporary file gets a random name, so one that a crash leaves behind
    /// is not replaced by the next write.
    pub const fn concurrent(self) -> Self {
        Self {
            concurrent: true,
            ..self
        }
    }
}

/// Replaces the file at `path`, so that readers see the old or the new content: writes `PATH.new`, syncs it, renames it
/// and syncs the directory.
///
/// # Errors
/// Fails on an I/O error, after removing the temporary file.
pub fn write_atomic(path: &Path, content: &[u8], options: WriteOptions) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    if options.concurrent {
        temporary.push(format!(".{:016x}", System.random_u64()));
    }
    temporary.push(".new");
    let replace = || {
        let mut file = create(Path::new(&temporary), options.mode)?;
        file.write_all(content)?;
        if options.sync {
            file.sync_all()?;
        }
        fs::rename(&temporary, path)
    };
    if let Err(error) = replace() {
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    if !options.sync {
        return Ok(());
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync_dir(dir.unwrap_or(Path::new(".")))
}

/// Creates a file. A leftover is removed first, so that its mode and owner are not inherited.
fn create(path: &Path, mode: u32) -> io::Result<File> {
    let open = || File::options().write(true).create_new(true).mode(mode).open(path);
    match open() {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => fs::remove_file(path).and_then(|()| open()),
        result => result,
    }
}

/// Makes the creation, renaming or removal of a directory's entries durable.
///
/// # Errors
/// Fails on an I/O error.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_leftover_affects_neither_content_nor_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(dir.path().join("key.new"), "left by a crash").unwrap();
        write_atomic(&path, b"secret", WriteOptions::PRIVATE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"secret");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_leftover_symlink_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let other = dir.path().join("other");
        std::os::unix::fs::symlink(&other, dir.path().join("key.new")).unwrap();
        write_atomic(&path, b"secret", WriteOptions::PRIVATE).unwrap();
        assert!(!other.exists() && !path.is_symlink());
    }

    #[test]
    fn concurrent_writes_succeed_and_are_never_seen_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("exit");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..50 {
                        write_atomic(&path, b"137", WriteOptions::PUBLIC.unsynced().concurrent()).unwrap();
                        assert_eq!(fs::read(&path).unwrap(), b"137");
                    }
                });
            }
        });
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert!(write_atomic(&path, b"", WriteOptions::PUBLIC.concurrent()).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
