//! Stores the files of a repository, without interpreting them.

mod directory;
mod s3;

use std::fmt;
use std::ops::Range;

use gantry_dialer::Dialer;

use crate::id::Id;
use crate::{Credentials, Error, Location, Result};

/// The largest file that is read as a whole. Pack files are read in ranges.
const FILE_BYTES_MAX: u64 = 128 << 20;

/// A directory of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Keys,
    Locks,
    Snapshots,
    Index,
    Packs,
}

impl Section {
    const ALL: [Self; 5] = [Self::Keys, Self::Locks, Self::Snapshots, Self::Index, Self::Packs];

    fn directory(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Locks => "locks",
            Self::Snapshots => "snapshots",
            Self::Index => "index",
            Self::Packs => "data",
        }
    }
}

/// Identifies a file. It is displayed as its path in the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    Config,
    File(Section, Id),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config => f.write_str("config"),
            Self::File(Section::Packs, id) => write!(f, "data/{:02x}/{id}", id.0[0]),
            Self::File(section, id) => write!(f, "{}/{id}", section.directory()),
        }
    }
}

/// A place for immutable files. A completed write or deletion is durable and visible to all clients.
pub trait Backend: Send + Sync {
    /// Creates the directories or the bucket, if they are missing.
    fn prepare(&self) -> Result<()>;

    /// Reads a file, or the part of `range` that it has. Returns `None` if it is missing.
    fn read(&self, name: Name, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>>;

    /// Writes a file atomically. An existing [`Name::Config`] is left as it is.
    fn write(&self, name: Name, content: &[u8]) -> Result<()>;

    /// Deletes a file, which may be missing.
    fn delete(&self, name: Name) -> Result<()>;

    /// Returns the files of a section with their sizes in bytes.
    fn list(&self, section: Section) -> Result<Vec<(Id, u64)>>;
}

/// Denies every change to another backend, as a server does to credentials that may only read.
pub struct ReadOnly {
    pub inner: Box<dyn Backend>,
    pub location: String,
}

impl ReadOnly {
    fn deny(&self) -> Result<()> {
        Err(Error::Denied {
            location: self.location.clone(),
            reason: "it was opened read-only".to_string(),
        })
    }
}

impl Backend for ReadOnly {
    fn prepare(&self) -> Result<()> {
        self.deny()
    }

    fn read(&self, name: Name, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        self.inner.read(name, range)
    }

    fn write(&self, _: Name, _: &[u8]) -> Result<()> {
        self.deny()
    }

    fn delete(&self, _: Name) -> Result<()> {
        self.deny()
    }

    fn list(&self, section: Section) -> Result<Vec<(Id, u64)>> {
        self.inner.list(section)
    }
}

pub fn connect(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Box<dyn Backend>> {
    Ok(match location {
        Location::Directory(path) => Box::new(directory::Directory(path.clone())),
        Location::S3 {
            endpoint,
            bucket,
            prefix,
        } => Box::new(s3::Bucket::new(
            location,
            [endpoint, bucket, prefix],
            credentials,
            dialer,
        )?),
    })
}
