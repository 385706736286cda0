//! The descriptor-based mount API of Linux 5.2 and later, which attaches mounts to targets that were resolved safely
//! beforehand, and overlays of directories that are already open.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::NixPath;
use nix::mount::MsFlags;

use crate::path::proc_path;
use crate::{Errno, Result, owned_fd};

const FSOPEN_CLOEXEC: u32 = 1;
const FSMOUNT_CLOEXEC: u32 = 1;
const FSCONFIG_SET_FLAG: u32 = 0;
const FSCONFIG_SET_STRING: u32 = 1;
const FSCONFIG_CMD_CREATE: u32 = 6;
const OPEN_TREE_CLONE: u32 = 1;
const OPEN_TREE_CLOEXEC: u32 = libc::O_CLOEXEC as u32;
const MOVE_MOUNT_F_EMPTY_PATH: u32 = 0x04;
const MOVE_MOUNT_T_EMPTY_PATH: u32 = 0x40;

/// `MOUNT_ATTR_*` of `mount_setattr(2)`.
pub mod attribute {
    /// Read-only.
    pub const READ_ONLY: u64 = 0x01;
    /// Set-user-ID bits are ignored.
    pub const NO_SUID: u64 = 0x02;
    /// Device nodes cannot be opened.
    pub const NO_DEV: u64 = 0x04;
    /// Nothing can be executed.
    pub const NO_EXEC: u64 = 0x08;
    /// Access times are never updated.
    pub const NO_ATIME: u64 = 0x10;
    /// Access times are always updated.
    pub const STRICT_ATIME: u64 = 0x20;
    /// Mask of the access time mode. With no bit set, the mode is the kernel's default, `relatime`.
    pub const ATIME: u64 = 0x70;
    /// Access times of directories are never updated.
    pub const NO_DIR_ATIME: u64 = 0x80;
    /// Symbolic links are not followed.
    pub const NO_SYMLINK_FOLLOW: u64 = 0x20_0000;
}

/// A mount propagation type, with the values of `mount(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Propagation {
    /// `MS_PRIVATE`
    Private = libc::MS_PRIVATE,
    /// `MS_SLAVE`
    Slave = libc::MS_SLAVE,
    /// `MS_SHARED`
    Shared = libc::MS_SHARED,
    /// `MS_UNBINDABLE`
    Unbindable = libc::MS_UNBINDABLE,
}

/// A file system configuration context, before mounting.
#[derive(Debug)]
pub struct FsContext(OwnedFd);

impl FsContext {
    /// Calls `fsopen(2)` for a file system type.
    ///
    /// # Errors
    /// `ENODEV` if the kernel does not know the type.
    pub fn open(file_system: &str) -> Result<Self> {
        let name = CString::new(file_system).map_err(|_| Errno::EINVAL)?;
        // SAFETY: `name` is a C string that outlives the call.
        owned_fd(unsafe { libc::syscall(libc::SYS_fsopen, name.as_ptr(), FSOPEN_CLOEXEC) }).map(Self)
    }

    /// Sets a string option with `fsconfig(2)`.
    ///
    /// # Errors
    /// `EINVAL` for an unknown key or value.
    pub fn set(&self, key: &str, value: &str) -> Result<()> {
        let value = CString::new(value).map_err(|_| Errno::EINVAL)?;
        self.configure(FSCONFIG_SET_STRING, Some(key), value.as_ptr())
    }

    /// Sets a flag option with `fsconfig(2)`.
    ///
    /// # Errors
    /// `EINVAL` for an unknown key.
    pub fn set_flag(&self, key: &str) -> Result<()> {
        self.configure(FSCONFIG_SET_FLAG, Some(key), std::ptr::null())
    }

    /// Creates the file system and a detached mount of it with the given [`attribute`]s (`fsmount(2)`).
    ///
    /// # Errors
    /// Any error from the file system.
    pub fn mount(&self, attributes: u64) -> Result<OwnedFd> {
        self.configure(FSCONFIG_CMD_CREATE, None, std::ptr::null())?;
        // SAFETY: the call takes a borrowed descriptor and integers.
        owned_fd(unsafe { libc::syscall(libc::SYS_fsmount, self.0.as_raw_fd(), FSMOUNT_CLOEXEC, attributes) })
    }

    fn configure(&self, command: u32, key: Option<&str>, value: *const libc::c_char) -> Result<()> {
        let key = key.map(CString::new).transpose().map_err(|_| Errno::EINVAL)?;
        let key = key.as_ref().map_or(std::ptr::null(), |key| key.as_ptr());
        // SAFETY: key and value are null or C strings that outlive the call.
        let result = unsafe { libc::syscall(libc::SYS_fsconfig, self.0.as_raw_fd(), command, key, value, 0) };
        Errno::result(result).map(drop)
    }
}

/// Returns a detached copy of the mount at `path`, including submounts if `recursive` is set (`open_tree(2)` with
/// `OPEN_TREE_CLONE`).
///
/// # Errors
/// `ENOENT` if the path does not exist.
pub fn clone_tree<P: ?Sized + NixPath>(dir: impl AsFd, path: &P, recursive: bool) -> Result<OwnedFd> {
    let mut flags = OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | libc::AT_EMPTY_PATH as u32;
    if recursive {
        flags |= libc::AT_RECURSIVE as u32;
    }
    let dir = dir.as_fd().as_raw_fd();
    let result = path.with_nix_path(|path| {
        // SAFETY: `path` is a C string that outlives the call.
        unsafe { libc::syscall(libc::SYS_open_tree, dir, path.as_ptr(), flags) }
    })?;
    owned_fd(result)
}

/// Attaches a detached mount onto `target` (`move_mount(2)`). No path is resolved, so the mount cannot be redirected.
///
/// # Errors
/// `ENOTDIR` if one is a directory and the other a file.
pub fn attach(mount: impl AsFd, target: impl AsFd) -> Result<()> {
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    let from = mount.as_fd().as_raw_fd();
    let to = target.as_fd().as_raw_fd();
    // SAFETY: both descriptors are borrowed for the call, both paths are empty C strings.
    let result = unsafe { libc::syscall(libc::SYS_move_mount, from, c"".as_ptr(), to, c"".as_ptr(), flags) };
    Errno::result(result).map(drop)
}

/// The changes to apply with `mount_setattr(2)`.
#[derive(Debug, Clone, Copy, Default)]
pub struct MountChange {
    /// [`attribute`]s to set.
    pub set: u64,
    /// [`attribute`]s to clear.
    pub clear: u64,
    /// The new propagation type.
    pub propagation: Option<Propagation>,
    /// Whether to also change all submounts.
    pub recursive: bool,
}

/// `struct mount_attr` of `linux/mount.h`, first version (32 bytes).
#[repr(C)]
struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// `MOUNT_ATTR_IDMAP`
const IDMAP: u64 = 0x10_0000;

/// Calls `mount_setattr(2)` on `mount`. Setting an access time mode clears the others.
///
/// # Errors
/// Any error from the kernel. Neither the mount nor its submounts are changed in that case.
pub fn change(mount: impl AsFd, change: MountChange) -> Result<()> {
    let clear_atime = if change.set & attribute::ATIME == 0 {
        0
    } else {
        attribute::ATIME
    };
    let attributes = MountAttr {
        set: change.set,
        clear: change.clear | clear_atime,
        propagation: change.propagation.map_or(0, |propagation| propagation as u64),
        user_namespace: 0,
    };
    set_attributes(mount.as_fd(), &attributes, change.recursive)
}

/// Turns a detached mount into an ID-mapped mount that uses the mappings of `user_namespace` (`MOUNT_ATTR_IDMAP`).
///
/// # Errors
/// `EINVAL` if the file system does not support it (overlayfs, some network file systems) or the mount is already
/// mapped. `EPERM` if the namespace is the host's or has no mappings yet.
pub fn map_ids(mount: impl AsFd, user_namespace: impl AsFd, recursive: bool) -> Result<()> {
    let attributes = MountAttr {
        set: IDMAP,
        clear: 0,
        propagation: 0,
        user_namespace: user_namespace.as_fd().as_raw_fd() as u64,
    };
    set_attributes(mount.as_fd(), &attributes, recursive)
}

fn set_attributes(mount: BorrowedFd<'_>, attributes: &MountAttr, recursive: bool) -> Result<()> {
    let mut flags = libc::AT_EMPTY_PATH;
    if recursive {
        flags |= libc::AT_RECURSIVE;
    }
    let fd = mount.as_raw_fd();
    let size = std::mem::size_of::<MountAttr>();
    let attributes = std::ptr::from_ref(attributes);
    // SAFETY: `attributes` has the kernel's layout and outlives the call, `size` is its size.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, attributes, size) };
    Errno::result(result).map(drop)
}

/// Mounts an overlay of `lower`, topmost first, with the upper and the work directory in `writable`. The layers are named by descriptor,
/// which keeps the options within one page and free of separator characters.
///
/// # Errors
/// Any error from the kernel.
pub fn mount_overlay(point: &Path, lower: &[OwnedFd], writable: Option<[&OwnedFd; 2]>, flags: MsFlags) -> Result<()> {
    let name = |fd: &OwnedFd| proc_path(fd).display().to_string();
    let lower: Vec<String> = lower.iter().map(name).collect();
    let mut options = format!("lowerdir={}", lower.join(":"));
    if let Some([upper, work]) = writable {
        // An index would tie the writable layer to the inodes of its lower layers, which are unpacked again after a power cut.
        options += &format!(",upperdir={},workdir={},index=off", name(upper), name(work));
    }
    nix::mount::mount(Some("overlay"), point, Some("overlay"), flags, Some(options.as_str()))
}
