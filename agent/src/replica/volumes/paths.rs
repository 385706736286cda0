//! The file system operations that precede the start of a container: host path types, `fsGroup`, subpaths and mount points.
//!
//! **Invariant:** the content of a volume is accessed only through file descriptors, because other containers may be changing it.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Component, Path};

use gantry_model::spec::HostPathType;
use gantry_sys::Errno;
use gantry_sys::path::{Kind, Resolve, kind_of, open_subpath, proc_path};
use gantry_sys::tree::{Visit, file_type, open_directory, walk};
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat};
use nix::unistd::{Gid, fchownat};

use crate::drivers::{ReadyMount, ReadySource};

/// Creates a host path if its type requires it, and checks the type.
pub(super) fn check_host_path(path: &Path, required: HostPathType) -> io::Result<()> {
    let with_mode = |mode| fs::set_permissions(path, Permissions::from_mode(mode));
    if required == HostPathType::DirectoryOrCreate && !path.exists() {
        DirBuilder::new().recursive(true).mode(0o755).create(path)?;
        with_mode(0o755)?;
    } else if required == HostPathType::FileOrCreate && !path.exists() {
        File::create_new(path)?;
        with_mode(0o644)?;
    }
    let found = fs::metadata(path)?.file_type();
    let (is_match, expected) = match required {
        HostPathType::Directory | HostPathType::DirectoryOrCreate => (found.is_dir(), "a directory"),
        HostPathType::File | HostPathType::FileOrCreate => (found.is_file(), "a file"),
        HostPathType::Socket => (found.is_socket(), "a socket"),
        HostPathType::CharDevice => (found.is_char_device(), "a character device"),
        HostPathType::BlockDevice => (found.is_block_device(), "a block device"),
    };
    match is_match {
        true => Ok(()),
        false => Err(io::Error::other(format!("it is not {expected}"))),
    }
}

/// Gives a volume to a group, unless its root shows that this was done. The root is last, so an interrupted change is repeated.
pub(super) fn set_group(volume: &Path, group: u32) -> io::Result<()> {
    let root = open_directory(AT_FDCWD, volume)?;
    let status = fstat(&root)?;
    if status.st_gid == group && status.st_mode & 0o2070 == 0o2070 {
        return Ok(());
    }
    share_all(&root, group)
}

/// Gives a volume to a group whatever its root shows, unless a file in `records` shows that this was done.
pub(super) fn set_group_once(volume: &Path, group: u32, records: &Path) -> io::Result<()> {
    let root = open_directory(AT_FDCWD, volume)?;
    let status = fstat(&root)?;
    let record = records.join(format!("group.{}.{}", status.st_dev, status.st_ino));
    if record.exists() {
        return Ok(());
    }
    share_all(&root, group)?;
    fs::create_dir_all(records)?;
    fs::write(record, "")
}

fn share_all(root: &OwnedFd, group: u32) -> io::Result<()> {
    walk(root, |entry| {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        match openat(entry.parent, entry.name, flags, Mode::empty()) {
            _ if entry.visit == Visit::Leave => Ok(()),
            Err(Errno::ENOENT) => Ok(()),
            opened => share_with(&opened?, group),
        }
    })?;
    share_with(root, group)
}

fn share_with(file: &OwnedFd, group: u32) -> io::Result<()> {
    let status = fstat(file)?;
    let added = match file_type(&status) {
        SFlag::S_IFLNK => return Ok(()),
        SFlag::S_IFDIR => 0o2770,
        _ => 0o660,
    };
    fchownat(file, "", None, Some(Gid::from_raw(group)), AtFlags::AT_EMPTY_PATH)?;
    fs::set_permissions(proc_path(file), Permissions::from_mode(status.st_mode & 0o7777 | added))
}

/// Creates what is missing of a subpath as directories with the mode of `root`.
pub(super) fn create_subpath(root: &Path, subpath: &Path) -> io::Result<()> {
    let is_plain = |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
    let created = match subpath.components().all(is_plain) {
        true => create_beneath(root, subpath, Kind::Directory),
        false => Err(Errno::EXDEV),
    };
    created.map_err(|error| match error {
        Errno::EXDEV => io::Error::other("it escapes its volume"),
        other => other.into(),
    })
}

/// Creates the mount points inside `outer`, which the runtime cannot do in a read-only mount.
pub(super) fn create_mount_points(outer: &ReadyMount, all: &[ReadyMount]) -> io::Result<()> {
    let ReadySource::Bind { path: root, .. } = &outer.source else {
        return Ok(());
    };
    for inner in all {
        let relative = Path::new(&inner.target).strip_prefix(&outer.target).ok();
        if let Some(relative) = relative.filter(|relative| !relative.as_os_str().is_empty()) {
            create_beneath(root, relative, source_kind(inner)?)?;
        }
    }
    Ok(())
}

pub(super) fn source_kind(mount: &ReadyMount) -> io::Result<Kind> {
    Ok(match &mount.source {
        ReadySource::Bind { path, .. } if !path.is_dir() => Kind::File,
        ReadySource::Volume {
            path,
            subpath: Some(subpath),
            ..
        } => kind_of(open_subpath(path, subpath)?)?,
        ReadySource::Bind { .. } | ReadySource::Volume { .. } | ReadySource::Tmpfs { .. } => Kind::Directory,
    })
}

fn create_beneath(volume: &Path, path: &Path, kind: Kind) -> Result<(), Errno> {
    let root = open_subpath(volume, Path::new("."))?;
    let mode = Mode::from_bits_truncate(fstat(&root)?.st_mode & 0o7777);
    Resolve::Beneath
        .ensure(&root, path, kind, |new| fchmod(&new, mode))
        .map(drop)
}
