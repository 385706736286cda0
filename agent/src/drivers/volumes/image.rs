//! The files of an image outside a container: as the source of a mount, and as the initial content of a volume.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_helper::Helpers;
use gantry_lifecycle::Failure;
use gantry_sys::mount::mount_overlay;
use gantry_sys::path::{Resolve, open_subpath, proc_path};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag};
use nix::mount::MsFlags;
use nix::sys::stat::fstat;

use super::device::Mounts;
use super::{io_failure, permanent_failure};
use crate::drivers::ReadySource;
use crate::host::tree_copy::CopyTree;

/// The name of a named volume cannot start with a dot.
const MOUNT_NAME: &str = ".image";

/// Mounts the layers, topmost first, read-only. A bind mount of the result cannot write to them.
pub(super) fn source(mounts: &Mounts, layers: &[PathBuf], subpath: Option<&str>) -> Result<ReadySource, Failure> {
    let (path, guard) = mounts.point(MOUNT_NAME)?;
    mount_layers(layers, &path).map_err(|error| io_failure("mount the image on", &path, &error))?;
    if let Some(subpath) = subpath {
        open_subpath(&path, Path::new(subpath)).map_err(|errno| {
            permanent_failure(match errno {
                Errno::ENOENT | Errno::ENOTDIR => format!("subpath '{subpath}' does not exist in the image"),
                Errno::EXDEV => format!("subpath '{subpath}' leads through an absolute symlink or out of the image"),
                errno => format!("failed to open subpath '{subpath}': {}", errno.desc()),
            })
        })?;
    }
    Ok(ReadySource::Volume {
        path,
        subpath: subpath.map(PathBuf::from),
        no_copy: true,
        mounted: Some(Arc::new(guard)),
    })
}

/// Overlayfs does not accept a single layer, so the empty mount point is the lowest.
fn mount_layers(layers: &[PathBuf], point: &Path) -> io::Result<()> {
    let directories = layers.iter().map(PathBuf::as_path).chain([point]);
    let opened = directories.map(|dir| File::open(dir).map(OwnedFd::from));
    let lower = opened.collect::<io::Result<Vec<_>>>()?;
    Ok(mount_overlay(
        point,
        &lower,
        None,
        MsFlags::MS_RDONLY | MsFlags::MS_NODEV,
    )?)
}

/// Copies the directory `target` of the image mounted at `root` into a volume, if that is empty. Takes the same lock as the
/// shim does for this purpose.
pub(crate) fn populate(helpers: &Helpers, root: &Path, target: &str, volume: &Path) -> Result<(), Failure> {
    let copy = || -> io::Result<()> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let source = match Resolve::InRoot.open(File::open(root)?, Path::new(target), flags) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(()),
            opened => File::from(opened?),
        };
        let lock = Flock::lock(File::open(volume)?, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        gantry_sys::populate::populate(lock.as_fd(), &fstat(&source)?, |staging| {
            CopyTree::Exact.copy(helpers, &proc_path(&source), &proc_path(staging))
        })
    };
    copy().map_err(|error| io_failure("populate volume", volume, &error))
}
