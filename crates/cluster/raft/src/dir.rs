//! A server's Raft directory, its layout version, and the cluster version of its content.
//!
//! **Invariant:** a directory that this binary does not support is refused before anything in it is written.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, sync_dir, write_atomic};
use gantry_model::version::{ClusterVersion, VersionRange};

use crate::OpenError;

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

/// Checks that a server with these versions can use the directory.
///
/// # Errors
/// Fails if the directory is at another cluster version.
pub fn check_version(root: &Path, supported: VersionRange) -> Result<(), OpenError> {
    VersionFile::open(root, supported).map(drop)
}

/// A copy of the cluster version that a binary can read without decoding the log or a snapshot.
#[derive(Debug)]
pub struct VersionFile {
    path: PathBuf,
    supported: VersionRange,
    recorded: Option<ClusterVersion>,
}

impl VersionFile {
    /// Reads the file, which is missing until the server has applied the cluster record.
    pub fn open(root: &Path, supported: VersionRange) -> Result<Self, OpenError> {
        let path = root.join(VERSION_FILE);
        let recorded = match fs::read_to_string(&path) {
            Ok(text) => Some(ClusterVersion(parse_number(&path, &text)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => {
                let path = root.to_path_buf();
                return Err(OpenError::Io { path, source });
            }
        };
        if let Some(version) = recorded {
            let checked = supported.check_cluster(format!("data directory {}", root.display()), version);
            checked.map_err(OpenError::UnsupportedVersion)?;
        }
        Ok(Self {
            path,
            supported,
            recorded,
        })
    }

    /// Records the version of the applied state if it is newer, and fails if this server does not support it. An older version occurs
    /// while the log is replayed.
    pub fn record(&mut self, version: Option<ClusterVersion>) -> io::Result<()> {
        let is_newer = |version: &ClusterVersion| Some(*version) > self.recorded && *version >= self.supported.min;
        let Some(version) = version.filter(is_newer) else {
            return Ok(());
        };
        write_atomic(&self.path, format!("{version}\n").as_bytes(), WriteOptions::PUBLIC)?;
        self.recorded = Some(version);
        self.supported
            .check_cluster("cluster", version)
            .map_err(io::Error::other)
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
        let range = |max| VersionRange::up_to(ClusterVersion(max));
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
