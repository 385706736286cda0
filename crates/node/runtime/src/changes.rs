//! Lists a container's file system changes by comparing its writable layer with the lower layers.
//!
//! Overlayfs records deletions in the upper layer: a 0/0 character device (whiteout) hides a file, and an opaque
//! attribute on a directory hides all its lower contents (`Documentation/filesystems/overlayfs.rst`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use gantry_archive::XATTR_OPAQUE;
use gantry_sys::Errno;
use gantry_sys::path::{Resolve, proc_path, xattr_equals};
use gantry_sys::tree::{Entry, Visit, check_path_length, file_type, names, open_directory, walk};
use nix::fcntl::OFlag;
use nix::sys::stat::SFlag;

use crate::handle::require_record;
use crate::prepare::{ROOT_FILE, RootRecord};
use crate::{Handle, HandleError};

/// Maximum estimated memory of a list of changes: about 200,000 of them.
const CHANGES_BYTES_MAX: usize = 32 << 20;
/// Estimated memory per change, apart from its path.
const CHANGE_BYTES: usize = 64;

/// A changed path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileChange {
    /// Absolute path inside the container.
    pub path: PathBuf,
    /// The kind of change.
    pub kind: ChangeKind,
}

/// The kind of change to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The path is not in the image.
    Added,
    /// The path differs from the image.
    Changed,
    /// The path is only in the image.
    Deleted,
}

impl Handle {
    /// Returns the changes to the container's root, sorted by path. Mounts and the mount points created for them are
    /// excluded. Works on running and stopped containers.
    ///
    /// # Errors
    /// Fails if a layer cannot be read, or if there are too many changes.
    pub fn changes(&self) -> Result<Vec<FileChange>, HandleError> {
        let record: RootRecord = require_record(&self.bundle, ROOT_FILE)?;
        let upper = record.writable.join("upper");
        let mut comparison = Comparison {
            record: &record,
            found: Vec::new(),
            found_bytes: 0,
        };
        let compared = File::open(&upper).and_then(|root| walk(root, |entry| comparison.entry(entry)));
        compared.map_err(HandleError::io("compare", &upper))?;
        let mut found = comparison.found;
        found.sort_by(|left, right| left.path.cmp(&right.path));
        Ok(found)
    }
}

struct Comparison<'a> {
    record: &'a RootRecord,
    found: Vec<FileChange>,
    found_bytes: usize,
}

fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

fn is_opaque(dir: &Path) -> bool {
    xattr_equals(dir, XATTR_OPAQUE, b"y")
}

impl Comparison<'_> {
    /// Compares one entry of the upper layer. A directory is compared after its contents.
    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let path = &Path::new("/").join(entry.path);
        let status = entry.status;
        check_path_length(path)?;
        let (is_dir, is_empty) = match entry.visit {
            Visit::Enter => return Ok(()),
            Visit::Leave => (true, self.leave(entry, path)?),
            Visit::Leaf if file_type(status) == SFlag::S_IFCHR && status.st_rdev == 0 => {
                self.add(path, ChangeKind::Deleted)?;
                return Ok(());
            }
            Visit::Leaf => (false, file_type(status) == SFlag::S_IFREG && status.st_size == 0),
        };
        let in_image = self.in_image(path);
        // The path was created only as a mount point.
        if is_empty && in_image.is_none() && self.record.targets.contains(path) {
            return Ok(());
        }
        let has_changes_below = self.found.last().is_some_and(|change| change.path.starts_with(path));
        match in_image {
            None if is_dir && !has_changes_below && self.leads_to_mount(path) => {}
            None => self.add(path, ChangeKind::Added)?,
            // The directory was copied up only to create a mount point below it, which is not a user-visible change.
            Some(image) if is_dir && image.is_dir() && !has_changes_below && self.leads_to_mount(path) => {
                if (status.st_mode, status.st_uid, status.st_gid) != (image.mode(), image.uid(), image.gid()) {
                    self.add(path, ChangeKind::Changed)?;
                }
            }
            Some(_) => self.add(path, ChangeKind::Changed)?,
        }
        Ok(())
    }

    /// Records what an opaque directory hides. Returns whether the directory is empty.
    fn leave(&mut self, entry: &Entry<'_>, path: &Path) -> io::Result<bool> {
        let directory = match open_directory(entry.parent, entry.name) {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(true),
            result => result?,
        };
        let present = names(&directory)?;
        if is_opaque(&proc_path(&directory).join(".")) {
            for name in self.names_in_image(path)? {
                if present.binary_search(&name).is_err() {
                    self.add(&path.join(name), ChangeKind::Deleted)?;
                }
            }
        }
        Ok(present.is_empty())
    }

    fn add(&mut self, path: &Path, kind: ChangeKind) -> io::Result<()> {
        self.found_bytes += CHANGE_BYTES + path.as_os_str().len();
        if self.found_bytes > CHANGES_BYTES_MAX {
            return Err(io::Error::other(
                "too many changes to list; export the container instead",
            ));
        }
        self.found.push(FileChange {
            path: path.to_path_buf(),
            kind,
        });
        Ok(())
    }

    /// Returns the metadata of a path in the merged lower layers.
    fn in_image(&self, path: &Path) -> Option<Metadata> {
        'layers: for layer in &self.record.lower {
            let mut current = layer.clone();
            let mut is_opaque_above = false;
            let mut found = fs::symlink_metadata(&current).ok();
            // Descend only into directories, so that a symlink in the image cannot lead to the host.
            for part in path.components().filter(|part| matches!(part, Component::Normal(_))) {
                if found.as_ref().is_some_and(|metadata| !metadata.is_dir()) {
                    return None;
                }
                is_opaque_above |= is_opaque(&current);
                current.push(part);
                found = fs::symlink_metadata(&current).ok();
                match &found {
                    Some(metadata) if is_whiteout(metadata) => return None,
                    Some(_) => {}
                    None if is_opaque_above => return None,
                    None => continue 'layers,
                }
            }
            return found;
        }
        None
    }

    fn names_in_image(&self, dir: &Path) -> io::Result<BTreeSet<OsString>> {
        let mut found = BTreeSet::new();
        for layer in &self.record.lower {
            match Resolve::NoSymlinks.open(File::open(layer)?, dir, OFlag::O_PATH | OFlag::O_DIRECTORY) {
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {}
                directory => found.extend(names(directory?)?),
            }
        }
        found.retain(|name| self.in_image(&dir.join(name)).is_some());
        Ok(found)
    }

    fn leads_to_mount(&self, path: &Path) -> bool {
        self.record.targets.iter().any(|target| target.starts_with(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_changes_is_limited() {
        let record = RootRecord {
            lower: Vec::new(),
            writable: PathBuf::new(),
            mount_point: PathBuf::new(),
            binds: Vec::new(),
            tmpfs_targets: Vec::new(),
            targets: Vec::new(),
            ranges: None,
            is_read_only: false,
            user: (String::new(), None),
            unpopulated: Vec::new(),
        };
        let mut comparison = Comparison {
            record: &record,
            found: Vec::new(),
            found_bytes: 0,
        };
        let path = PathBuf::from("a".repeat(4000));
        assert!((0..CHANGES_BYTES_MAX / 4000).any(|_| comparison.add(&path, ChangeKind::Added).is_err()));
    }
}
