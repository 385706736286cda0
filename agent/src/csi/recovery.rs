//! Rebuilds the state from the journal when the agent starts.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use gantry_model::{ApiError, ReplicaId};

use super::Publication;
use super::journal::{DAMAGE_REMEDY, DRIVERS_FILE, Record};
use super::state::State;
use super::volume::Volume;
use crate::data_dir::{check, io_error, read_disposable, read_durable};

/// Checks the records of the volumes in the journal `dir`. The list of the drivers is rebuilt from their sockets.
pub(crate) fn check_files(dir: &Path) -> Result<(), ApiError> {
    for path in check::entries(dir)? {
        if path.extension().is_some_and(|extension| extension == "json") && !path.ends_with(DRIVERS_FILE) {
            check::durable::<Record>(&path)?;
        }
    }
    Ok(())
}

/// A replica that `exists` keeps its volumes until its worker has found that it has ended. Blocks.
pub(crate) fn load(dir: &Path, exists: impl Fn(ReplicaId) -> bool) -> Result<State, ApiError> {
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
            .retain(|target| record.publications.get(target).is_some_and(Publication::is_mounted));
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
