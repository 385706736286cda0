//! Lists a container's file system changes by comparing its writable layer with its image, in a helper.
//!
//! Overlayfs records deletions in the upper layer: a 0/0 character device (whiteout) hides a file, and an opaque
//! attribute on a directory hides all its lower contents (`Documentation/filesystems/overlayfs.rst`).

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use gantry_archive::XATTR_OPAQUE;
use gantry_helper::{Call, Grant, Helpers, Job, Session};
use gantry_model::ApiError;
use gantry_sys::Errno;
use gantry_sys::path::{Resolve, proc_path, xattr_equals};
use gantry_sys::tree::{Entry, Visit, check_path_length, file_type, names, open_directory, walk};
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, fstat};
use serde::{Deserialize, Serialize};

use super::CopyError;
use super::view::open_image;
use crate::Handle;
use crate::handle::require_record;
use crate::prepare::{ROOT_FILE, RootRecord};

/// Maximum estimated memory of a list of changes, which the agent holds too: about 200,000 of them.
const CHANGES_BYTES_MAX: usize = 32 << 20;
/// Estimated memory per change, apart from its path.
const CHANGE_BYTES: usize = 64;

/// A changed path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChange {
    /// Absolute path inside the container, for display.
    pub path: String,
    /// The kind of change.
    pub kind: ChangeKind,
}

/// The kind of change to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
    pub fn changes(&self, helpers: &Helpers) -> Result<Vec<FileChange>, CopyError> {
        let record: RootRecord = require_record(&self.bundle, ROOT_FILE)?;
        let upper = Grant::read_only_directory(&record.writable.join("upper"));
        let upper = upper.map_err(CopyError::io("open", Path::new("/")))?;
        let image = Grant::descriptor(open_image(&record)?);
        let job = ListChanges {
            targets: record.targets,
        };
        Ok(helpers.run(&job, Call::with([upper, image]))?)
    }
}

/// The job of [`Handle::changes`]. The grants are the writable layer, and the root of the image.
#[derive(Serialize, Deserialize)]
pub(super) struct ListChanges {
    /// The container's mount points.
    targets: Vec<PathBuf>,
}

impl Job for ListChanges {
    const NAME: &'static str = "list changes";
    const OUTPUT_BYTES_MAX: usize = CHANGES_BYTES_MAX;
    type Output = Vec<FileChange>;

    fn run(self, session: &mut Session) -> Result<Vec<FileChange>, ApiError> {
        let upper = session.next_grant()?;
        let mut comparison = Comparison {
            image: session.next_grant()?,
            targets: self.targets,
            found: Vec::new(),
            found_bytes: 0,
        };
        let compared = File::open(proc_path(&upper)).and_then(|root| walk(root, |entry| comparison.entry(entry)));
        compared.map_err(|error| CopyError::io("compare", Path::new("/"))(error).into_api_error(""))?;
        let mut found = comparison.found;
        found.sort_by(|left, right| left.path.cmp(&right.path));
        let shown = |change: Change| FileChange {
            path: change.path.display().to_string(),
            kind: change.kind,
        };
        Ok(found.into_iter().map(shown).collect())
    }
}

/// A [`FileChange`] with the bytes of its path.
struct Change {
    path: PathBuf,
    kind: ChangeKind,
}

struct Comparison {
    image: File,
    targets: Vec<PathBuf>,
    found: Vec<Change>,
    found_bytes: usize,
}

fn is_opaque(dir: &Path) -> bool {
    xattr_equals(dir, XATTR_OPAQUE, b"y")
}

impl Comparison {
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
        if is_empty && in_image.is_none() && self.targets.contains(path) {
            return Ok(());
        }
        let has_changes_below = self.found.last().is_some_and(|change| change.path.starts_with(path));
        match in_image {
            None if is_dir && !has_changes_below && self.leads_to_mount(path) => {}
            None => self.add(path, ChangeKind::Added)?,
            // The directory was copied up only to create a mount point below it, which is not a user-visible change.
            Some(image)
                if is_dir && file_type(&image) == SFlag::S_IFDIR && !has_changes_below && self.leads_to_mount(path) =>
            {
                if (status.st_mode, status.st_uid, status.st_gid) != (image.st_mode, image.st_uid, image.st_gid) {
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
        self.found.push(Change {
            path: path.to_path_buf(),
            kind,
        });
        Ok(())
    }

    /// Returns the status of a path in the image, if only directories lead to it.
    fn in_image(&self, path: &Path) -> Option<FileStat> {
        let found = Resolve::NoSymlinks.open(&self.image, path, OFlag::O_PATH | OFlag::O_NOFOLLOW);
        found.and_then(fstat).ok()
    }

    fn names_in_image(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        match Resolve::NoSymlinks.open(&self.image, dir, OFlag::O_PATH | OFlag::O_DIRECTORY) {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(Vec::new()),
            directory => Ok(names(directory?)?),
        }
    }

    fn leads_to_mount(&self, path: &Path) -> bool {
        self.targets.iter().any(|target| target.starts_with(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_changes_is_limited() {
        let mut comparison = Comparison {
            image: File::open("/").unwrap(),
            targets: Vec::new(),
            found: Vec::new(),
            found_bytes: 0,
        };
        let path = PathBuf::from("a".repeat(4000));
        assert!((0..CHANGES_BYTES_MAX / 4000).any(|_| comparison.add(&path, ChangeKind::Added).is_err()));
    }
}
