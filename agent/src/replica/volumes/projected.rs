//! Writes the files of a projected volume in the kubelet's layout, which programs that watch for changes rely on.
//!
//! Each version is a directory `..VERSION`. The symlink `..data` points to the current one, and each top-level name is a symlink to
//! `..data/NAME`.
//!
//! **Invariant:** a reader sees all files of one version. Only a tmpfs is written to, and never through a symlink.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use gantry_sys::Errno;
use gantry_sys::path::{Kind, Resolve};
use gantry_sys::tree::{names, open_directory, remove_at};
use nix::fcntl::{AT_FDCWD, OFlag, readlinkat, renameat};
use nix::sys::stat::{Mode, fchmod};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{Gid, Uid, fchown, symlinkat};

use crate::replica::values::Files;

const DATA: &str = "..data";

/// The name of a version or a symlink until it is complete.
const STAGING: &str = "..data_tmp";

/// The kernel memory of a file or directory, as tmpfs accounts for it (`BOGO_INODE_SIZE`).
const INODE_BYTES: u64 = 1024;

/// The root directory of a projected volume.
pub(super) struct ProjectedVolume(pub(super) OwnedFd);

impl ProjectedVolume {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let root = open_directory(AT_FDCWD, path)?;
        if fstatfs(&root)?.filesystem_type() != TMPFS_MAGIC {
            return Err(io::Error::other("it is not in memory"));
        }
        Ok(Self(root))
    }

    pub(super) fn has_files(&self) -> bool {
        readlinkat(&self.0, DATA).is_ok()
    }

    /// Returns the memory that all its versions take, in bytes. The volume is a file system of its own.
    pub(super) fn used_bytes(&self) -> io::Result<u64> {
        let status = fstatvfs(&self.0)?;
        let inodes = status.files().saturating_sub(status.files_free());
        Ok(status.blocks().saturating_sub(status.blocks_free()) * status.fragment_size() + inodes * INODE_BYTES)
    }

    /// Makes `files` the current version. With a `group`, that group owns them and can read them.
    pub(super) fn update(&self, version: u64, files: &Files, group: Option<u32>) -> io::Result<()> {
        let version = OsString::from(format!("..{version:016x}"));
        if open_directory(&self.0, &version).is_err() {
            self.write(files, group)?;
            renameat(&self.0, STAGING, &self.0, version.as_os_str())?;
        }
        if readlinkat(&self.0, DATA).as_ref() != Ok(&version) {
            self.link(DATA, &version)?;
        }
        let visible = names(open_directory(&self.0, &version)?)?;
        for name in &visible {
            match symlinkat(&Path::new(DATA).join(name), &self.0, name.as_os_str()) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.remove_unused(&visible)
    }

    /// Keeps the current version for a container that mounts one of its directories, until that container starts again.
    pub(super) fn retain_for(&self, container: &str) -> io::Result<()> {
        self.link(&format!("..subpath_{container}"), &readlinkat(&self.0, DATA)?)
    }

    fn write(&self, files: &Files, group: Option<u32>) -> io::Result<()> {
        let set_owner = |file: &OwnedFd, mode: u32| {
            fchown(file, None, group.map(Gid::from_raw))?;
            fchmod(file, Mode::from_bits_truncate(mode))
        };
        self.remove(OsStr::new(STAGING))?;
        Resolve::NoSymlinks.ensure(&self.0, Path::new(STAGING), Kind::Directory, |new| {
            set_owner(&new, 0o755)
        })?;
        let staging = open_directory(&self.0, STAGING)?;
        for (path, entry) in files {
            let path = Path::new(path);
            Resolve::NoSymlinks.ensure(&staging, path, Kind::File, |new| set_owner(&new, 0o755))?;
            let file = Resolve::NoSymlinks.open(&staging, path, OFlag::O_WRONLY | OFlag::O_TRUNC)?;
            fchown(&file, entry.owner.map(Uid::from_raw), None)?;
            set_owner(&file, entry.mode | group.map_or(0, |_| 0o440))?;
            File::from(file).write_all(&entry.content.0)?;
        }
        Ok(())
    }

    fn link(&self, name: &str, target: &OsStr) -> io::Result<()> {
        self.remove(OsStr::new(STAGING))?;
        symlinkat(target, &self.0, STAGING)?;
        Ok(renameat(&self.0, STAGING, &self.0, name)?)
    }

    /// Removes the symlinks of files that no longer exist, and the versions to which no symlink points. Mount points remain.
    fn remove_unused(&self, visible: &[OsString]) -> io::Result<()> {
        let is_internal = |name: &OsString| name.as_encoded_bytes().starts_with(b"..");
        let mut versions = Vec::new();
        let mut used = Vec::new();
        for name in names(&self.0)? {
            match readlinkat(&self.0, name.as_os_str()) {
                Ok(target) if is_internal(&name) => used.push(target),
                Ok(_) if visible.binary_search(&name).is_err() => self.remove(&name)?,
                Err(_) if is_internal(&name) => versions.push(name),
                Ok(_) | Err(_) => {}
            }
        }
        let mut unused = versions.iter().filter(|version| !used.contains(version));
        unused.try_for_each(|version| self.remove(version))
    }

    fn remove(&self, name: &OsStr) -> io::Result<()> {
        match remove_at(&self.0, Path::new(name)) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
