//! A layered root file system, read through a descriptor. Lookups cannot escape the root.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_archive::{EntryAt, Resolve, is_allowed_xattr};
use gantry_model::Digest;
use gantry_sys::path::{open_in_root, proc_path};
use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, SFlag, fstat};

use super::{Node, NodeKind, Tree};
use crate::error::{BuildError, Result};
use crate::overlay::View;

/// The file tree of a stage or image.
pub(crate) struct RootTree {
    view: View,
    description: String,
}

impl RootTree {
    pub(crate) const fn new(view: View, description: String) -> Self {
        Self { view, description }
    }

    fn open_with(&self, path: &Path, flags: OFlag) -> Result<OwnedFd> {
        open_in_root(&self.view, path, flags, Mode::empty()).map_err(BuildError::errno("open", path))
    }
}

impl Tree for RootTree {
    fn node(&self, path: &Path) -> Result<Option<Node>> {
        let found = match open_in_root(&self.view, path, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty()) {
            Ok(found) => found,
            Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => return Ok(None),
            Err(errno) => return Err(BuildError::errno("look up", path)(errno)),
        };
        let stat = fstat(&found).map_err(BuildError::errno("stat", path))?;
        let format = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        let kind = match format {
            SFlag::S_IFDIR => NodeKind::Dir,
            SFlag::S_IFREG => NodeKind::File {
                size: u64::try_from(stat.st_size).unwrap_or(0),
                digest: None,
            },
            SFlag::S_IFLNK => {
                let target = nix::fcntl::readlinkat(&found, "").map_err(BuildError::errno("read link", path))?;
                NodeKind::Link(PathBuf::from(target))
            }
            SFlag::S_IFSOCK => NodeKind::Socket,
            format => NodeKind::Special {
                format: format.bits(),
                device: stat.st_rdev,
            },
        };
        let is_hard_linked = format != SFlag::S_IFDIR && stat.st_nlink > 1;
        Ok(Some(Node {
            kind,
            mode: stat.st_mode & 0o7777,
            uid: stat.st_uid,
            gid: stat.st_gid,
            mtime: (stat.st_mtime, stat.st_mtime_nsec),
            link: is_hard_linked.then_some((stat.st_dev, stat.st_ino)),
        }))
    }

    fn names(&self, path: &Path) -> Result<Vec<OsString>> {
        let dir = self.open_with(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW)?;
        let entries = std::fs::read_dir(proc_path(&dir)).map_err(BuildError::io("list", path))?;
        let names: io::Result<Vec<OsString>> = entries.map(|entry| Ok(entry?.file_name())).collect();
        let mut names = names.map_err(BuildError::io("list", path))?;
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, path: &Path) -> Result<File> {
        let opened = Resolve::InRoot.open_regular(&self.view, path);
        opened.map(File::from).map_err(BuildError::errno("open", path))
    }

    fn attributes(&self, path: &Path) -> Result<Vec<(OsString, Vec<u8>)>> {
        let parent = path.parent().unwrap_or(Path::new(""));
        let dir = self.open_with(parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
        let place = EntryAt::new(Rc::new(dir), path.file_name().unwrap_or(OsStr::new(".")));
        let mut found = place.xattrs().map_err(BuildError::io("read attributes of", path))?;
        found.retain(|(name, _)| is_allowed_xattr(name.as_bytes()));
        Ok(found)
    }

    fn collect_missing(&self, _path: &Path, _into: &mut BTreeSet<Digest>) -> Result<()> {
        Ok(())
    }

    fn description(&self) -> String {
        self.description.clone()
    }
}
