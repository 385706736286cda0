//! A name relative to an open directory, with file operations that never follow a symlink at that name.
//!
//! Every operation returns the raw OS error; callers add the path.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gantry_sys::path::{Kind, Resolve, kind_of, proc_path};
use gantry_sys::tree::{file_type, open_directory, remove_at};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmod, fchmodat, fstat, fstatat, futimens, mkdirat, mknodat,
    utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, fchownat, linkat, symlinkat, unlinkat};
use rustix::fs::{XattrFlags, fsetxattr, lgetxattr, llistxattr, lsetxattr};

use crate::xattr;

/// The mode of implicitly created parent directories.
pub(crate) const IMPLIED_DIRECTORY_MODE: u32 = 0o755;

/// Metadata applied to a file after its creation.
#[derive(Debug, Clone, Default)]
pub struct Metadata {
    /// User and group ID; `None` leaves the owner unchanged.
    pub owner: Option<(u32, u32)>,
    /// The permission bits. Ignored for symlinks.
    pub mode: u32,
    /// Seconds and nanoseconds since the Unix epoch. The access time is set to the same value.
    pub mtime: (i64, i64),
    /// Extended attributes. As in Docker, they are skipped on a file system that does not support them.
    pub xattrs: Vec<(OsString, Vec<u8>)>,
}

impl Metadata {
    /// Applies the metadata to an open file or directory. The owner is set first, because changing it clears the
    /// set-user-ID bit and capabilities. The mode follows the attributes, because an ACL changes it.
    pub fn apply(&self, file: impl AsFd) -> io::Result<()> {
        let file = file.as_fd();
        if let Some((uid, gid)) = self.owner {
            fchown(file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        self.set_xattrs(|name, value| fsetxattr(file, name, value, XattrFlags::empty()))?;
        fchmod(file, Mode::from_bits_truncate(self.mode))?;
        Ok(futimens(file, &self.time(), &self.time())?)
    }

    fn set_xattrs(&self, set: impl Fn(&OsStr, &[u8]) -> rustix::io::Result<()>) -> io::Result<()> {
        for (name, value) in &self.xattrs {
            match set(name, value) {
                Err(rustix::io::Errno::OPNOTSUPP) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }

    fn time(&self) -> TimeSpec {
        TimeSpec::new(self.mtime.0, self.mtime.1)
    }
}

/// Opens the directory at `path` below `root` (`O_PATH`), creating missing directories for `owner` with mode 0755
/// regardless of the umask. Also returns the number of directories created.
///
/// # Errors
/// Returns the OS error; `ENOTDIR` if a component is not a directory.
pub fn ensure_directory(
    root: impl AsFd,
    path: &Path,
    resolve: Resolve,
    owner: Option<(u32, u32)>,
) -> io::Result<(OwnedFd, u64)> {
    ensure_checked(root.as_fd(), path, resolve, owner, &mut |_| Ok(()))
}

/// Like [`ensure_directory`], and stops at the first new directory that `check` refuses.
pub(crate) fn ensure_checked(
    root: BorrowedFd<'_>,
    path: &Path,
    resolve: Resolve,
    owner: Option<(u32, u32)>,
    check: &mut dyn FnMut(BorrowedFd<'_>) -> io::Result<()>,
) -> io::Result<(OwnedFd, u64)> {
    let mut count = 0;
    let mut refusal = None;
    let ensured = resolve.ensure(root, path, Kind::Directory, |created| {
        if let Err(error) = check(created.as_fd()) {
            refusal = Some(error);
            return Err(Errno::ECANCELED);
        }
        count += 1;
        let inherited = fstat(&created)?.st_mode & nix::libc::S_ISGID;
        fchmod(&created, Mode::from_bits_truncate(IMPLIED_DIRECTORY_MODE | inherited))?;
        owner.map_or(Ok(()), |(uid, gid)| {
            fchown(&created, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
        })
    });
    let directory = ensured.map_err(|errno| refusal.unwrap_or_else(|| errno.into()))?;
    match kind_of(&directory)? {
        Kind::Directory => Ok((directory, count)),
        Kind::File => Err(Errno::ENOTDIR.into()),
    }
}

/// A directory entry, identified by an open directory and a name. It need not exist.
#[derive(Debug, Clone)]
pub struct EntryAt {
    directory: Rc<OwnedFd>,
    name: OsString,
}

impl EntryAt {
    /// `name` must be a single component other than `..`.
    #[must_use]
    pub fn new(directory: Rc<OwnedFd>, name: &OsStr) -> Self {
        let name = name.to_os_string();
        Self { directory, name }
    }

    /// Resolves `path` below `root`. The parent directory must exist.
    pub fn find(root: impl AsFd, path: &Path, resolve: Resolve) -> io::Result<Self> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::EINVAL)?;
        let directory = resolve.open(root, parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
        Ok(Self::new(Rc::new(directory), name))
    }

    /// Another name in the same directory.
    #[must_use]
    pub fn sibling(&self, name: &OsStr) -> Self {
        Self::new(Rc::clone(&self.directory), name)
    }

    fn name(&self) -> &OsStr {
        &self.name
    }

    /// A path for the `l*xattr` calls, which have no `*at` form.
    fn proc_path(&self) -> PathBuf {
        proc_path(&self.directory).join(&self.name)
    }

    /// Returns the entry's status, or `None` if it does not exist.
    pub fn status(&self) -> io::Result<Option<FileStat>> {
        match fstatat(&self.directory, self.name(), AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => Ok(None),
            outcome => Ok(Some(outcome?)),
        }
    }

    /// Returns the entry's `S_IFMT` bits, or `None` if it does not exist.
    pub fn file_type(&self) -> io::Result<Option<SFlag>> {
        Ok(self.status()?.as_ref().map(file_type))
    }

    /// Returns whether both entries refer to the same inode.
    pub fn is_same_file(&self, other: &Self) -> io::Result<bool> {
        let inode = |status: FileStat| (status.st_dev, status.st_ino);
        let ours = self.status()?.map(inode);
        let theirs = other.status()?.map(inode);
        Ok(ours.is_some() && ours == theirs)
    }

    /// Reads the symlink's target.
    pub fn read_link(&self) -> io::Result<PathBuf> {
        Ok(nix::fcntl::readlinkat(&self.directory, self.name())?.into())
    }

    /// Returns all extended attributes, sorted by name.
    pub fn xattrs(&self) -> io::Result<Vec<(OsString, Vec<u8>)>> {
        let path = self.proc_path();
        let mut xattrs = Vec::new();
        for name in xattr::names(|buffer| llistxattr(&path, buffer))? {
            let value = xattr::value(|buffer| lgetxattr(&path, &name, buffer))?;
            xattrs.push((OsString::from_vec(name.into_bytes()), value));
        }
        Ok(xattrs)
    }

    /// Sets one extended attribute.
    pub fn set_xattr(&self, name: &str, value: &[u8]) -> io::Result<()> {
        Ok(lsetxattr(self.proc_path(), name, value, XattrFlags::empty())?)
    }

    /// Deletes the entry. Fails with `EISDIR` for a directory.
    pub fn remove_file(&self) -> io::Result<()> {
        Ok(unlinkat(&self.directory, self.name(), UnlinkatFlags::NoRemoveDir)?)
    }

    /// Deletes an empty directory.
    pub fn remove_directory(&self) -> io::Result<()> {
        Ok(unlinkat(&self.directory, self.name(), UnlinkatFlags::RemoveDir)?)
    }

    /// Deletes the entry recursively.
    pub fn remove_all(&self) -> io::Result<()> {
        Ok(remove_at(&self.directory, Path::new(&self.name))?)
    }

    /// Opens the directory for reading.
    pub fn open_directory(&self) -> io::Result<OwnedFd> {
        Ok(open_directory(&self.directory, &self.name)?)
    }

    /// Creates a directory that only its owner can use until its metadata is set.
    pub fn create_directory(&self) -> io::Result<()> {
        Ok(mkdirat(&self.directory, self.name(), Mode::S_IRWXU)?)
    }

    /// Creates a regular file that only its owner can use until its metadata is set, and opens it for writing.
    pub fn create_file(&self) -> io::Result<File> {
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        Ok(openat(&self.directory, self.name(), flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
    }

    /// Creates a symlink.
    pub fn create_symlink(&self, target: &Path, metadata: &Metadata) -> io::Result<()> {
        symlinkat(target, &self.directory, self.name())?;
        self.apply_by_name(metadata, None)
    }

    /// Creates a device node or a FIFO.
    pub fn create_node(&self, kind: SFlag, device: u64, metadata: &Metadata) -> io::Result<()> {
        mknodat(&self.directory, self.name(), kind, Mode::empty(), device)?;
        self.apply_by_name(metadata, Some(Mode::from_bits_truncate(metadata.mode)))
    }

    /// Creates an overlayfs whiteout: character device 0:0.
    pub fn create_whiteout(&self) -> io::Result<()> {
        let mode = Mode::S_IRUSR | Mode::S_IWUSR;
        Ok(mknodat(&self.directory, self.name(), SFlag::S_IFCHR, mode, 0)?)
    }

    /// Creates a hard link to `target`. A symlink is linked, not followed.
    pub fn create_hard_link(&self, target: &Self) -> io::Result<()> {
        Ok(linkat(
            &target.directory,
            target.name(),
            &self.directory,
            self.name(),
            AtFlags::empty(),
        )?)
    }

    /// [`Metadata::apply`] for files that must not be opened.
    pub(crate) fn apply_by_name(&self, metadata: &Metadata, mode: Option<Mode>) -> io::Result<()> {
        let directory = &self.directory;
        let name = self.name();
        let time = metadata.time();
        if let Some((uid, gid)) = metadata.owner {
            let uid = Some(Uid::from_raw(uid));
            let gid = Some(Gid::from_raw(gid));
            fchownat(directory, name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        metadata.set_xattrs(|name, value| lsetxattr(self.proc_path(), name, value, XattrFlags::empty()))?;
        if let Some(mode) = mode {
            fchmodat(directory, name, mode, FchmodatFlags::NoFollowSymlink)?;
        }
        Ok(utimensat(
            directory,
            name,
            &time,
            &time,
            UtimensatFlags::NoFollowSymlink,
        )?)
    }
}
