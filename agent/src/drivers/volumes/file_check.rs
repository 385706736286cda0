//! Checks that this build can read the files next to the data of each volume.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_model::ApiError;
use gantry_model::spec::VolumeDevice;

use super::{ANONYMOUS, DEVICE, LABELS, metadata, quota, shipped};
use crate::data_dir::check;

/// Checks the named and anonymous volumes, and the retired copies, under the agent's data directory.
pub(crate) fn check_files(data_dir: &Path) -> Result<(), ApiError> {
    for dir in check::directories(&data_dir.join("volumes"))? {
        let name = dir.file_name().unwrap_or_default();
        let volumes = match name.as_encoded_bytes().starts_with(ANONYMOUS.as_bytes()) {
            true => check::directories(&dir)?,
            false => vec![dir],
        };
        volumes.iter().try_for_each(|volume| check_volume(volume))?;
    }
    Ok(())
}

fn check_volume(dir: &Path) -> Result<(), ApiError> {
    check::durable::<BTreeMap<String, String>>(&dir.join(LABELS))?;
    check::durable::<VolumeDevice>(&dir.join(DEVICE))?;
    check::durable::<Option<shipped::Stamp>>(&dir.join(shipped::ORIGINAL))?;
    check::disposable::<quota::Record>(&dir.join(quota::RECORD))?;
    metadata::check_lineage(dir)
}
