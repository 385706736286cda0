//! Populates a new volume with the image's content at its mount target, so that the first start sees the image's data.
//!
//! The volume's directory is locked during the copy, which serializes containers that start with the same new volume.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use gantry_sys::path::{Resolve, open_in_root};
use gantry_sys::tree::{Entry, Visit, file_type, names, open_directory, walk};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, Flock, FlockArg, OFlag, openat, readlinkat};
use nix::libc::stat as Status;
use nix::sys::stat::{
    FchmodatFlags, Mode, SFlag, UtimensatFlags, fchmod, fchmodat, fstat, futimens, mkdirat, mknodat, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, Whence, fchown, fchownat, linkat, lseek, symlinkat};

use crate::Failure;
use crate::failure::FailureContext;

/// Copies the directory at `target` in the root into `volume` if the volume is empty. The volume is opened through its
/// mount, so that owners are those that the container sees.
///
/// # Errors
/// Fails if the volume cannot be locked or written.
pub fn populate(volume: &OwnedFd, root: &OwnedFd, target: &Path) -> Result<(), Failure> {
    let object = format!("mounted on {}", target.display());
    let dir = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let lock = openat(volume, ".", dir, Mode::empty()).context("open volume", &object)?;
    let lock = Flock::lock(File::from(lock), FlockArg::LockExclusive)
        .map_err(|(_, errno)| Failure::new("lock volume", &object, errno))?;
    let source = match open_in_root(root, target, dir, Mode::empty()) {
        // The target is a file or does not exist in the image.
        Err(Errno::ENOTDIR | Errno::ENOENT) => return Ok(()),
        result => result.context("open", target.display())?,
    };
    let status = fstat(&source).context("inspect", target.display())?;
    // A mount point that an earlier start has created must not undo a change of the volume's owner or mode.
    let is_default = (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (0, 0, 0o755);
    if is_default && names(&source).context("list", target.display())?.is_empty() {
        return Ok(());
    }
    let copied = gantry_sys::populate::populate(lock.as_fd(), &status, |staging| {
        let mut copy = Copy {
            volume: staging.as_fd(),
            links: BTreeMap::new(),
        };
        walk(&source, |entry| copy.entry(entry))
    });
    copied.context("populate volume", object)
}

/// Another container may write to the volume during the copy, so no symlink in it is followed.
struct Copy<'a> {
    volume: BorrowedFd<'a>,
    /// The path of the first copy of each file with several hard links, by device and inode.
    links: BTreeMap<(u64, u64), PathBuf>,
}

impl Copy<'_> {
    fn parent_of(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let parent = path.parent().ok_or(Errno::EINVAL)?;
        Resolve::NoSymlinks.open(self.volume, parent, OFlag::O_PATH | OFlag::O_DIRECTORY)
    }

    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let to = self.parent_of(entry.path)?;
        match entry.visit {
            Visit::Enter => mkdirat(&to, entry.name, Mode::S_IRWXU)?,
            Visit::Leave => set_status(open_directory(&to, entry.name)?.as_fd(), entry.status)?,
            Visit::Leaf => self.leaf(entry, &to)?,
        }
        Ok(())
    }

    fn leaf(&mut self, entry: &Entry<'_>, to: &OwnedFd) -> io::Result<()> {
        let name = entry.name;
        let status = entry.status;
        if status.st_nlink > 1 {
            let inode = (status.st_dev, status.st_ino);
            if let Some(first) = self.links.get(&inode) {
                let first_name = first.file_name().ok_or(Errno::EINVAL)?;
                return Ok(linkat(self.parent_of(first)?, first_name, to, name, AtFlags::empty())?);
            }
            self.links.insert(inode, entry.path.to_path_buf());
        }
        let kind = file_type(status);
        if kind == SFlag::S_IFREG {
            let source = File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(name))?);
            let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
            let mut copy = File::from(openat(to, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
            copy_data(&source, &mut copy, status.st_size)?;
            return Ok(set_status(copy.as_fd(), status)?);
        }
        if kind == SFlag::S_IFLNK {
            symlinkat(readlinkat(entry.parent, name)?.as_os_str(), to, name)?;
        } else {
            mknodat(to, name, kind, mode_of(status), status.st_rdev)?;
        }
        let uid = Uid::from_raw(status.st_uid);
        let gid = Gid::from_raw(status.st_gid);
        fchownat(to, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        if kind != SFlag::S_IFLNK {
            fchmodat(to, name, mode_of(status), FchmodatFlags::NoFollowSymlink)?;
        }
        Ok(utimensat(
            to,
            name,
            &accessed(status),
            &modified(status),
            UtimensatFlags::NoFollowSymlink,
        )?)
    }
}

/// Copies a file of `size` bytes without its holes, so that a sparse file of an image cannot fill the disk.
fn copy_data(source: &File, copy: &mut File, size: i64) -> io::Result<()> {
    let mut end = 0;
    while end < size {
        let start = match lseek(source, end, Whence::SeekData) {
            Err(Errno::ENXIO) => break,
            found => found?,
        };
        end = lseek(source, start, Whence::SeekHole)?.max(start + 1);
        lseek(source, start, Whence::SeekSet)?;
        lseek(&*copy, start, Whence::SeekSet)?;
        io::copy(&mut source.take(end.abs_diff(start)), copy)?;
    }
    copy.set_len(size.unsigned_abs())
}

/// Sets the mode after the owner, because changing the owner clears the set-user-ID bit.
fn set_status(file: BorrowedFd<'_>, status: &Status) -> Result<(), Errno> {
    fchown(
        file,
        Some(Uid::from_raw(status.st_uid)),
        Some(Gid::from_raw(status.st_gid)),
    )?;
    fchmod(file, mode_of(status))?;
    futimens(file, &accessed(status), &modified(status))
}

fn mode_of(status: &Status) -> Mode {
    Mode::from_bits_truncate(status.st_mode & 0o7777)
}

fn accessed(status: &Status) -> TimeSpec {
    TimeSpec::new(status.st_atime, status.st_atime_nsec)
}

fn modified(status: &Status) -> TimeSpec {
    TimeSpec::new(status.st_mtime, status.st_mtime_nsec)
}
