//! The files in `csi/` of the data directory: one record for each volume that may be mounted, and the registered drivers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use gantry_model::csi::CsiVolumeId;
use gantry_model::{ApiError, Uid};
use serde::{Deserialize, Serialize};

use super::{Publication, paths};
use crate::data_dir::{delete, io_error, write};
use crate::kubelet_dirs::create_dir;

pub(crate) const DRIVERS_FILE: &str = "drivers.json";

pub(crate) const DAMAGE_REMEDY: &str =
    "delete the file and reboot the node, which unmounts the CSI volume that it describes";

/// The calls for a volume that have begun and have not been undone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    pub(crate) id: CsiVolumeId,
    /// The attachment that has allowed them.
    pub(crate) attachment: Option<Uid>,
    /// `None` if the driver stages nothing.
    pub(crate) staging: Option<PathBuf>,
    /// By target.
    pub(crate) publications: BTreeMap<PathBuf, Publication>,
    /// The targets whose call has succeeded, so that a container may be using them.
    pub(crate) mounted: BTreeSet<PathBuf>,
    /// The boot in which it was saved. The device file of a block volume can outlast a reboot, and then be that of another disk.
    pub(crate) boot: Option<String>,
}

impl Record {
    pub(crate) fn is_empty(&self) -> bool {
        self.attachment.is_none() && self.publications.is_empty()
    }

    /// A deletion is not synced: after a power cut, the calls are undone once more. Blocks.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), ApiError> {
        if self.is_empty() {
            return delete(&dir.join(file_name(&self.id)));
        }
        let current = Self {
            boot: gantry_sys::boot_id(),
            ..self.clone()
        };
        save(dir, &file_name(&self.id), &current)
    }
}

pub(crate) fn file_name(id: &CsiVolumeId) -> String {
    format!("volume-{}.json", paths::digest(&id.to_string()))
}

pub(crate) fn save(dir: &Path, name: &str, value: &impl Serialize) -> Result<(), ApiError> {
    create_dir(dir).map_err(|error| io_error("create", dir, &error))?;
    write(&dir.join(name), value)
}
