//! Overlayfs mounts that helpers read and write directly, outside any container.
//!
//! A [`View`] is mounted in the private mount namespace of a short-lived thread and kept alive only by a descriptor of
//! its root. It never appears in the node's mount table and cannot leak after a crash. Bind mounts for containers need
//! a mount on the node: [`Mounted`], which [`clear`] unmounts after a crash.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use gantry_helper::Grant;
use gantry_sys::mount::mount_overlay;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;

use crate::error::{BuildError, Result};

/// The directories of an overlay mount.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layers {
    /// Lower directories, topmost first.
    pub(crate) lower: Vec<PathBuf>,
    /// The `upper` and `work` directories, on one file system; `None` for a read-only tree.
    pub(crate) writable: Option<(PathBuf, PathBuf)>,
}

/// A layered tree, accessed through a descriptor of its root.
#[derive(Debug)]
pub(crate) struct View {
    root: OwnedFd,
}

impl View {
    /// Mounts the layers on `dir`, which must exist and be otherwise unused.
    pub(crate) fn open(layers: &Layers, dir: &Path) -> Result<Self> {
        let opened = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNS).map_err(BuildError::errno("create a mount namespace for", dir))?;
                let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
                mount(None::<&str>, "/", None::<&str>, private, None::<&str>)
                    .map_err(BuildError::errno("set private mount propagation on", "/"))?;
                mount_layers(layers, dir)?;
                open_dir(dir)
            });
            thread.join()
        });
        let root = match opened {
            Ok(root) => root?,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        Ok(Self { root })
    }

    /// Opens a plain directory as a view.
    pub(crate) fn dir(path: &Path) -> Result<Self> {
        Ok(Self { root: open_dir(path)? })
    }

    /// Grants a view of [`Self::open`], which is attached to no other mount.
    pub(crate) fn grant(&self) -> Result<Grant> {
        let root = self.root.try_clone().map_err(BuildError::io("open", "/"))?;
        Ok(Grant::descriptor(root))
    }
}

impl From<File> for View {
    fn from(root: File) -> Self {
        Self { root: root.into() }
    }
}

/// Grants a plain directory.
pub(crate) fn grant_dir(path: &Path) -> Result<Grant> {
    Grant::directory(path).map_err(BuildError::io("open", path))
}

impl AsFd for View {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }
}

/// A layered tree mounted on the node. Unmounted on drop.
#[derive(Debug)]
pub(crate) struct Mounted {
    point: PathBuf,
}

impl Mounted {
    /// Creates `point` and mounts the layers on it.
    pub(crate) fn new(layers: &Layers, point: PathBuf) -> Result<Self> {
        fs::create_dir_all(&point).map_err(BuildError::io("create directory", &point))?;
        let mounted = Self { point };
        mount_layers(layers, &mounted.point)?;
        Ok(mounted)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.point
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Failures are retried at the next start.
        let _ = umount2(&self.point, MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.point);
    }
}

/// Unmounts and removes everything that a crash left in `dir`.
pub(crate) fn clear(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).map_err(BuildError::io("create directory", dir))?;
    for entry in fs::read_dir(dir).map_err(BuildError::io("list", dir))? {
        let path = entry.map_err(BuildError::io("list", dir))?.path();
        // EINVAL: it is not mounted.
        while umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
        let removed = if path.is_dir() {
            fs::remove_dir(&path)
        } else {
            fs::remove_file(&path)
        };
        removed.map_err(BuildError::io("remove", &path))?;
    }
    Ok(())
}

fn open_dir(path: &Path) -> Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    open(path, flags, Mode::empty()).map_err(BuildError::errno("open", path))
}

fn mount_layers(layers: &Layers, point: &Path) -> Result<()> {
    let mut lower = layers
        .lower
        .iter()
        .map(|dir| open_dir(dir))
        .collect::<Result<Vec<_>>>()?;
    let mounted = match &layers.writable {
        Some((upper, work)) => mount_overlay(
            point,
            &lower,
            Some([&open_dir(upper)?, &open_dir(work)?]),
            MsFlags::empty(),
        ),
        None => {
            // Overlayfs does not accept a single layer, so the empty mount point is the lowest. A bind mount would give a container the
            // layer's own inodes, on which a lease (`fcntl(2)`) blocks every other user of the layer.
            if lower.len() == 1 {
                lower.push(open_dir(point)?);
            }
            mount_overlay(point, &lower, None, MsFlags::empty())
        }
    };
    mounted.map_err(BuildError::errno("mount layers on", point))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_sys::path::{open_in_root, proc_path};
    use nix::fcntl::{Flock, FlockArg};
    use std::io::Read;

    #[test]
    fn a_mount_of_a_single_layer_shares_no_locks_with_it() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let layer = dir.path().join("layer");
        fs::create_dir(&layer).expect("directory");
        fs::write(layer.join("file"), "").expect("file");
        let layers = Layers {
            lower: vec![layer.clone()],
            writable: None,
        };
        let mounted = Mounted::new(&layers, dir.path().join("point")).expect("mounts");
        let lock = |root: &Path| {
            let file = File::open(root.join("file")).expect("opens");
            Flock::lock(file, FlockArg::LockExclusiveNonblock)
        };
        let _held = lock(mounted.path()).expect("locks");
        assert!(lock(&layer).is_ok());
        assert!(fs::write(mounted.path().join("file"), "changed").is_err());
    }

    #[test]
    fn view_merges_layers_and_leaves_no_mount() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let make = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir(&path).expect("directory");
            path
        };
        let low = make("low");
        let high = make("high");
        let upper = make("upper");
        let work = make("work");
        let point = make("point");
        fs::write(low.join("a"), "low").expect("file");
        fs::write(low.join("b"), "low").expect("file");
        fs::write(high.join("b"), "high").expect("file");
        let layers = Layers {
            lower: vec![high, low],
            writable: Some((upper.clone(), work)),
        };
        let view = View::open(&layers, &point).expect("the view opens");
        let read = |name: &str| {
            let fd = open_in_root(&view, Path::new(name), OFlag::O_RDONLY, Mode::empty()).expect("opens");
            let mut text = String::new();
            fs::File::from(fd).read_to_string(&mut text).expect("reads");
            text
        };
        assert_eq!((read("a"), read("b")), ("low".to_string(), "high".to_string()));
        let flags = OFlag::O_CREAT | OFlag::O_WRONLY;
        open_in_root(&view, Path::new("new"), flags, Mode::from_bits_truncate(0o644)).expect("writes");
        assert!(upper.join("new").exists());
        let above = proc_path(&view).join("../low");
        assert!(!above.exists(), "a helper cannot leave the view");
        let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
        assert!(!mounts.contains(&point.display().to_string()));
        assert_eq!(fs::read_dir(&point).expect("directory").count(), 0);
    }
}
