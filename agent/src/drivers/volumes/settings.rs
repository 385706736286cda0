//! The labels and driver options of a volume. They are durable, because a user may have set them, and nothing else has a copy.
//!
//! **Invariant:** a volume whose driver options are lost is not mounted. It would be an empty directory of the node.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_lifecycle::Failure;
use gantry_model::ApiError;
use gantry_model::spec::VolumeDevice;

use super::{DEVICE, LABELS};
use crate::data_dir;

/// A file that exists once the volume has driver options, so that their deletion is noticed.
const HAS_DEVICE: &str = "has-device";

const DEVICE_REMEDY: &str = "restore the file, start a service that has the volume's 'driver_opts', or remove the volume and create \
                             it again, which leaves the data on its device";

/// Returns the labels of the volume in `dir`, if it has any that are readable.
pub(super) fn labels(dir: &Path) -> Option<BTreeMap<String, String>> {
    let remedy = "restore the file, or delete it: the volume keeps its data and loses its labels";
    data_dir::read_witnessed(&dir.join(LABELS), remedy).ok()?
}

pub(super) fn write_labels(dir: &Path, labels: &BTreeMap<String, String>) -> Result<(), Failure> {
    let path = dir.join(LABELS);
    data_dir::write(&path, labels).map_err(failure)?;
    data_dir::add_witness(&path);
    Ok(())
}

/// Returns the driver options of the volume in `dir`. Fails if they are lost.
pub(super) fn device(dir: &Path) -> Result<Option<VolumeDevice>, Failure> {
    let path = dir.join(DEVICE);
    let device = data_dir::read_durable(&path, DEVICE_REMEDY).map_err(failure)?;
    if device.is_none() && dir.join(HAS_DEVICE).exists() {
        let error = ApiError::not_found("volume", format!("{} is missing", path.display()));
        return Err(failure(error.hint(DEVICE_REMEDY)));
    }
    Ok(device)
}

pub(super) fn write_device(dir: &Path, device: &VolumeDevice) -> Result<(), Failure> {
    data_dir::write(&dir.join(DEVICE), device).map_err(failure)?;
    data_dir::write(&dir.join(HAS_DEVICE), &true).map_err(failure)
}

fn failure(error: ApiError) -> Failure {
    let reason = match error.hint.as_str() {
        "" => error.reason,
        hint => format!("{} ({hint})", error.reason),
    };
    Failure {
        reason,
        retryable: true,
    }
}
