//! The files in `csi/` of the data directory: one record for each volume that may be mounted, and the registered drivers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_model::csi::CsiVolumeId;
use gantry_model::{ApiError, ReplicaId, Uid};
use serde::{Deserialize, Serialize};

use super::state::State;
use super::volume::Volume;
use super::{Publication, paths};
use crate::data_dir::{delete, io_error, read_disposable, read_durable, write};
use crate::host::blocking;
use crate::kubelet_dirs::create_dir;
use crate::node::context::Shared;

pub(super) const DRIVERS_FILE: &str = "drivers.json";

pub(super) const DAMAGE_REMEDY: &str =
    "delete the file and reboot the node, which unmounts the CSI volume that it describes";

/// The calls for a volume that have begun and have not been undone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    pub(super) id: CsiVolumeId,
    /// The attachment that has allowed them.
    pub(super) attachment: Option<Uid>,
    /// `None` if the driver stages nothing.
    pub(super) staging: Option<PathBuf>,
    /// By target.
    pub(super) publications: BTreeMap<PathBuf, Publication>,
    /// The targets whose call has succeeded, so that a container may be using them.
    pub(super) mounted: BTreeSet<PathBuf>,
    /// The boot in which it was saved. The device file of a block volume can outlast a reboot, and then be that of another disk.
    pub(super) boot: Option<String>,
}

impl Record {
    pub(super) fn is_empty(&self) -> bool {
        self.attachment.is_none() && self.publications.is_empty()
    }

    /// A deletion is not synced: after a power cut, the calls are undone once more. Blocks.
    pub(super) fn save(&self, dir: &Path) -> Result<(), ApiError> {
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

pub(super) fn file_name(id: &CsiVolumeId) -> String {
    format!("volume-{}.json", paths::digest(&id.to_string()))
}

pub(super) fn save(dir: &Path, name: &str, value: &impl Serialize) -> Result<(), ApiError> {
    create_dir(dir).map_err(|error| io_error("create", dir, &error))?;
    write(&dir.join(name), value)
}

/// Loads what the previous agent has left. It must precede the first session, whose report would otherwise omit mounted volumes.
pub(crate) async fn restore(shared: &Arc<Shared>, data_dir: &Path) -> Result<(), ApiError> {
    let dir = data_dir.join("csi");
    let own = Arc::clone(shared);
    let mut state = blocking(move || load(&dir, |replica| own.disk.replica(replica).exists())).await?;
    state.root = shared.kubelet_dirs.root();
    state.dirs_refusal = shared.kubelet_dirs.refusal().map(str::to_string);
    shared.csi.state.send_replace(state);
    super::report(shared);
    Ok(())
}

/// A replica that `exists` keeps its volumes until its worker has found that it has ended. Blocks.
pub(super) fn load(dir: &Path, exists: impl Fn(ReplicaId) -> bool) -> Result<State, ApiError> {
    let mut state = State {
        journal_dir: dir.to_path_buf(),
        plugins: read_disposable(&dir.join(DRIVERS_FILE)).unwrap_or_default(),
        ..State::default()
    };
    state.plugins.retain(|socket, _| socket.exists());
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(state),
        listed => listed.map_err(|error| io_error("list", dir, &error))?,
    };
    for entry in entries {
        let entry = entry.map_err(|error| io_error("list", dir, &error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == DRIVERS_FILE || !name.ends_with(".json") {
            continue;
        }
        let Ok(Some(mut record)) = read_durable::<Record>(&entry.path(), DAMAGE_REMEDY) else {
            state.damaged.insert(name);
            continue;
        };
        if record.boot != gantry_sys::boot_id() {
            record.mounted.clear();
        }
        record
            .mounted
            .retain(|target| record.publications.get(target).is_some_and(paths::is_mounted));
        let mut requested = record.publications.clone();
        requested.retain(|_, publication| publication.replica.is_some_and(&exists));
        let volume = Volume {
            record,
            requested,
            ..Volume::default()
        };
        state.volumes.insert(volume.record.id.clone(), volume);
    }
    Ok(state)
}
