//! A server's Raft directory, its layout version, and the cluster version of its content.
//!
//! **Invariant:** a directory that this binary does not support is refused before anything in it is written.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, sync_dir, write_atomic};
use gantry_model::ApiError;
use gantry_model::version::{ClusterVersion, VersionRange};

use crate::{OpenError, rocksdb_version};

/// The layout version; other versions are rejected. A change of the content is a cluster version instead.
const FORMAT: u32 = 6;

const LOG_DIR: &str = "log";

const FORMAT_FILE: &str = "FORMAT";

const VERSION_FILE: &str = "CLUSTER_VERSION";

/// Holds the log and the snapshots that were set aside, until the server has caught up.
const SET_ASIDE_DIR: &str = "set-aside";

/// A server's directory, which is locked while this exists.
#[derive(Debug)]
pub struct Dir {
    pub log: PathBuf,
    pub snapshots: PathBuf,
    root: PathBuf,
    lock: File,
}

impl Dir {
    /// Locks the directory. Creates it if it is new, or checks that this version can read it.
    pub fn open(root: &Path) -> Result<Self, OpenError> {
        let failed = |source| OpenError::io(root, source);
        fs::create_dir_all(root).map_err(failed)?;
        let dir = Self {
            log: root.join(LOG_DIR),
            snapshots: root.join("snapshots"),
            root: root.to_path_buf(),
            lock: File::open(root).map_err(failed)?,
        };
        match dir.lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(OpenError::Locked { path: dir.root }),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let format = root.join(FORMAT_FILE);
        match fs::read(&format) {
            Ok(text) => check_format(&format, &text)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if dir.log.exists() => {
                return Err(OpenError::InvalidNumber {
                    path: format,
                    expected: FORMAT,
                });
            }
            Err(_) => write_atomic(&format, format!("{FORMAT}\n").as_bytes(), WriteOptions::PUBLIC).map_err(failed)?,
        }
        fs::create_dir_all(&dir.snapshots).map_err(failed)?;
        dir.sync().map_err(failed)?;
        Ok(dir)
    }

    /// Makes the entries of the directory durable.
    pub fn sync(&self) -> io::Result<()> {
        self.lock.sync_all()
    }

    /// Moves the log out of the way.
    pub fn set_aside_log(&self) -> io::Result<()> {
        self.set_aside(&self.log)
    }

    /// Moves the snapshots and the log out of the way. After a crash in between, the log is found to lack its snapshot.
    pub fn set_aside_all(&self) -> io::Result<()> {
        self.set_aside(&self.snapshots)?;
        fs::create_dir(&self.snapshots)?;
        self.set_aside(&self.log)
    }

    /// Deletes what was set aside. It holds secrets that a rotation of the data key would not reach.
    pub fn delete_set_aside(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.root.join(SET_ASIDE_DIR)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn set_aside(&self, path: &Path) -> io::Result<()> {
        if !path.try_exists()? {
            return Ok(());
        }
        let parent = self.root.join(SET_ASIDE_DIR);
        fs::create_dir_all(&parent)?;
        let name = path.file_name().unwrap_or_default().display();
        let number = fs::read_dir(&parent)?.count();
        fs::rename(path, parent.join(format!("{name}.{number}")))?;
        sync_dir(&parent)?;
        self.sync()
    }
}

/// Checks that a server with these versions can use the directory. Changes nothing. Blocking.
///
/// # Errors
/// Fails if the directory is at another cluster version, or a newer RocksDB wrote its log.
pub fn check_version(root: &Path, supported: VersionRange) -> Result<(), OpenError> {
    read_version(root, supported)?;
    rocksdb_version::check(&root.join(LOG_DIR))
}

/// Returns the cluster version of the directory if it is supported, or `None` if the directory is new.
fn read_version(root: &Path, supported: VersionRange) -> Result<Option<ClusterVersion>, OpenError> {
    let path = root.join(VERSION_FILE);
    let object = format!("file {}", path.display());
    // Neither a changed digit nor a deleted file can be distinguished from the work of another release.
    let refused = |error: ApiError| {
        let hint = format!(
            "{}; if only this release has used the directory, the file is damaged: write the cluster version into it, which \
             `gantry cluster status` shows and which is at most {}",
            error.hint, supported.max
        );
        OpenError::UnsupportedVersion(error.hint(hint))
    };
    match fs::read(&path) {
        Ok(text) => {
            let version = ClusterVersion(parse_number(&path, &text, supported.max.0)?);
            supported.check_stored(object, version).map_err(refused)?;
            Ok(Some(version))
        }
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(OpenError::Io {
            path: root.to_path_buf(),
            source,
        }),
        Err(_) if root.join(FORMAT_FILE).exists() => Err(refused(supported.unversioned_error(object))),
        Err(_) => Ok(None),
    }
}

/// A copy of the cluster version that a binary can read without decoding the log or a snapshot.
#[derive(Debug)]
pub struct VersionFile {
    path: PathBuf,
    supported: VersionRange,
    recorded: ClusterVersion,
}

impl VersionFile {
    /// Reads and checks the file. A new directory gets it before any other file, with the oldest supported version.
    pub fn open(root: &Path, supported: VersionRange) -> Result<Self, OpenError> {
        let recorded = read_version(root, supported)?;
        let file = Self {
            path: root.join(VERSION_FILE),
            supported,
            recorded: recorded.unwrap_or(supported.min),
        };
        if recorded.is_none() {
            let created = fs::create_dir_all(root).and_then(|()| file.write(file.recorded));
            created.map_err(|source| OpenError::Io {
                path: root.to_path_buf(),
                source,
            })?;
        }
        Ok(file)
    }

    /// Records the version of the applied state if it is newer, and fails if this server does not support it. An older version occurs
    /// while the log is replayed.
    pub fn record(&mut self, version: Option<ClusterVersion>) -> io::Result<()> {
        let Some(version) = version.filter(|version| *version > self.recorded) else {
            return Ok(());
        };
        self.write(version)?;
        self.recorded = version;
        self.supported.check_cluster(version).map_err(io::Error::other)
    }

    fn write(&self, version: ClusterVersion) -> io::Result<()> {
        write_atomic(&self.path, format!("{version}\n").as_bytes(), WriteOptions::PUBLIC)
    }
}

fn parse_number(path: &Path, text: &[u8], expected: u32) -> Result<u32, OpenError> {
    let number = str::from_utf8(text).ok().and_then(|text| text.trim().parse().ok());
    number.ok_or_else(|| OpenError::InvalidNumber {
        path: path.to_path_buf(),
        expected,
    })
}

fn check_format(path: &Path, text: &[u8]) -> Result<(), OpenError> {
    let found = parse_number(path, text, FORMAT)?;
    if found != FORMAT {
        return Err(OpenError::UnsupportedFormat {
            path: path.to_path_buf(),
            found,
            supported: FORMAT,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_format_is_rejected_and_left_unchanged() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(FORMAT_FILE);
        fs::write(&file, "1\n").unwrap();
        let error = Dir::open(root.path()).unwrap_err();
        assert!(
            matches!(error, OpenError::UnsupportedFormat { found: 1, .. }),
            "{error}"
        );
        assert_eq!(fs::read_to_string(file).unwrap(), "1\n");
    }

    #[test]
    fn a_raised_version_is_recorded_even_by_a_server_that_does_not_support_it() {
        let root = tempfile::tempdir().unwrap();
        let range = |max: u32| VersionRange {
            min: ClusterVersion(max - 1),
            max: ClusterVersion(max),
        };
        let mut file = VersionFile::open(root.path(), range(5)).unwrap();
        for version in [1, 5, 4] {
            file.record(Some(ClusterVersion(version))).unwrap();
        }
        let is_usable = |max| check_version(root.path(), range(max)).is_ok();
        assert_eq!([4, 5, 6, 7].map(is_usable), [false, true, true, false]);
        assert!(file.record(Some(ClusterVersion(6))).is_err());
        assert_eq!([5, 6].map(is_usable), [false, true]);
    }
}
