//! On-disk records of standalone containers. All writes are atomic.
//!
//! A record is synced to disk when it must survive a power loss: before the creation is acknowledged, and on every
//! later change. Records of auto-remove containers are never synced, because there would be nothing to recover.
//!
//! The record written before a start matters only until the next reboot. It has its own file so that starts never wait
//! for the disk: after a power loss that file may be corrupt, but the main record is intact.
//!
//! **Invariant:** a container without a readable record is removed only if that record was never synced, or its removal had begun.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, read_checksummed, sync_dir, write_checksummed};
use gantry_model::container::network_id;
use gantry_model::{ApiError, ErrorCode, ReplicaId};

use super::record::Record;
use crate::data_dir::{self, check};
use crate::host::faults;
use crate::node::report::LocalNetwork;

/// The main record.
const RECORD: &str = "record.json";
/// The record as of the beginning of a start.
const STARTING: &str = "starting.json";
/// An empty file that exists while the main record is durable. It distinguishes a damaged record from one that a power loss has torn.
const SYNCED: &str = "synced";

/// Stores container records.
#[derive(Debug, Clone)]
pub(crate) struct RecordStore {
    dir: PathBuf,
}

impl RecordStore {
    /// Opens the store in `containers/` under the agent's data directory.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, ApiError> {
        let dir = data_dir.join("containers");
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.map_err(|error| io_error("create", &dir, &error))?;
        Ok(Self { dir })
    }

    /// Checks the records of containers and networks under the agent's data directory.
    pub(crate) fn check_files(data_dir: &Path) -> Result<(), ApiError> {
        let store = Self {
            dir: data_dir.join("containers"),
        };
        for dir in check::directories(&store.dir)? {
            match dir.join(SYNCED).exists() {
                true => check::durable::<Record>(&dir.join(RECORD))?,
                false => check::disposable::<Record>(&dir.join(RECORD))?,
            }
            check::disposable::<Record>(&dir.join(STARTING))?;
        }
        for path in check::entries(&store.network_dir())? {
            // An entry with an extension is the witness or a temporary file of a record.
            check::durable::<(String, LocalNetwork)>(&path.with_extension(""))?;
        }
        Ok(())
    }

    /// Returns a container's directory.
    pub(crate) fn container(&self, id: ReplicaId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    /// Creates the container's directory and initial record. [`RecordStore::sync`] must be called before the creation
    /// is acknowledged.
    pub(crate) fn create(&self, record: &Record) -> Result<(), ApiError> {
        let dir = self.container(record.id);
        let created = DirBuilder::new().mode(0o700).create(&dir);
        created.map_err(|error| io_error("create", &dir, &error))?;
        self.write(record, RECORD, false)
    }

    /// Syncs a container's record to disk, unless it has been removed.
    pub(crate) fn sync(&self, record: &Record) -> Result<(), ApiError> {
        if record.spec.auto_remove {
            return Ok(());
        }
        let dir = self.container(record.id);
        let path = dir.join(RECORD);
        let fsync = || -> io::Result<()> {
            File::open(&path)?.sync_data()?;
            mark_synced(&dir)?;
            sync_dir(&dir)
        };
        ignore_not_found(fsync()).map_err(|error| io_error("sync", &path, &error))
    }

    /// Saves a record, unless the container's directory has been removed.
    pub(crate) fn save(&self, record: &Record) -> Result<(), ApiError> {
        self.write(record, RECORD, !record.spec.auto_remove)?;
        if record.spec.auto_remove || self.was_synced(record.id) {
            return Ok(());
        }
        // A power loss that takes the marker leaves the record intact.
        let dir = self.container(record.id);
        ignore_not_found(mark_synced(&dir)).map_err(|error| io_error("write to", &dir, &error))
    }

    /// Saves the record of a container that is being removed. If a power loss corrupts it, the next agent completes the removal.
    pub(crate) fn save_unsynced(&self, record: &Record) -> Result<(), ApiError> {
        data_dir::delete(&self.container(record.id).join(SYNCED))?;
        self.write(record, RECORD, false)
    }

    /// Returns whether the container's record was durable, so that its loss is not the result of a power loss or a removal.
    pub(crate) fn was_synced(&self, id: ReplicaId) -> bool {
        self.container(id).join(SYNCED).exists()
    }

    /// Saves the record of a start that is about to happen, for the next agent in case this one is killed.
    pub(crate) fn save_starting(&self, record: &Record) -> Result<(), ApiError> {
        self.write(record, STARTING, false)
    }

    fn write(&self, record: &Record, name: &str, fsync: bool) -> Result<(), ApiError> {
        let path = self.container(record.id).join(name);
        let text = serde_json::to_vec(record).expect("model types have string keys and infallible serializers");
        let options = if fsync {
            WriteOptions::PRIVATE
        } else {
            WriteOptions::PRIVATE.unsynced()
        };
        ignore_not_found(write_checksummed(&path, &text, options)).map_err(|error| io_error("write", &path, &error))
    }

    /// Removes a container's directory. Succeeds if it does not exist.
    pub(crate) fn remove(&self, id: ReplicaId) -> Result<(), ApiError> {
        let dir = self.container(id);
        data_dir::delete(&dir.join(SYNCED))?;
        ignore_not_found(gantry_sys::tree::remove_all(&dir)).map_err(|error| io_error("remove", &dir, &error))
    }

    fn network_dir(&self) -> PathBuf {
        self.dir.with_file_name("networks")
    }

    /// Durably saves a local network in `networks/ID`, next to the containers.
    pub(crate) fn save_network(&self, name: &str, network: &LocalNetwork) -> Result<(), ApiError> {
        let dir = self.network_dir();
        let path = dir.join(network_id(name));
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        let save = |()| write_checksummed(&path, &serde_json::to_vec(&(name, network))?, WriteOptions::PRIVATE);
        created
            .and_then(save)
            .map_err(|error| io_error("write to", &dir, &error))?;
        data_dir::add_witness(&path);
        Ok(())
    }

    /// Durably removes a local network.
    pub(crate) fn remove_network(&self, name: &str) -> Result<(), ApiError> {
        data_dir::delete_witnessed(&self.network_dir().join(network_id(name)))
    }

    /// Returns the readable local networks by name.
    pub(crate) fn load_networks(&self) -> BTreeMap<String, LocalNetwork> {
        const REMEDY: &str = "restore the file and restart the agent, or delete it and create the network again";
        let mut networks = BTreeMap::new();
        for entry in fs::read_dir(self.network_dir()).into_iter().flatten().flatten() {
            // Besides the record and its witness, an interrupted write may have left a temporary file.
            let path = entry.path().with_extension("");
            if let Ok(Some((name, network))) = data_dir::read_witnessed(&path, REMEDY) {
                networks.insert(name, network);
            }
        }
        networks
    }

    /// Lists the containers that have a directory, each with its record if it is readable.
    pub(crate) fn load(&self) -> Result<Vec<(ReplicaId, Option<Record>)>, ApiError> {
        let entries = fs::read_dir(&self.dir).map_err(|error| io_error("read", &self.dir, &error))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut found = Vec::new();
        for id in names.filter_map(|name| name.parse::<ReplicaId>().ok()) {
            let dir = self.container(id);
            let record = match read(&dir.join(RECORD), id) {
                Ok(record) => Some(record),
                Err(error) => {
                    self.report_lost_record(id, &error);
                    None
                }
            };
            let starting = read(&dir.join(STARTING), id).ok();
            let record = record.map(|record| latest(record, starting));
            found.push((id, record));
        }
        found.sort_by_key(|(id, _)| *id);
        Ok(found)
    }

    fn report_lost_record(&self, id: ReplicaId, error: &io::Error) {
        let dir = self.container(id);
        let cause = format!("failed to read {}: {error}", dir.join(RECORD).display());
        if !self.was_synced(id) {
            return tracing::warn!("{cause}");
        }
        let marker = dir.join(SYNCED);
        let remedy = format!(
            "restore the file and restart the agent; to remove the container instead, copy what you need from {}, delete {} and \
             restart the agent",
            dir.join("bundle/upper").display(),
            marker.display()
        );
        faults::record_damage(&marker, &cause, &remedy);
    }
}

fn mark_synced(dir: &Path) -> io::Result<()> {
    File::create(dir.join(SYNCED)).map(drop)
}

fn read(path: &Path, id: ReplicaId) -> io::Result<Record> {
    let record: Record = serde_json::from_slice(&read_checksummed(path)?)?;
    let id_matches = record.id == id;
    id_matches
        .then_some(record)
        .ok_or_else(|| io::Error::other("the record belongs to another container"))
}

/// Returns the pre-start record if the main record does not include that start yet.
fn latest(record: Record, starting: Option<Record>) -> Record {
    match starting {
        Some(starting) if starting.lifecycle.attempt() > record.lifecycle.attempt() => starting,
        Some(_) | None => record,
    }
}

/// Ignores the error caused by a concurrently removed directory.
fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> ApiError {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorCode::Exhausted,
        _ => ErrorCode::Internal,
    };
    ApiError::new(
        code,
        "container",
        format!("failed to {action} {}: {error}", path.display()),
    )
}
