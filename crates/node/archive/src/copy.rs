//! Copies a layer directory with all its metadata, including the whiteouts and attributes of overlayfs.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_sys::path::Resolve;
use gantry_sys::tree::{Entry, Visit, check_path_length, file_type, open_directory, walk};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{FileStat, SFlag, fstat};
use rustix::fs::{SeekFrom, seek};

use crate::entry_at::{EntryAt, Metadata};

/// Maximum estimated memory for the hard links of a copy: about 400,000 files.
const LINKS_BYTES_MAX: usize = 64 << 20;
/// Estimated memory per file in [`FirstLinks`], apart from its path.
const LINK_BYTES: usize = 80;

/// The first path of each file that has several hard links, in bounded memory.
#[derive(Debug)]
pub struct FirstLinks {
    paths: HashMap<(u64, u64), PathBuf>,
    bytes_left: usize,
}

impl FirstLinks {
    /// Creates a table that takes at most about `bytes_max` of memory.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            paths: HashMap::new(),
            bytes_left: bytes_max,
        }
    }

    /// Returns the first path of the file with this device and inode, or records `path` as that and returns `None`.
    ///
    /// # Errors
    /// Fails if the file is new and the table is full.
    pub fn earlier_path(&mut self, inode: (u64, u64), path: &Path) -> io::Result<Option<PathBuf>> {
        if let Some(first) = self.paths.get(&inode) {
            return Ok(Some(first.clone()));
        }
        let Some(bytes_left) = self.bytes_left.checked_sub(LINK_BYTES + path.as_os_str().len()) else {
            return Err(io::Error::other(
                "too many files have hard links; replace some with copies",
            ));
        };
        self.bytes_left = bytes_left;
        self.paths.insert(inode, path.to_path_buf());
        Ok(None)
    }
}

/// How [`copy_tree`] handles non-directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyMode {
    /// Copy them, preserving holes and hard links. Sockets are skipped.
    Copy,
    /// Hard-link them. Requires an immutable source.
    Link,
}

/// Copies the content and metadata of the directory `from` into the empty directory `to`. A container may be writing to `from`.
///
/// # Errors
/// Returns the OS error, or an error if a path in the tree exceeds `PATH_MAX` or too many files have hard links.
pub fn copy_tree(from: &Path, to: &Path, files: CopyMode) -> io::Result<()> {
    let from = Rc::new(open_directory(AT_FDCWD, from)?);
    let to = open_directory(AT_FDCWD, to)?;
    let mut first_links = FirstLinks::new(LINKS_BYTES_MAX);
    walk(&from, |entry| {
        check_path_length(entry.path)?;
        let source = EntryAt::new(Rc::new(entry.parent.try_clone_to_owned()?), entry.name);
        let copy = EntryAt::find(&to, entry.path, Resolve::NoSymlinks)?;
        match (entry.visit, files) {
            (Visit::Enter, _) => copy.create_directory(),
            (Visit::Leave, _) => metadata_of(&source, entry.status)?.apply(copy.open_directory()?),
            (Visit::Leaf, CopyMode::Link) => copy.create_hard_link(&source),
            (Visit::Leaf, CopyMode::Copy) => match first_link(&to, entry, &mut first_links)? {
                Some(first) => copy.create_hard_link(&first),
                None => copy_leaf(entry, &source, &copy),
            },
        }
    })?;
    metadata_of(&EntryAt::new(Rc::clone(&from), OsStr::new(".")), &fstat(&from)?)?.apply(&to)
}

fn metadata_of(source: &EntryAt, status: &FileStat) -> io::Result<Metadata> {
    Ok(Metadata {
        owner: Some((status.st_uid, status.st_gid)),
        mode: status.st_mode & 0o7777,
        mtime: (status.st_mtime, status.st_mtime_nsec),
        xattrs: source.xattrs()?,
    })
}

/// Returns the existing copy of the entry's inode, if another hard link to it has already been copied.
fn first_link(to: &OwnedFd, entry: &Entry<'_>, known: &mut FirstLinks) -> io::Result<Option<EntryAt>> {
    if entry.status.st_nlink < 2 || file_type(entry.status) == SFlag::S_IFSOCK {
        return Ok(None);
    }
    let inode = (entry.status.st_dev, entry.status.st_ino);
    known
        .earlier_path(inode, entry.path)?
        .map(|first| EntryAt::find(to, &first, Resolve::NoSymlinks))
        .transpose()
}

fn copy_leaf(entry: &Entry<'_>, source: &EntryAt, copy: &EntryAt) -> io::Result<()> {
    let metadata = metadata_of(source, entry.status)?;
    match file_type(entry.status) {
        SFlag::S_IFSOCK => Ok(()),
        SFlag::S_IFLNK => copy.create_symlink(&source.read_link()?, &metadata),
        SFlag::S_IFREG => {
            let from = File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name))?);
            let mut to = copy.create_file()?;
            copy_data(&from, &mut to)?;
            metadata.apply(to)
        }
        kind => copy.create_node(kind, entry.status.st_rdev, &metadata),
    }
}

/// Skips holes, so that a sparse file cannot fill the disk.
fn copy_data(from: &File, to: &mut File) -> io::Result<()> {
    let size = from.metadata()?.len();
    let mut end = 0;
    while end < size {
        let start = match seek(from, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => break,
            outcome => outcome?,
        };
        end = seek(from, SeekFrom::Hole(start))?.max(start + 1);
        seek(from, SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), to)?;
    }
    to.set_len(size)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt, MetadataExt, symlink};

    use super::*;

    #[test]
    fn copy_preserves_holes_hard_links_and_symlinks() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        let from = from.path();
        let to = to.path();
        fs::create_dir(from.join("a")).unwrap();
        let sparse = File::create(from.join("a/sparse")).unwrap();
        sparse.write_all_at(b"data", 8 << 20).unwrap();
        sparse.set_len(16 << 20).unwrap();
        fs::hard_link(from.join("a/sparse"), from.join("twin")).unwrap();
        symlink("/", from.join("root")).unwrap();
        copy_tree(from, to, CopyMode::Copy).unwrap();
        assert!(fs::read(to.join("twin")).unwrap() == fs::read(from.join("twin")).unwrap());
        let status = |path: PathBuf| fs::symlink_metadata(path).unwrap();
        assert_eq!(status(to.join("twin")).ino(), status(to.join("a/sparse")).ino());
        assert_ne!(status(to.join("twin")).ino(), status(from.join("twin")).ino());
        assert!(status(to.join("twin")).blocks() * 512 < 8 << 20);
        assert!(status(to.join("root")).is_symlink());
    }

    #[test]
    fn a_full_table_of_links_takes_no_further_file() {
        let mut links = FirstLinks::new(2 * LINK_BYTES);
        assert_eq!(links.earlier_path((0, 1), Path::new("a")).unwrap(), None);
        assert!(links.earlier_path((0, 2), Path::new("b")).is_err());
        assert_eq!(
            links.earlier_path((0, 1), Path::new("c")).unwrap(),
            Some(PathBuf::from("a"))
        );
    }
}
