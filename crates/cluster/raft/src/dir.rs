//! A server's Raft directory, its layout version, and the cluster version of its content.
//!
//! **Invariant:** a directory that this binary does not support is refused before anything in it is written.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, sync_dir, write_atomic};
use gantry_model::version::{ClusterVersion, VersionRange};

use crate::{OpenError, rocksdb_version};

/// The layout version; other versions are rejected. A change of the content is a cluster version instead.
const FORMAT: u32 = 5;

const FORMAT_FILE: &str = "FORMAT";

const VERSION_FILE: &str = "CLUSTER_VERSION";

/// The paths within a server's directory.
#[derive(Debug, Clone)]
pub struct Dir {
    pub log: PathBuf,
    pub snapshots: PathBuf,
}

/// Returns the file that is locked while a server runs.
#[must_use]
pub fn lock_file(root: &Path) -> PathBuf {
    Dir::at(root).log.join("LOCK")
}

impl Dir {
    fn at(root: &Path) -> Self {
        Self {
            log: root.join("log"),
            snapshots: root.join("snapshots"),
        }
    }

    /// Creates the directory if it is new, or checks that this version can read it.
    pub fn open(root: &Path) -> Result<Self, OpenError> {
        let dir = Self::at(root);
        let failed = |source| OpenError::Io {
            path: root.to_path_buf(),
            source,
        };
        fs::create_dir_all(root).map_err(failed)?;
        let format = root.join(FORMAT_FILE);
        match fs::read_to_string(&format) {
            Ok(text) => check_format(&format, &text)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if dir.log.exists() => {
                return Err(OpenError::corrupt(&format, "the file is missing but a log exists"));
            }
            Err(_) => write_atomic(&format, format!("{FORMAT}\n").as_bytes(), WriteOptions::PUBLIC).map_err(failed)?,
        }
        fs::create_dir_all(&dir.snapshots).map_err(failed)?;
        sync_dir(root).map_err(failed)?;
        Ok(dir)
    }
}

/// Checks that a server with these versions can use the directory. Changes nothing. Blocking.
///
/// # Errors
/// Fails if the directory is at another cluster version, or a newer RocksDB wrote its log.
pub fn check_version(root: &Path, supported: VersionRange) -> Result<(), OpenError> {
    read_version(root, supported)?;
    rocksdb_version::check(&Dir::at(root).log)
}

/// Returns the cluster version of the directory if it is supported, or `None` if the directory is new.
fn read_version(root: &Path, supported: VersionRange) -> Result<Option<ClusterVersion>, OpenError> {
    let path = root.join(VERSION_FILE);
    let object = format!("data directory {}", root.display());
    match fs::read_to_string(&path) {
        Ok(text) => {
            let version = ClusterVersion(parse_number(&path, &text)?);
            supported
                .check_stored(object, version)
                .map_err(OpenError::UnsupportedVersion)?;
            Ok(Some(version))
        }
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(OpenError::Io {
            path: root.to_path_buf(),
            source,
        }),
        Err(_) if root.join(FORMAT_FILE).exists() => {
            Err(OpenError::UnsupportedVersion(supported.unversioned_error(object)))
        }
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

fn parse_number(path: &Path, text: &str) -> Result<u32, OpenError> {
    let number = text.trim().parse();
    number.map_err(|_| OpenError::corrupt(path, "invalid version number"))
}

fn check_format(path: &Path, text: &str) -> Result<(), OpenError> {
    let found = parse_number(path, text)?;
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
