//! Checks that this build can read the files of the drivers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gantry_image_store::Store;
use gantry_model::{ApiError, Digest};

use super::{user_ids, volumes};
use crate::data_dir::check;

/// Checks the files of containers, images and volumes under the agent's data directory.
pub(crate) fn check_files(data_dir: &Path) -> Result<(), ApiError> {
    for parent in ["replicas", "containers"] {
        for dir in check::directories(&data_dir.join(parent))? {
            check::durable::<(u32, u32)>(&dir.join(user_ids::FILE))?;
            check::durable::<(u32, u32)>(&dir.join(user_ids::KEPT_DIRECTORY).join(user_ids::FILE))?;
            let checked = gantry_runtime::check_records(&dir.join("bundle"));
            checked.map_err(|error| ApiError::internal("agent", error.to_string()))?;
        }
    }
    Store::check_files(&data_dir.join("images"))?;
    check::durable::<BTreeSet<Digest>>(&data_dir.join("kept.json"))?;
    check::durable::<BTreeMap<String, Digest>>(&data_dir.join("names.json"))?;
    check::durable::<u64>(&data_dir.join("names-recovery"))?;
    volumes::file_check::check_files(data_dir)
}
