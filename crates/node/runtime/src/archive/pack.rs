//! Packs files from a container's root into a tar stream.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use gantry_archive::{Entry, FirstLinks, Kind, TarWriter};
use gantry_helper::{Job, Session};
use gantry_model::ApiError;
use gantry_shim::plan::IdRanges;
use gantry_sys::Errno;
use gantry_sys::path::{Resolve, open_in_root};
use gantry_sys::tree::{Listing, Visit, check_path_length, file_type, open_directory, walk};
use nix::fcntl::{AtFlags, OFlag, readlinkat};
use nix::libc::stat as Status;
use nix::sys::stat::{Mode, SFlag, fstat, fstatat};
use rustix::fs::fgetxattr;
use serde::{Deserialize, Serialize};

use super::view::RootView;
use super::{CopyError, PathStat};

/// Maximum symlinks followed before a path is considered a loop. Same as the kernel's `MAXSYMLINKS`.
const LINKS_MAX: u32 = 40;
/// How much of the stream is written at a time.
const BUFFER_BYTES: usize = 128 << 10;

/// Packs files of a container. The grants are its root, and the stream.
#[derive(Serialize, Deserialize)]
pub(super) struct Pack {
    /// `None` for the contents of the root.
    pub(super) path: Option<OsString>,
    pub(super) ranges: Option<IdRanges>,
}

impl Job for Pack {
    const NAME: &'static str = "pack";
    type Output = ();

    fn run(self, session: &mut Session) -> Result<(), ApiError> {
        let view = RootView {
            root: session.next_grant()?.into(),
            ranges: self.ranges,
        };
        let stream = BufWriter::with_capacity(BUFFER_BYTES, session.next_grant()?);
        let packed = match &self.path {
            Some(path) => pack(&view, Path::new(path), stream),
            None => export(&view, stream),
        };
        packed.map_err(|error| error.into_api_error(""))
    }
}

pub(super) fn stat_path(view: &RootView, path: &Path) -> Result<PathStat, CopyError> {
    let failed = |errno| CopyError::from_errno("stat", path, errno);
    let found = open_in_root(&view.root, path, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty()).map_err(failed)?;
    let status = fstat(&found).map_err(failed)?;
    let is_link = file_type(&status) == SFlag::S_IFLNK;
    let link = is_link.then(|| readlinkat(&found, c"").map(PathBuf::from));
    let mut links_left = LINKS_MAX;
    Ok(PathStat {
        name: name_of(path).to_string_lossy().into_owned(),
        size: u64::try_from(status.st_size).unwrap_or(0),
        mode: status.st_mode,
        modified_ns: status
            .st_mtime
            .saturating_mul(1_000_000_000)
            .saturating_add(status.st_mtime_nsec),
        link: link.transpose().map_err(failed)?,
        resolved: is_link.then(|| resolve(view, PathBuf::from("/"), path, &mut links_left)),
    })
}

/// Appends `path` to `resolved`, and replaces each symlink with its target.
fn resolve(view: &RootView, mut resolved: PathBuf, path: &Path, links_left: &mut u32) -> PathBuf {
    for part in path.components() {
        match part {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir => {
                resolved.pop();
            }
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => {
                resolved.push(name);
                let found = open_in_root(&view.root, &resolved, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty());
                if let Ok(target) = found.and_then(|found| readlinkat(&found, c""))
                    && *links_left > 0
                {
                    *links_left -= 1;
                    resolved.pop();
                    resolved = resolve(view, resolved, Path::new(&target), links_left);
                }
            }
        }
    }
    resolved
}

/// Returns the last path component, or `.` for the root.
fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or(OsStr::new("."))
}

fn pack(view: &RootView, path: &Path, stream: impl Write) -> Result<(), CopyError> {
    let failed = |errno| CopyError::from_errno("open", path, errno);
    let mut packer = Packer::new(view, stream);
    // Check the raw bytes, because `Path` normalizes `dir/.` and `dir/` to `dir`.
    let raw = path.as_os_str().as_bytes();
    let name = match raw {
        b"/" => Path::new("/"),
        [.., b'/', b'.'] => Path::new("."),
        _ => Path::new(name_of(path)),
    };
    let result = match (path.parent(), path.file_name()) {
        (Some(parent), Some(last)) if !raw.ends_with(b"/.") && !raw.ends_with(b"/") => {
            let dir = open_in_root(&view.root, parent, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty());
            let dir = dir.map_err(failed)?;
            let status = fstatat(&dir, last, AtFlags::AT_SYMLINK_NOFOLLOW).map_err(failed)?;
            if file_type(&status) == SFlag::S_IFDIR {
                packer.tree(open_directory(&dir, last).map_err(failed)?.as_fd(), name)
            } else {
                packer.append(dir.as_fd(), last, &status, name)
            }
        }
        (None, _) => packer.root(open_tree(view, path)?.as_fd(), name),
        // A path that can only denote a directory.
        _ => packer.tree(open_tree(view, path)?.as_fd(), name),
    };
    result
        .and_then(|()| packer.finish())
        .map_err(CopyError::io("read", path))
}

/// Packs the contents of the root under relative names.
fn export(view: &RootView, stream: impl Write) -> Result<(), CopyError> {
    let path = Path::new("/");
    let mut packer = Packer::new(view, stream);
    let result = packer.contents(open_tree(view, path)?.as_fd(), Path::new(""));
    result
        .and_then(|()| packer.finish())
        .map_err(CopyError::io("read", path))
}

fn open_tree(view: &RootView, path: &Path) -> Result<OwnedFd, CopyError> {
    let dir = open_in_root(&view.root, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty());
    dir.map_err(|errno| CopyError::from_errno("open", path, errno))
}

struct Packer<'a, W: Write> {
    view: &'a RootView,
    tar: TarWriter<W>,
    links: FirstLinks,
}

impl<'a, W: Write> Packer<'a, W> {
    fn new(view: &'a RootView, stream: W) -> Self {
        Self {
            view,
            tar: TarWriter::new(stream),
            links: FirstLinks::new(usize::MAX),
        }
    }

    fn finish(self) -> io::Result<()> {
        self.tar.finish()?.flush()
    }

    fn tree(&mut self, root: BorrowedFd<'_>, entry_name: &Path) -> io::Result<()> {
        self.append(root, OsStr::new("."), &fstat(root)?, entry_name)?;
        self.contents(root, entry_name)
    }

    /// Like [`Self::tree`], without the contents of the kernel's file systems, which cannot be read as files.
    fn root(&mut self, root: BorrowedFd<'_>, entry_name: &Path) -> io::Result<()> {
        let own = fstat(root)?;
        self.append(root, OsStr::new("."), &own, entry_name)?;
        let mut listing = Listing::read(root)?;
        while let Some(name) = listing.next_name(root)? {
            let name = name.as_os_str();
            let status = match fstatat(root, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
                Err(Errno::ENOENT) => continue,
                status => status?,
            };
            let is_virtual = status.st_dev != own.st_dev && matches!(name.as_bytes(), b"dev" | b"proc" | b"sys");
            match file_type(&status) == SFlag::S_IFDIR && !is_virtual {
                true => self.tree(open_directory(root, name)?.as_fd(), &entry_name.join(name))?,
                false => self.append(root, name, &status, &entry_name.join(name))?,
            }
        }
        Ok(())
    }

    fn contents(&mut self, root: BorrowedFd<'_>, parent: &Path) -> io::Result<()> {
        walk(root, |entry| {
            let entry_name = parent.join(entry.path);
            // No tool could extract an overlong path, and the stream would grow quadratically with the depth.
            check_path_length(&entry_name)?;
            match entry.visit {
                Visit::Enter | Visit::Leaf => self.append(entry.parent, entry.name, entry.status, &entry_name),
                Visit::Leave => Ok(()),
            }
        })
    }

    fn append(&mut self, dir: BorrowedFd<'_>, name: &OsStr, status: &Status, entry_name: &Path) -> io::Result<()> {
        // Sockets are useless without their process.
        let Some(kind) = Kind::of_file(status.st_mode, status.st_rdev) else {
            return Ok(());
        };
        let (uid, gid) = self.view.to_container_ids(status.st_uid, status.st_gid);
        let mut entry = Entry {
            uid,
            gid,
            mtime: status.st_mtime.max(0),
            ..Entry::plain(entry_name.as_os_str().as_bytes(), kind, status.st_mode)
        };
        if let Some(first) = self.first_link(status, entry_name) {
            let link = first.as_os_str().as_bytes();
            entry.kind = Kind::HardLink;
            // In an imported archive, a link clears the capabilities of its file unless it repeats them.
            let capability = match kind == Kind::File {
                true => capability_of(&File::from(Resolve::NoSymlinks.open_regular(dir, Path::new(name))?)),
                false => None,
            };
            let capability = capability.map(|value| (b"security.capability".to_vec(), value));
            let xattrs = capability.as_slice();
            return self.tar.begin(&Entry { link, xattrs, ..entry });
        }
        if kind == Kind::Symlink {
            let target = readlinkat(dir, name)?;
            let link = target.as_bytes();
            return self.tar.begin(&Entry { link, ..entry });
        }
        if kind != Kind::File {
            return self.tar.begin(&entry);
        }
        let file = File::from(Resolve::NoSymlinks.open_regular(dir, Path::new(name))?);
        let capability = capability_of(&file).map(|value| (b"security.capability".to_vec(), value));
        let xattrs = capability.as_slice();
        entry.size = u64::try_from(status.st_size).unwrap_or(0);
        // The header already contains the size, so a file that shrinks concurrently is padded with zeros.
        self.tar.append(&Entry { xattrs, ..entry }, file.chain(io::repeat(0)))
    }

    /// Returns the name under which a file with several hard links is already in the stream.
    fn first_link(&mut self, status: &Status, entry_name: &Path) -> Option<PathBuf> {
        if status.st_nlink < 2 || file_type(status) == SFlag::S_IFDIR {
            return None;
        }
        let inode = (status.st_dev, status.st_ino);
        self.links.earlier_path(inode, entry_name).ok().flatten()
    }
}

/// Returns the file capabilities (capabilities(7)), which programs such as `ping` need.
fn capability_of(file: &File) -> Option<Vec<u8>> {
    // The size of `struct vfs_ns_cap_data`.
    let mut value = [0_u8; 24];
    let length = fgetxattr(file, c"security.capability", value.as_mut_slice()).ok()?;
    value.get(..length).map(<[u8]>::to_vec)
}
