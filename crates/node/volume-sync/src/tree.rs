//! Confined access to an untrusted directory tree. Paths are relative to its root and start with `.`.
//!
//! **Invariant:** no lookup follows a symlink or crosses a mount point, and no device node or FIFO is opened.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use gantry_archive::unchanged::Version;
use gantry_sys::path::proc_path;
use gantry_sys::tree::PATH_BYTES_MAX;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxFlags, makedev, open, openat2, statx};
use rustix::io::Errno;

use crate::error::Context;
use crate::{Error, Result};

/// The path of the root.
pub const ROOT: &str = ".";

/// A device number and an inode number.
pub type FileId = (u64, u64);

/// Seconds and nanoseconds since the epoch.
pub type Time = (i64, u32);

/// An open root directory.
pub struct Tree(OwnedFd);

impl Tree {
    /// Opens the root. Its own path is trusted.
    pub fn new(root: &Path) -> Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        open(root, flags, Mode::empty()).map(Self).context("open", root)
    }

    /// Opens an entry of any type with `O_PATH`. Returns `None` if it is missing.
    pub fn entry(&self, path: &Path) -> Result<Option<OwnedFd>> {
        self.open(path, OFlags::PATH)
    }

    /// Opens a directory for reading. Returns `None` if it is missing or has another type.
    pub fn directory(&self, path: &Path) -> Result<Option<OwnedFd>> {
        self.open(path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    /// Opens a regular file. Returns `None` if it is missing or has another type.
    pub fn file(&self, path: &Path, access: OFlags) -> Result<Option<File>> {
        match self.entry(path)? {
            Some(entry) if Status::of(&entry, path)?.kind == FileType::RegularFile => {
                let flags = access | OFlags::NOATIME | OFlags::CLOEXEC;
                let file = open(proc_path(&entry), flags, Mode::empty()).context("open", path)?;
                Ok(Some(file.into()))
            }
            Some(_) | None => Ok(None),
        }
    }

    fn open(&self, path: &Path, flags: OFlags) -> Result<Option<OwnedFd>> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        match openat2(self, path, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            // The kernel reports the same error for a directory that is moved out of the tree during the lookup.
            Err(Errno::XDEV) => Err(Error::MountPoint { path: path.into() }),
            result => result.map(Some).context("open", path),
        }
    }
}

impl AsFd for Tree {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Fails for an entry that must exist, because only this process modifies its tree.
pub fn required<T>(opened: Option<T>, path: &Path) -> Result<T> {
    opened.ok_or(Errno::NOENT).context("open", path)
}

/// Returns the path of `name` in `directory`, if system calls accept a path of that length.
pub fn join(directory: &Path, name: &CStr) -> Result<PathBuf> {
    let path = directory.join(OsStr::from_bytes(name.to_bytes()));
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return Ok(path);
    }
    Err(Error::Limit {
        path: path.components().take(4).collect(),
        limit: PATH_BYTES_MAX,
        unit: "bytes in a path",
    })
}

/// The result of `statx(2)`.
#[derive(Debug, Clone, Copy)]
pub struct Status {
    pub kind: FileType,
    pub id: FileId,
    pub links: u32,
    pub size: u64,
    pub allocated_bytes: u64,
    /// Without the file type.
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    /// The number of a device node.
    pub rdev: u64,
    pub mtime: Time,
    pub ctime: Time,
}

impl Status {
    /// Returns the status of an open entry.
    pub fn of(entry: impl AsFd, path: &Path) -> Result<Self> {
        required(Self::at(entry, c"", path)?, path)
    }

    /// Returns the status of a name in a directory, or `None` if it is missing.
    pub fn at(directory: impl AsFd, name: &CStr, path: &Path) -> Result<Option<Self>> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
        let raw = match statx(directory, name, flags, StatxFlags::BASIC_STATS) {
            Err(Errno::NOENT) => return Ok(None),
            result => result.context("read the status of", path)?,
        };
        Ok(Some(Self {
            kind: FileType::from_raw_mode(raw.stx_mode.into()),
            id: (makedev(raw.stx_dev_major, raw.stx_dev_minor), raw.stx_ino),
            links: raw.stx_nlink,
            size: raw.stx_size,
            allocated_bytes: raw.stx_blocks.saturating_mul(512),
            mode: raw.stx_mode & 0o7777,
            uid: raw.stx_uid,
            gid: raw.stx_gid,
            rdev: makedev(raw.stx_rdev_major, raw.stx_rdev_minor),
            mtime: (raw.stx_mtime.tv_sec, raw.stx_mtime.tv_nsec),
            ctime: (raw.stx_ctime.tv_sec, raw.stx_ctime.tv_nsec),
        }))
    }

    /// Returns the fields that a modification or a replacement of the file changes.
    pub const fn version(&self) -> Version {
        Version {
            device: self.id.0,
            inode: self.id.1,
            size: self.size,
            ctime: self.ctime,
            mtime: self.mtime,
        }
    }

    /// Returns the size without holes, approximately.
    pub fn data_bytes(&self) -> u64 {
        self.size.min(self.allocated_bytes)
    }
}
