//! Creates one file in the destination, replacing any existing one, and reports failures with its path.

use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_archive::{EntryAt, Metadata, Resolve, ensure_directory};
use nix::sys::stat::SFlag;

use super::Owner;
use crate::error::{BuildError, Result};
use crate::overlay::View;

/// A name in a directory of the destination.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) place: EntryAt,
    /// Absolute in the destination, for messages and for hard links.
    pub(crate) path: PathBuf,
}

impl Destination {
    /// `name` in `directory`, whose path is `parent`.
    pub(crate) fn new(directory: Rc<OwnedFd>, parent: &Path, name: &OsStr) -> Self {
        Self {
            place: EntryAt::new(directory, name),
            path: parent.join(name),
        }
    }

    fn failed(&self, action: &'static str) -> impl FnOnce(io::Error) -> BuildError {
        BuildError::io(action, self.path.clone())
    }

    /// Creates the directory unless it exists, and opens it.
    pub(crate) fn create_dir(&self) -> Result<OwnedFd> {
        match self.place.file_type().map_err(self.failed("stat"))? {
            None => self.place.create_directory().map_err(self.failed("create directory"))?,
            Some(SFlag::S_IFDIR) => {}
            Some(_) => {
                return Err(conflict(
                    &self.path,
                    "the source is a directory but the destination is not",
                ));
            }
        }
        self.place.open_directory().map_err(self.failed("open directory"))
    }

    /// Deletes the existing entry, unless it is a directory.
    fn remove_existing(&self) -> Result<()> {
        match self.place.remove_file() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == ErrorKind::IsADirectory => Err(conflict(
                &self.path,
                "the source is a file but the destination is a directory",
            )),
            outcome => outcome.map_err(self.failed("replace")),
        }
    }

    pub(crate) fn write_file(&self, mut content: impl Read, metadata: &Metadata) -> Result<()> {
        self.remove_existing()?;
        let mut file = self.place.create_file().map_err(self.failed("create"))?;
        io::copy(&mut content, &mut file).map_err(self.failed("write"))?;
        metadata.apply(file).map_err(self.failed("set the metadata of"))
    }

    pub(crate) fn create_symlink(&self, target: &Path, metadata: &Metadata) -> Result<()> {
        self.remove_existing()?;
        self.place.create_symlink(target, metadata).map_err(self.failed("link"))
    }

    pub(crate) fn create_special(&self, format: u32, device: u64, metadata: &Metadata) -> Result<()> {
        self.remove_existing()?;
        let created = self
            .place
            .create_node(SFlag::from_bits_truncate(format), device, metadata);
        created.map_err(self.failed("create device"))
    }

    /// Creates a hard link to a file of the destination.
    pub(crate) fn link_to(&self, root: &View, first: &Path) -> Result<()> {
        let first = EntryAt::find(root, first, Resolve::InRoot).map_err(BuildError::io("open", first))?;
        if self.place.is_same_file(&first).map_err(self.failed("stat"))? {
            return Ok(());
        }
        self.remove_existing()?;
        self.place.create_hard_link(&first).map_err(self.failed("link"))
    }
}

fn conflict(path: &Path, reason: &'static str) -> BuildError {
    let path = path.display().to_string();
    BuildError::Destination { path, reason }
}

/// Applies metadata to an open directory, which may be an `O_PATH` descriptor.
pub(crate) fn apply_to_dir(metadata: &Metadata, dir: &OwnedFd, shown: &Path) -> Result<()> {
    let opened = gantry_sys::tree::open_directory(dir, ".").map_err(BuildError::errno("open", shown))?;
    metadata
        .apply(opened)
        .map_err(BuildError::io("set the metadata of", shown))
}

/// Opens a directory below `root`, following symlinks inside it. Missing directories are created with mode 0755 for `owner`.
pub(crate) fn ensure_dir(root: &View, path: &Path, owner: Option<Owner>) -> Result<OwnedFd> {
    match ensure_directory(root, path, Resolve::InRoot, owner.map(|owner| (owner.uid, owner.gid))) {
        Ok((directory, _)) => Ok(directory),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Err(conflict(path, "not a directory")),
        Err(error) => Err(BuildError::io("create directory", path)(error)),
    }
}
