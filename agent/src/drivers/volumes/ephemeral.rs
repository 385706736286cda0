//! The volumes that the containers of one replica share.
//!
//! Each has a directory `replicas/ID/shared/NAME`. That of a volume in memory stays empty and only records that a tmpfs
//! may be mounted among the other mount points.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use gantry_lifecycle::Failure;
use gantry_model::ReplicaId;
use gantry_model::spec::{SharedVolume, VolumeDevice};

use super::device::Mounts;
use super::{ensure_dir, io_failure};

/// Creates the volume in `dir` unless it exists, and returns the directory with its files.
pub(super) fn ensure(
    dir: &Path,
    mounts: &Mounts,
    replica: ReplicaId,
    volume: &SharedVolume,
) -> Result<PathBuf, Failure> {
    let path = ensure_dir(dir.join(volume.name.as_str()))?;
    if !volume.memory {
        open_if_unused(&path).map_err(|error| io_failure("change the mode of", &path, &error))?;
        return Ok(path);
    }
    let size = volume.size.map(|size| format!(",size={}", size.0)).unwrap_or_default();
    let device = VolumeDevice {
        kind: "tmpfs".to_string(),
        device: "tmpfs".to_string(),
        options: format!("nosuid,nodev,mode=1777{size}"),
    };
    Ok(mounts.ready(&mount_name(replica, volume.name.as_str()), &device)?.0)
}

/// Lets containers of any user write to a volume, unless one of them has taken it over or has added files.
pub(crate) fn open_if_unused(volume: &Path) -> io::Result<()> {
    let status = fs::metadata(volume)?;
    if status.uid() != nix::unistd::geteuid().as_raw() || fs::read_dir(volume)?.next().is_some() {
        return Ok(());
    }
    fs::set_permissions(volume, Permissions::from_mode(status.mode() | 0o777))
}

/// Frees the replica's volumes in memory.
pub(super) fn unmount_all(dir: &Path, mounts: &Mounts, replica: ReplicaId) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        mounts.remove(&mount_name(replica, &entry.file_name().to_string_lossy()));
    }
}

/// The name of a named volume cannot start with a dot.
fn mount_name(replica: ReplicaId, volume: &str) -> String {
    format!(".{replica}.{volume}")
}
