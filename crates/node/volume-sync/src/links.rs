//! The hard links of one pass: which names must share a file, and which must stop sharing one.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::error::Context;
use crate::limits::LINKED_FILES_MAX;
use crate::tree::{FileId, Status};
use crate::{Error, Result};

pub struct Links {
    /// For each source file with several names, where `paths` has the first of them.
    offsets: HashMap<FileId, u64>,
    /// Paths, each after its 16-bit length. They are on disk because they can have 4 KiB each.
    paths: File,
    paths_bytes: u64,
    location: PathBuf,
    /// The inode numbers of staged files with several names that are already the copy of a source file.
    claimed: HashSet<u64>,
}

impl Links {
    /// Starts empty, with a file in the directory `state`.
    pub fn new(state: &Path) -> Result<Self> {
        let location = state.join("links");
        let paths = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&location);
        Ok(Self {
            offsets: HashMap::new(),
            paths: paths.context("open", &location)?,
            paths_bytes: 0,
            location,
            claimed: HashSet::new(),
        })
    }

    /// Returns the first path of the source file `id`, or records `path` as the first and returns `None`.
    pub fn earlier_path(&mut self, id: FileId, path: &Path) -> Result<Option<PathBuf>> {
        if let Some(offset) = self.offsets.get(&id) {
            return self.read(*offset).map(Some).context("read", &self.location);
        }
        if self.offsets.len() == LINKED_FILES_MAX {
            return Err(Error::Limit {
                path: path.into(),
                limit: LINKED_FILES_MAX,
                unit: "files with hard links",
            });
        }
        let bytes = path.as_os_str().as_bytes();
        let length = u16::try_from(bytes.len()).expect("paths are shorter than PATH_MAX");
        let record = [&length.to_le_bytes(), bytes].concat();
        self.paths
            .write_all_at(&record, self.paths_bytes)
            .context("write", &self.location)?;
        self.offsets.insert(id, self.paths_bytes);
        self.paths_bytes += record.len() as u64;
        Ok(None)
    }

    /// Returns whether a staged file can become the copy of a source file, which it can once per pass.
    pub fn claim(&mut self, staged: &Status) -> bool {
        staged.links == 1 || (self.claimed.len() < LINKED_FILES_MAX && self.claimed.insert(staged.id.1))
    }

    fn read(&self, offset: u64) -> std::io::Result<PathBuf> {
        let mut length = [0; 2];
        self.paths.read_exact_at(&mut length, offset)?;
        let mut path = vec![0; u16::from_le_bytes(length).into()];
        self.paths.read_exact_at(&mut path, offset + 2)?;
        Ok(OsString::from_vec(path).into())
    }
}
