//! Path resolution inside an untrusted root. Every lookup stays below the root, whatever symlinks it contains.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, readlinkat};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat};

use crate::tree::{file_type, open_directory};
use crate::{Errno, Result};

/// How a lookup treats symlinks. No mode leaves the root or follows the magic links of `/proc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolve {
    /// The root is `/` for absolute symlinks and for `..`, as it is for a container.
    InRoot,
    /// Relative symlinks are followed; anything that leaves the root fails with `EXDEV`.
    Beneath,
    /// Any symlink that would be followed fails with `ELOOP`.
    NoSymlinks,
}

impl Resolve {
    /// Opens `path` below `root` with `openat2(2)`. The empty path is the root.
    ///
    /// # Errors
    /// Any error from the kernel.
    pub fn open(self, root: impl AsFd, path: &Path, flags: OFlag) -> Result<OwnedFd> {
        self.open_with_mode(root.as_fd(), path, flags, Mode::empty())
    }

    fn open_with_mode(self, root: BorrowedFd<'_>, path: &Path, flags: OFlag, mode: Mode) -> Result<OwnedFd> {
        let resolve = match self {
            Self::InRoot => ResolveFlag::RESOLVE_IN_ROOT,
            Self::Beneath => ResolveFlag::RESOLVE_BENEATH,
            Self::NoSymlinks => ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS,
        };
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .mode(if flags.contains(OFlag::O_CREAT) {
                mode
            } else {
                Mode::empty()
            })
            .resolve(resolve | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let path = if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            path
        };
        loop {
            match nix::fcntl::openat2(root, path, how) {
                Err(Errno::EAGAIN) => {}
                result => return result,
            }
        }
    }

    /// Opens a regular file for reading. The type is checked before the file is opened, because opening a device node
    /// or a FIFO that a container put in its place would read a disk of the node, or block.
    ///
    /// # Errors
    /// `EINVAL` if it is not a regular file, or any error from the kernel.
    pub fn open_regular(self, root: impl AsFd, path: &Path) -> Result<OwnedFd> {
        let handle = self.open(root, path, OFlag::O_PATH)?;
        if file_type(&fstat(&handle)?) != SFlag::S_IFREG {
            return Err(Errno::EINVAL);
        }
        open(&proc_path(&handle), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
    }

    /// Like [`ensure_in_root`], but calls `created` with each new directory, opened for reading.
    ///
    /// # Errors
    /// Those of [`ensure_in_root`] and of `created`.
    pub fn ensure(
        self,
        root: impl AsFd,
        path: &Path,
        kind: Kind,
        mut created: impl FnMut(OwnedFd) -> Result<()>,
    ) -> Result<OwnedFd> {
        let root = root.as_fd();
        let mut missing = Vec::new();
        let mut links_left = LINKS_MAX;
        let mut found = self.open_ancestor(root, path.to_path_buf(), &mut missing)?;
        while let Some(next) = missing.pop() {
            // A path that ends in `..` has no name to create.
            if let (Some(parent), Some(name)) = (next.parent(), next.file_name()) {
                if self != Self::NoSymlinks
                    && let Ok(link) = readlinkat(&found, name)
                {
                    links_left = links_left.checked_sub(1).ok_or(Errno::ELOOP)?;
                    found = self.open_ancestor(root, parent.join(link), &mut missing)?;
                    continue;
                }
                let result = if missing.is_empty() && kind == Kind::File {
                    let flags = OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                    openat(&found, name, flags, Mode::from_bits_truncate(0o644)).map(drop)
                } else {
                    mkdirat(&found, name, Mode::from_bits_truncate(0o755))
                        .and_then(|()| created(open_directory(&found, name)?))
                };
                match result {
                    Ok(()) | Err(Errno::EEXIST) => {}
                    Err(error) => return Err(error),
                }
            }
            found = self.open(root, &next, OFlag::O_PATH)?;
        }
        Ok(found)
    }

    /// Opens the longest prefix of `path` that exists, and pushes the longer ones onto `missing`, the shortest last.
    fn open_ancestor(self, root: BorrowedFd<'_>, mut path: PathBuf, missing: &mut Vec<PathBuf>) -> Result<OwnedFd> {
        loop {
            match self.open(root, &path, OFlag::O_PATH) {
                Err(Errno::ENOENT) => {
                    let parent = path.parent().ok_or(Errno::ENOENT)?.to_path_buf();
                    missing.push(std::mem::replace(&mut path, parent));
                }
                result => return result,
            }
        }
    }
}

/// Returns the path of a descriptor in `/proc`, for system calls that have no `*at` form.
#[must_use]
pub fn proc_path(fd: impl AsFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()))
}

/// Opens `subpath` of a volume (`O_PATH`). The volume's own path is trusted, its content is not.
///
/// # Errors
/// `EXDEV` if the subpath escapes the volume, or any error from the kernel.
pub fn open_subpath(volume: &Path, subpath: &Path) -> Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    Resolve::Beneath.open(open(volume, flags, Mode::empty())?, subpath, OFlag::O_PATH)
}

/// Calls `openat2(2)` with `RESOLVE_IN_ROOT`, so that `root` acts as `/` for the path, absolute symlinks and `..`.
///
/// # Errors
/// Any error from the kernel. `EAGAIN` caused by a concurrent rename is retried.
pub fn open_in_root(root: impl AsFd, path: &Path, flags: OFlag, mode: Mode) -> Result<OwnedFd> {
    Resolve::InRoot.open_with_mode(root.as_fd(), path, flags, mode)
}

/// The required type of a mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A file.
    File,
}

/// Maximum number of dangling symlinks to follow. Equal to the kernel's limit (`path_resolution(7)`).
const LINKS_MAX: u32 = 40;

/// Opens `path` below `root` (`O_PATH`), creating missing components: parent directories with mode 0755, and finally a
/// directory or an empty file. The target of a dangling symlink is created, also below `root`.
///
/// # Errors
/// Any error from the kernel, such as `ENOTDIR` if a component is a file, `EROFS` or `ELOOP`.
pub fn ensure_in_root(root: impl AsFd, path: &Path, kind: Kind) -> Result<OwnedFd> {
    Resolve::InRoot.ensure(root, path, kind, |_| Ok(()))
}

/// Returns whether an extended attribute has the given value. False if the file system does not support them.
#[must_use]
pub fn xattr_equals(path: &Path, name: &str, value: &[u8]) -> bool {
    let (Ok(path), Ok(name)) = (CString::new(path.as_os_str().as_bytes()), CString::new(name)) else {
        return false;
    };
    let mut buffer = vec![0_u8; value.len() + 1];
    let pointer = buffer.as_mut_ptr().cast();
    // SAFETY: the path and name are C strings that outlive the call, and the length is that of the buffer.
    let length = unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), pointer, buffer.len()) };
    usize::try_from(length).is_ok_and(|length| buffer[..length] == *value)
}

/// Returns whether the descriptor refers to a directory or a file.
///
/// # Errors
/// Any error from `fstat(2)`.
pub fn kind_of(fd: impl AsFd) -> Result<Kind> {
    Ok(if file_type(&fstat(fd)?) == SFlag::S_IFDIR {
        Kind::Directory
    } else {
        Kind::File
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    fn root_of(dir: &Path) -> OwnedFd {
        nix::fcntl::open(dir, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty()).expect("open the test directory")
    }

    #[test]
    fn symlinks_never_escape_the_root() {
        let outer = tempfile::tempdir().expect("temporary directory");
        let inner = outer.path().join("root");
        fs::create_dir_all(inner.join("etc")).expect("directory");
        fs::create_dir(outer.path().join("victim")).expect("directory");
        symlink("../../victim", inner.join("up")).expect("link");
        symlink(outer.path().join("victim"), inner.join("absolute")).expect("link");
        symlink("/etc", inner.join("inside")).expect("link");
        symlink("../run/systemd/stub.conf", inner.join("etc/resolv.conf")).expect("link");
        symlink("loop", inner.join("loop")).expect("link");
        let root = root_of(&inner);
        for (path, kind) in [
            ("/up/made", Kind::Directory),
            ("/absolute/made", Kind::File),
            ("/../../made", Kind::Directory),
            ("/inside/made", Kind::File),
            ("/etc/resolv.conf", Kind::File),
        ] {
            let opened = ensure_in_root(&root, Path::new(path), kind).unwrap_or_else(|error| panic!("{path}: {error}"));
            assert_eq!(kind_of(&opened), Ok(kind), "{path}");
        }
        assert!(inner.join("victim/made").is_dir() && inner.join("made").is_dir() && inner.join("etc/made").is_file());
        assert!(inner.join("run/systemd/stub.conf").is_file());
        assert_eq!(
            ensure_in_root(&root, Path::new("/loop/x"), Kind::Directory).err(),
            Some(Errno::ELOOP)
        );
        assert_eq!(fs::read_dir(outer.path().join("victim")).expect("directory").count(), 0);
    }

    #[test]
    fn a_subpath_follows_symlinks_only_inside_its_volume() {
        let outer = tempfile::tempdir().unwrap();
        let volume = outer.path().join("volume");
        fs::create_dir_all(volume.join("data")).unwrap();
        for (name, target) in [("inside", "data"), ("up", ".."), ("absolute", "/")] {
            symlink(target, volume.join(name)).unwrap();
        }
        let open = |subpath: &str| open_subpath(&volume, Path::new(subpath)).map(drop);
        assert_eq!(open("inside"), Ok(()));
        for subpath in ["up", "absolute", "..", "/", "up/volume/data"] {
            assert_eq!(open(subpath), Err(Errno::EXDEV), "{subpath}");
        }
    }

    #[test]
    fn only_regular_files_are_opened_for_reading() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("file"), "").unwrap();
        nix::unistd::mkfifo(&directory.path().join("fifo"), Mode::S_IRWXU).unwrap();
        let root = root_of(directory.path());
        let open = |name: &str| Resolve::InRoot.open_regular(&root, Path::new(name)).map(drop);
        assert_eq!((open("file"), open("fifo")), (Ok(()), Err(Errno::EINVAL)));
    }

    #[test]
    fn missing_components_are_created() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = root_of(dir.path());
        let file = ensure_in_root(&root, Path::new("/a/b/c"), Kind::File).expect("creates a file");
        assert_eq!(kind_of(&file), Ok(Kind::File));
        let opened = ensure_in_root(&root, Path::new("/a/b/d"), Kind::Directory).expect("creates a directory");
        assert_eq!(kind_of(&opened), Ok(Kind::Directory));
        assert_eq!(
            ensure_in_root(&root, Path::new("/a/b/c/d"), Kind::Directory).err(),
            Some(Errno::ENOTDIR)
        );
        for odd in ["new/./one/", "//new//two", "/new/three/../four", "/new/five/.."] {
            let opened = ensure_in_root(&root, Path::new(odd), Kind::Directory).expect(odd);
            assert_eq!(kind_of(&opened), Ok(Kind::Directory), "{odd}");
        }
        let names = ["one", "two", "three", "four", "five"];
        assert!(names.iter().all(|name| dir.path().join("new").join(name).is_dir()));
    }
}
