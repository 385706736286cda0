//! Iterative, descriptor-based traversal of a directory tree that a container or an image controls.
//!
//! **Invariant:** no symlink is followed, even if the tree changes during the walk.
//! **Invariant:** stack use and the number of open descriptors do not depend on the depth of the tree, unlike those of
//! `std::fs::remove_dir_all`.

use std::collections::BinaryHeap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::{Errno, Result};

/// Directories that a walk keeps open. Ancestors beyond them are closed, and reopened through `..` on the way up.
const OPEN_DIRECTORIES_MAX: usize = 16;

/// Estimated memory for the names of one directory: about 200,000. A larger directory is read once for each such part.
const LISTING_BYTES_MAX: usize = 16 << 20;
/// Estimated memory per name, apart from its text.
const NAME_BYTES: usize = 48;

/// The longest path in bytes: `PATH_MAX` without the terminating NUL.
pub const PATH_BYTES_MAX: usize = 4095;

/// Why an entry is visited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visit {
    /// A directory, before its entries.
    Enter,
    /// A directory, after its entries.
    Leave,
    /// Anything but a directory.
    Leaf,
}

/// One step of a [`walk`].
#[derive(Debug)]
pub struct Entry<'a> {
    /// Why the entry is visited.
    pub visit: Visit,
    /// The directory that contains the entry.
    pub parent: BorrowedFd<'a>,
    /// The entry's name in `parent`.
    pub name: &'a OsStr,
    /// The path from the root of the walk. It may be longer than `PATH_MAX`.
    pub path: &'a Path,
    /// The status of the entry itself, not of a symlink's target.
    pub status: &'a FileStat,
}

/// The sorted names in a directory, without `.` and `..`, in bounded memory.
#[derive(Debug)]
pub struct Listing {
    loaded: std::vec::IntoIter<OsString>,
    /// The first name after the loaded ones.
    rest: Option<OsString>,
    bytes: usize,
    bytes_max: usize,
}

impl Listing {
    /// Starts to list a directory.
    ///
    /// # Errors
    /// Any error from the kernel.
    pub fn read(directory: BorrowedFd<'_>) -> Result<Self> {
        Self::read_from(directory, OsStr::new(""), LISTING_BYTES_MAX)
    }

    /// Loads as many names from `first` on as fit in `bytes_max`, which must suffice for one.
    fn read_from(directory: BorrowedFd<'_>, first: &OsStr, bytes_max: usize) -> Result<Self> {
        let mut entries = Dir::from_fd(open_directory(directory, ".")?)?;
        let mut smallest: BinaryHeap<OsString> = BinaryHeap::new();
        let mut rest: Option<OsString> = None;
        let mut bytes = 0;
        for entry in entries.iter() {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." || name < first || rest.as_deref().is_some_and(|rest| name >= rest) {
                continue;
            }
            bytes += NAME_BYTES + name.len();
            smallest.push(name.to_os_string());
            while bytes > bytes_max
                && let Some(largest) = smallest.pop()
            {
                bytes -= NAME_BYTES + largest.len();
                rest = Some(largest);
            }
        }
        let mut names = smallest.into_vec();
        names.sort_unstable();
        // A name that is removed and created during the read can appear twice.
        names.dedup();
        Ok(Self {
            loaded: names.into_iter(),
            rest,
            bytes,
            bytes_max,
        })
    }

    /// Returns the next name. `directory` must be the one that was read.
    ///
    /// # Errors
    /// Any error from the kernel.
    pub fn next_name(&mut self, directory: BorrowedFd<'_>) -> Result<Option<OsString>> {
        if self.loaded.as_slice().is_empty()
            && let Some(first) = self.rest.take()
        {
            match Self::read_from(directory, &first, self.bytes_max) {
                // The directory was removed.
                Err(Errno::ENOENT) => {}
                result => *self = result?,
            }
        }
        Ok(self.loaded.next())
    }

    /// Drops the loaded names, which are read again when they are needed. Returns the bytes that they counted as.
    fn unload(&mut self) -> usize {
        if let Some(next) = std::mem::take(&mut self.loaded).next() {
            self.rest = Some(next);
        }
        std::mem::take(&mut self.bytes)
    }
}

/// A directory on the path from the root to the current entry.
struct Level {
    /// `None` while the walk is more than [`OPEN_DIRECTORIES_MAX`] levels deeper.
    directory: Option<OwnedFd>,
    name: OsString,
    status: FileStat,
    pending: Listing,
}

impl Level {
    fn open(parent: impl AsFd, name: &OsStr, listing_bytes_max: usize) -> Result<Self> {
        let directory = open_directory(parent, name)?;
        Ok(Self {
            name: name.to_os_string(),
            status: fstat(&directory)?,
            pending: Listing::read_from(directory.as_fd(), OsStr::new(""), listing_bytes_max)?,
            directory: Some(directory),
        })
    }

    fn directory(&self) -> Result<BorrowedFd<'_>> {
        self.directory.as_ref().map(AsFd::as_fd).ok_or(Errno::EBADF)
    }

    fn next_name(&mut self) -> Result<Option<OsString>> {
        let directory = self.directory.as_ref().ok_or(Errno::EBADF)?;
        self.pending.next_name(directory.as_fd())
    }

    /// Reopens a closed directory from its child. Fails with `ESTALE` if the child was moved elsewhere.
    fn reopen(&mut self, child: &Self) -> Result<()> {
        if self.directory.is_none() {
            let directory = open_directory(child.directory()?, "..")?;
            let status = fstat(&directory)?;
            if (status.st_dev, status.st_ino) != (self.status.st_dev, self.status.st_ino) {
                return Err(Errno::ESTALE);
            }
            self.directory = Some(directory);
        }
        Ok(())
    }
}

/// Visits everything below `root`, depth first and sorted by name. Entries that disappear during the walk are skipped.
///
/// # Errors
/// The first error from `visitor` or the kernel; `ESTALE` if a deeply nested directory is moved during the walk.
pub fn walk<E: From<Errno>>(
    root: impl AsFd,
    visitor: impl FnMut(&Entry<'_>) -> std::result::Result<(), E>,
) -> std::result::Result<(), E> {
    walk_within(root, LISTING_BYTES_MAX, visitor)
}

/// The names of the current directory take up to `listing_bytes_max`, and those of all its ancestors twice that.
fn walk_within<E: From<Errno>>(
    root: impl AsFd,
    listing_bytes_max: usize,
    mut visitor: impl FnMut(&Entry<'_>) -> std::result::Result<(), E>,
) -> std::result::Result<(), E> {
    let mut current = Level::open(root, OsStr::new("."), listing_bytes_max)?;
    let mut ancestors: Vec<Level> = Vec::new();
    let mut ancestors_bytes = 0_usize;
    // The number of outermost ancestors that hold no names.
    let mut unloaded = 0_usize;
    let mut path = PathBuf::new();
    let mut report = |visit, parent: &Level, name: &OsStr, path: &Path, status: &FileStat| {
        visitor(&Entry {
            visit,
            parent: parent.directory()?,
            name,
            path,
            status,
        })
    };
    loop {
        let Some(name) = current.next_name()? else {
            let Some(parent) = ancestors.pop() else { return Ok(()) };
            ancestors_bytes -= parent.pending.bytes;
            unloaded = unloaded.min(ancestors.len());
            let child = std::mem::replace(&mut current, parent);
            current.reopen(&child)?;
            report(Visit::Leave, &current, &child.name, &path, &child.status)?;
            path.pop();
            continue;
        };
        let status = match fstatat(current.directory()?, name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => continue,
            result => result?,
        };
        if file_type(&status) != SFlag::S_IFDIR {
            path.push(&name);
            report(Visit::Leaf, &current, &name, &path, &status)?;
            path.pop();
            continue;
        }
        let child = match Level::open(current.directory()?, &name, listing_bytes_max) {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => continue,
            result => result?,
        };
        path.push(&name);
        report(Visit::Enter, &current, &name, &path, &child.status)?;
        ancestors_bytes += current.pending.bytes;
        ancestors.push(std::mem::replace(&mut current, child));
        while ancestors_bytes > 2 * listing_bytes_max {
            ancestors_bytes -= ancestors[unloaded].pending.unload();
            unloaded += 1;
        }
        if let Some(distant) = ancestors.len().checked_sub(OPEN_DIRECTORIES_MAX) {
            ancestors[distant].directory = None;
        }
    }
}

/// Rejects a path that is too long for system calls, and therefore for archives and layers.
///
/// # Errors
/// `InvalidFilename`, with the beginning of the path.
pub fn check_path_length(path: &Path) -> io::Result<()> {
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return Ok(());
    }
    let start: String = path.to_string_lossy().chars().take(60).collect();
    let reason =
        format!("path {start}... is longer than {PATH_BYTES_MAX} bytes; delete or flatten that directory tree");
    Err(io::Error::new(io::ErrorKind::InvalidFilename, reason))
}

/// Returns the `S_IFMT` bits of a status.
#[must_use]
pub fn file_type(status: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(status.st_mode) & SFlag::S_IFMT
}

/// Opens a directory for reading. A symlink in the last component is not followed.
///
/// # Errors
/// Any error from the kernel.
pub fn open_directory(parent: impl AsFd, path: impl AsRef<Path>) -> Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(parent, path.as_ref(), flags, Mode::empty())
}

/// Returns the sorted names in a directory, without `.` and `..`.
///
/// # Errors
/// Any error from the kernel.
pub fn names(directory: impl AsFd) -> Result<Vec<OsString>> {
    Ok(Listing::read_from(directory.as_fd(), OsStr::new(""), usize::MAX)?
        .loaded
        .collect())
}

/// Deletes a file, a symlink, or a directory with everything in it. Only the last component of `path` is untrusted.
///
/// # Errors
/// `ENOENT` if the path does not exist, or any other error from the kernel.
pub fn remove_at(parent: impl AsFd, path: &Path) -> Result<()> {
    let parent = parent.as_fd();
    let directory = match open_directory(parent, path) {
        Err(Errno::ENOTDIR | Errno::ELOOP) => return unlinkat(parent, path, UnlinkatFlags::NoRemoveDir),
        result => result?,
    };
    let unlink = |parent: BorrowedFd<'_>, name: &OsStr, flags| match unlinkat(parent, name, flags) {
        Err(Errno::ENOENT) => Ok(()),
        result => result,
    };
    walk(directory, |entry| match entry.visit {
        Visit::Enter => Ok(()),
        Visit::Leave => unlink(entry.parent, entry.name, UnlinkatFlags::RemoveDir),
        Visit::Leaf => unlink(entry.parent, entry.name, UnlinkatFlags::NoRemoveDir),
    })?;
    unlink(parent, path.as_os_str(), UnlinkatFlags::RemoveDir)
}

/// Like [`remove_at`], but takes a path. Replaces `std::fs::remove_dir_all` for untrusted trees.
///
/// # Errors
/// `NotFound` if the path does not exist, or any other error from the kernel.
pub fn remove_all(path: impl AsRef<Path>) -> io::Result<()> {
    Ok(remove_at(AT_FDCWD, path.as_ref())?)
}

/// Like [`remove_all`], but succeeds if the path does not exist.
///
/// # Errors
/// Any other error from the kernel.
pub fn remove_if_exists(path: impl AsRef<Path>) -> io::Result<()> {
    match remove_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the total size in bytes of the regular files below a directory. If the tree is missing or the walk fails
/// because of a concurrent change, returns the size counted so far.
#[must_use]
pub fn size_bytes(path: &Path) -> u64 {
    let mut bytes = 0_u64;
    let count = |entry: &Entry<'_>| -> Result<()> {
        if file_type(entry.status) == SFlag::S_IFREG {
            bytes = bytes.saturating_add(u64::try_from(entry.status.st_size).unwrap_or(0));
        }
        Ok(())
    };
    let _ = open_directory(AT_FDCWD, path).and_then(|root| walk(root, count));
    bytes
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use nix::sys::stat::mkdirat;

    use super::*;

    /// Creates `depth` nested directories named `d` and returns the innermost.
    fn nest(top: &Path, depth: usize) -> OwnedFd {
        (0..depth).fold(open_directory(AT_FDCWD, top).unwrap(), |parent, _| {
            mkdirat(&parent, "d", Mode::S_IRWXU).unwrap();
            open_directory(&parent, "d").unwrap()
        })
    }

    #[test]
    fn entries_are_visited_in_order_and_symlinks_are_not_followed() {
        let top = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("marker"), "marker").unwrap();
        let root = top.path().join("root");
        fs::create_dir_all(root.join("b")).unwrap();
        fs::write(root.join("b/file"), "123").unwrap();
        symlink(outside.path(), root.join("a")).unwrap();
        let mut seen = Vec::new();
        let record = |entry: &Entry<'_>| -> Result<()> {
            seen.push(format!("{:?} {}", entry.visit, entry.path.display()));
            Ok(())
        };
        walk(open_directory(AT_FDCWD, &root).unwrap(), record).unwrap();
        assert_eq!(seen, ["Leaf a", "Enter b", "Leaf b/file", "Leave b"]);
        assert_eq!(size_bytes(&root), 3);
        remove_all(&root).unwrap();
        assert!(!root.exists() && outside.path().join("marker").exists());
        assert_eq!(remove_all(&root).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_deep_tree_needs_neither_stack_nor_descriptors() {
        let top = tempfile::tempdir().unwrap();
        let flags = OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let file = openat(nest(top.path(), 3_000), "file", flags, Mode::S_IRWXU).unwrap();
        nix::unistd::write(file, b"12345").unwrap();
        let root = top.path().join("d");
        let on_small_stack = move || {
            let count_descriptors = |entry: &Entry<'_>| -> Result<()> {
                if entry.visit == Visit::Leaf {
                    assert!(fs::read_dir("/proc/self/fd").unwrap().count() < 200);
                }
                Ok(())
            };
            walk(open_directory(AT_FDCWD, &root).unwrap(), count_descriptors).unwrap();
            assert_eq!(size_bytes(&root), 5);
            remove_all(&root).unwrap();
        };
        let thread = std::thread::Builder::new().stack_size(128 << 10);
        thread.spawn(on_small_stack).unwrap().join().unwrap();
        assert!(!top.path().join("d").exists());
    }

    #[test]
    fn a_walk_does_not_continue_in_the_new_parent_of_a_moved_directory() {
        let top = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let depth = 2 * OPEN_DIRECTORIES_MAX;
        drop(nest(top.path(), depth));
        let move_away = |entry: &Entry<'_>| -> Result<()> {
            if entry.visit == Visit::Enter && entry.path.components().count() == depth {
                fs::rename(top.path().join("d/d"), outside.path().join("d")).unwrap();
            }
            Ok(())
        };
        let root = open_directory(AT_FDCWD, top.path()).unwrap();
        assert_eq!(walk(root, move_away), Err(Errno::ESTALE));
    }

    fn visited(root: &OwnedFd, listing_bytes_max: usize) -> Vec<PathBuf> {
        let mut seen = Vec::new();
        let walked = walk_within(root, listing_bytes_max, |entry| -> Result<()> {
            seen.push(entry.path.to_path_buf());
            Ok(())
        });
        walked.unwrap();
        seen
    }

    #[test]
    fn directories_that_do_not_fit_in_memory_are_walked_in_the_same_order() {
        let top = tempfile::tempdir().unwrap();
        let mut path = top.path().to_path_buf();
        for _ in 0..2 * OPEN_DIRECTORIES_MAX {
            for name in ["g", "a", "e", "d", "b", "f", "c"] {
                fs::create_dir(path.join(name)).unwrap();
            }
            path.push("d");
        }
        let root = open_directory(AT_FDCWD, top.path()).unwrap();
        let three_names = 3 * (NAME_BYTES + 1);
        let listing = Listing::read_from(root.as_fd(), OsStr::new(""), three_names).unwrap();
        assert_eq!(listing.loaded.len(), 3);
        assert_eq!(visited(&root, three_names), visited(&root, LISTING_BYTES_MAX));
    }
}
