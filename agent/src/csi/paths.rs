//! The kubelet's paths for CSI volumes, beneath its directory `root`.
//!
//! **Invariant:** nothing here enters a mounted volume, which may hang, or deletes a directory that has content.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gantry_model::csi::CsiVolume;
use sha2::{Digest, Sha256};

use crate::kubelet_dirs::create_dir;
use crate::mount_table::mounts_below;

const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";

pub(crate) fn digest(text: &str) -> String {
    let mut digits = [0; 64];
    let encoded = base16ct::lower::encode_str(&Sha256::digest(text.as_bytes()), &mut digits);
    encoded.expect("a SHA-256 digest has 32 bytes").to_string()
}

pub(crate) fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

pub(crate) fn staging(root: &Path, volume: &CsiVolume) -> PathBuf {
    root.join(match volume.is_block {
        true => format!("{PLUGIN_DIR}/volumeDevices/staging/{}", volume.name),
        false => format!(
            "{PLUGIN_DIR}/{}/{}/globalmount",
            volume.id.driver,
            digest(&volume.id.handle)
        ),
    })
}

pub(crate) fn target(root: &Path, pod_uid: &str, volume: &CsiVolume) -> PathBuf {
    root.join(match volume.is_block {
        true => format!("{PLUGIN_DIR}/volumeDevices/publish/{}/{pod_uid}", volume.name),
        false => format!("pods/{pod_uid}/volumes/kubernetes.io~csi/{}/mount", volume.name),
    })
}

/// Returns whether the target is a mount point, or the device of a block volume. Blocks.
pub(crate) fn is_mounted(target: &Path, volume: &CsiVolume) -> bool {
    if volume.is_block {
        return fs::metadata(target).is_ok_and(|found| found.file_type().is_block_device());
    }
    let points = target.parent().and_then(|parent| mounts_below(parent).ok());
    points
        .unwrap_or_default()
        .iter()
        .any(|point| point.file_name() == target.file_name())
}

/// Returns whether anything is mounted at a path or beneath it, where some drivers stage. In doubt, it is. Blocks.
fn has_mounts(path: &Path) -> bool {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return true;
    };
    let resolved = match parent.canonicalize() {
        Ok(parent) => parent.join(name),
        Err(error) => return error.kind() != ErrorKind::NotFound,
    };
    let Ok(points) = mounts_below(parent) else { return true };
    points.iter().any(|point| point.starts_with(&resolved))
}

/// Replaces a mount point that is empty and no longer mounted here. The kernel then drops the mounts on it in other namespaces
/// (`mount_namespaces(7)`), such as that of a container with the host's `/`, which keep the device busy. Blocks.
pub(crate) fn drop_copied_mounts(path: &Path) {
    if fs::remove_dir(path).is_ok() {
        // A driver may conclude from a missing directory that nothing is left to do.
        drop(create_dir(path));
    }
}

/// Removes a target or a staging path, and the empty directories of its volume and pod. Fails if it is still mounted. Blocks.
pub(crate) fn remove(root: &Path, path: &Path) -> io::Result<()> {
    let removed = match fs::remove_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => fs::remove_file(path),
        other => other,
    };
    // A mount causes other errors than `EBUSY` if it is further down, or if the node's disk has become read-only.
    if removed.as_ref().is_err_and(|error| error.kind() != ErrorKind::NotFound) && has_mounts(path) {
        return removed;
    }
    // The container of a driver may have mounted any directory further up.
    let own_parents = match path.starts_with(root.join("pods")) {
        true => 4,
        false => usize::from(!path.starts_with(root.join(PLUGIN_DIR).join("volumeDevices/staging"))),
    };
    drop(path.ancestors().skip(1).take(own_parents).try_for_each(fs::remove_dir));
    Ok(())
}
