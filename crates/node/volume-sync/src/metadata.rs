//! Everything about an entry except the content of a regular file.
//!
//! Entries are addressed as `/proc/self/fd/N`. That works for `O_PATH` descriptors, and refers to a symlink itself
//! even in system calls that follow symlinks.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::path::Path;

use gantry_archive::xattr;
use gantry_sys::path::proc_path;
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::Context;
use crate::limits::XATTR_BYTES_MAX;
use crate::tree::{Status, Time};
use crate::{Error, Result};

/// The attributes that are preserved.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    mode: u16,
    uid: u32,
    gid: u32,
    mtime: Time,
    /// Sorted by name.
    xattrs: Vec<(CString, Vec<u8>)>,
}

impl Metadata {
    pub fn read(entry: impl AsFd, path: &Path) -> Result<Self> {
        let status = Status::of(&entry, path)?;
        Ok(Self {
            mode: status.mode,
            uid: status.uid,
            gid: status.gid,
            mtime: status.mtime,
            xattrs: read_xattrs(&proc_path(&entry), path)?,
        })
    }

    /// Sets the attributes, reads them back, and returns whether they are equal. The modification time is exempt,
    /// because file systems differ in its range and resolution.
    pub fn apply(&self, entry: impl AsFd, path: &Path) -> Result<bool> {
        if self
            .xattrs
            .iter()
            .any(|(name, _)| xattr::is_node_specific(name.to_bytes()))
        {
            return Err(Error::Protocol("an extended attribute is specific to the node"));
        }
        let current = Self::read(&entry, path)?;
        if current == *self {
            return Ok(true);
        }
        let handle = proc_path(&entry);
        for (name, _) in &current.xattrs {
            fs::removexattr(&handle, name).context("remove an extended attribute of", path)?;
        }
        // A change of owner clears capabilities and set-ID bits, and an ACL changes the mode.
        std::os::unix::fs::chown(&handle, Some(self.uid), Some(self.gid)).context("set the owner of", path)?;
        for (name, value) in &self.xattrs {
            fs::setxattr(&handle, name, value, XattrFlags::empty()).context("set an extended attribute of", path)?;
        }
        if Status::of(&entry, path)?.kind != FileType::Symlink {
            fs::chmod(&handle, Mode::from_bits_truncate(self.mode.into())).context("set the mode of", path)?;
        }
        let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
        let times = Timestamps {
            last_access: time(0, UTIME_OMIT),
            last_modification: time(self.mtime.0, self.mtime.1.into()),
        };
        fs::utimensat(CWD, &handle, &times, AtFlags::empty()).context("set the time of", path)?;
        let mut stored = Self::read(&entry, path)?;
        stored.mtime = self.mtime;
        Ok(stored == *self)
    }
}

fn read_xattrs(handle: &Path, path: &Path) -> Result<Vec<(CString, Vec<u8>)>> {
    let names = xattr::names(|buffer| fs::listxattr(handle, buffer));
    let mut names = names.context("list the extended attributes of", path)?;
    let mut xattrs = Vec::new();
    let mut bytes: usize = names.iter().map(|name| name.as_bytes_with_nul().len()).sum();
    names.retain(|name| !xattr::is_node_specific(name.to_bytes()));
    for name in names {
        let value = match xattr::value(|buffer| fs::getxattr(handle, &name, buffer)) {
            Err(Errno::NODATA) => continue,
            result => result.context("read an extended attribute of", path)?,
        };
        bytes += value.len();
        if bytes > XATTR_BYTES_MAX {
            return Err(Error::Limit {
                path: path.into(),
                limit: XATTR_BYTES_MAX,
                unit: "bytes of extended attributes",
            });
        }
        xattrs.push((name, value));
    }
    Ok(xattrs)
}

/// An entry that is neither a regular file nor a directory.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Special {
    Symlink(CString),
    Fifo,
    Socket,
    CharacterDevice(u64),
    BlockDevice(u64),
}

impl Special {
    /// Returns `None` for a regular file or a directory.
    pub fn read(entry: impl AsFd, path: &Path) -> Result<Option<Self>> {
        let status = Status::of(&entry, path)?;
        Ok(Some(match status.kind {
            FileType::Symlink => Self::Symlink(fs::readlinkat(entry, c"", []).context("read the symlink", path)?),
            FileType::Fifo => Self::Fifo,
            FileType::Socket => Self::Socket,
            FileType::CharacterDevice => Self::CharacterDevice(status.rdev),
            FileType::BlockDevice => Self::BlockDevice(status.rdev),
            FileType::RegularFile | FileType::Directory | FileType::Unknown => return Ok(None),
        }))
    }

    pub fn create(&self, directory: impl AsFd, name: &CStr) -> rustix::io::Result<()> {
        let (kind, device) = match self {
            Self::Symlink(target) => return fs::symlinkat(target, directory, name),
            Self::Fifo => (FileType::Fifo, 0),
            Self::Socket => (FileType::Socket, 0),
            Self::CharacterDevice(device) => (FileType::CharacterDevice, *device),
            Self::BlockDevice(device) => (FileType::BlockDevice, *device),
        };
        // The kernel's device numbers have 32 bits.
        u32::try_from(device).map_err(|_| Errno::INVAL)?;
        fs::mknodat(directory, name, kind, Mode::empty(), device)
    }
}
