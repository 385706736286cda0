//! A socket file that a restarted agent can replace in a running container.
//!
//! A container mounts the inode of a socket, and no process can listen on that inode again. So the first socket is a shared mount, of
//! which the container's is a slave. A later agent mounts its own socket on top, and the kernel repeats that mount in the container.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tokio::net::UnixListener;

/// The mount point, an empty file.
const POINT: &str = "docker.sock";
/// The socket with which the container has started.
const FIRST: &str = "first";
/// The socket of the latest agent after that.
const LATEST: &str = "latest";

const NONE: Option<&str> = None;

/// The users of a container that may connect.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Everyone,
    /// Root, and the members of this group.
    Root(Option<u32>),
}

impl Access {
    /// Sets the group and the mode of a socket.
    pub(crate) fn apply(self, path: &Path) -> io::Result<()> {
        let (group, mode) = match self {
            Self::Everyone => (None, 0o666),
            Self::Root(None) => (None, 0o600),
            Self::Root(group) => (group, 0o660),
        };
        std::os::unix::fs::chown(path, None, group)?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    }
}

/// Creates a socket in `dir`, without any relation to earlier ones. Returns it with the path to mount.
pub(crate) fn create(dir: &Path, access: Access) -> io::Result<(UnixListener, PathBuf)> {
    let point = dir.join(POINT);
    // Every user of the container may be allowed to connect, so only this mode keeps the users of the node out.
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    unmount_all(&point)?;
    File::create(&point)?;
    let listener = listen_and_mount(dir, FIRST, access)?;
    // It leaves the peer group of its source first.
    for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
        mount(NONE, &point, NONE, propagation, NONE)?;
    }
    Ok((listener, point))
}

/// Covers the socket in `dir` with a new one. Returns `None` if there is none.
pub(crate) fn replace(dir: &Path, access: Access) -> io::Result<Option<UnixListener>> {
    let point = dir.join(POINT);
    if !fs::metadata(&point).is_ok_and(|found| found.file_type().is_socket()) {
        return Ok(None);
    }
    if fs::metadata(&point)?.ino() != fs::metadata(dir.join(FIRST))?.ino() {
        umount2(&point, MntFlags::MNT_DETACH)?;
    }
    listen_and_mount(dir, LATEST, access).map(Some)
}

/// Removes `dir`, which has the directories of several sockets.
pub(crate) fn remove_all(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let own = entry?.path();
        unmount_all(&own.join(POINT))?;
        for name in [POINT, FIRST, LATEST] {
            unless_missing(fs::remove_file(own.join(name)))?;
        }
        fs::remove_dir(own)?;
    }
    unless_missing(fs::remove_dir(dir))
}

fn listen_and_mount(dir: &Path, name: &str, access: Access) -> io::Result<UnixListener> {
    let path = dir.join(name);
    unless_missing(fs::remove_file(&path))?;
    // The address of a socket has at most 107 bytes.
    let opened = File::open(dir)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{name}", opened.as_raw_fd()))?;
    access.apply(&path)?;
    mount(Some(&path), &dir.join(POINT), NONE, MsFlags::MS_BIND, NONE)?;
    Ok(listener)
}

fn unmount_all(point: &Path) -> io::Result<()> {
    loop {
        match umount2(point, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
