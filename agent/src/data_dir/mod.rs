//! The agent's persistent state. All writes are atomic, and records have a checksum. `docs/design/agent-files.md` lists every file.
//!
//! | path | contents |
//! |---|---|
//! | `CLUSTER_VERSIONS` | the range of the last agent that used the directory, which the next one must overlap; see [`Disk::raise_version`] |
//! | `LOCK` | ensures one agent per directory |
//! | `identity/` | key and certificate, and the files of `membership` |
//! | `servers.json` | last known server addresses |
//! | `set.json` | the last assignment set, without replicas and secrets |
//! | `replicas/ID/record.json` | spec, lifecycle state and image metadata of a replica |
//! | `replicas/ID/boot.json` | for a container that may complete, the boot in which it was last started |
//! | `replicas/ID/…` | bundle, log and anonymous volumes (owned by the drivers) |
//! | `csi/` | the journal of calls to CSI drivers (see `csi`) |
//! | `retained-logs/` | logs of removed replicas, until they are in the history (see `retained_logs`) |
//! | `history/` | compressed logs and measurements (see `gantry_history`) |
//! | `trash/` | directories that are being deleted (see `trash`) |
//! | `volumes/.moves/` | records and incoming copies of volume moves (see `volume_moves`) |
//! | `volumes/`, `images/`, `shim/` | owned by the drivers |
//!
//! Secrets are stored only in `run_dir`, readable only by the owner. They survive an agent restart but not a reboot.

pub(crate) mod check;
pub(crate) mod probe;
pub(crate) mod retained_logs;
pub(crate) mod trash;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use gantry_env::{WriteOptions, read_checksummed, write_atomic, write_checksummed};
use gantry_history::{History, LogDirectory, LogSource};
use gantry_image_store::ImageConfig;
use gantry_lifecycle::Machine;
use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::spec::{Container, DataKind, HealthCheck};
use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_model::{ApiError, ErrorCode, Name, ReplicaId};
use gantry_sys::boot_id;
use gantry_sys::process::is_locked_by_exiting_process;
use nix::fcntl::{Flock, FlockArg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::data_dir::probe::WriteProbe;
use crate::data_dir::retained_logs::RetainedLogs;
use crate::data_dir::trash::Trash;
use crate::host::faults;

const VERSIONS_FILE: &str = "CLUSTER_VERSIONS";

/// A directory with one of these files is not new. Builds without [`VERSIONS_FILE`] wrote `FORMAT` instead.
const DATA_FILES: [&str; 2] = ["FORMAT", "set.json"];

/// Interval between attempts to lock the directory.
const LOCK_POLL: Duration = Duration::from_millis(20);
/// Number of attempts while a running agent holds the lock.
const LOCK_TRIES: u32 = 50;
/// Number of attempts while the lock holder is exiting. Its parent is notified of the exit before the kernel closes its
/// files, which waits for disk I/O.
const LOCK_TRIES_WHILE_EXITING: u32 = 3000;

/// The agent's data and run directories.
pub struct Disk {
    data_dir: PathBuf,
    run_dir: PathBuf,
    /// Held while `servers.json` is written.
    saving_servers: Mutex<()>,
    /// The namespace and service of the records that [`Self::records_of`] has seen. They never change.
    services: Mutex<BTreeMap<ReplicaId, (Name, Name)>>,
    pub(crate) probe: WriteProbe,
    pub(crate) history: History,
    /// The oldest cluster version that the next agent of this directory may have.
    oldest_version: AtomicU32,
    _lock: Flock<File>,
}

/// A persisted replica, with enough state to keep managing it while no server is reachable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The assignment from the leader.
    pub item: ReplicaAssignment,
    /// The lifecycle state.
    pub machine: Machine,
    /// The image metadata of the containers that have been prepared, by their index in the machine.
    pub images: BTreeMap<usize, ImageMetadata>,
    /// The names of the volumes of each container that has joins, by its index. Its spec does not name the inherited ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joined_volumes: BTreeMap<usize, Vec<String>>,
}

impl Record {
    /// Returns the container with this index in the machine, and its ID.
    #[must_use]
    pub fn container(&self, index: usize) -> (&Container, ReplicaId) {
        let template = &self.item.spec.template;
        let container = match index.checked_sub(template.init_containers.len()) {
            Some(index) => &template.containers[index],
            None => &template.init_containers[index],
        };
        (container, template.container_id(self.item.id, &container.name))
    }

    /// Returns the index of the container with this name, by default that of the first main one.
    ///
    /// # Errors
    /// The error lists the containers.
    pub fn index_of(&self, name: Option<&str>) -> Result<usize, ApiError> {
        let template = &self.item.spec.template;
        let name = name.unwrap_or(template.first().name.as_str());
        let all = template.init_containers.iter().chain(&template.containers);
        let names: Vec<&str> = all.map(|container| container.name.as_str()).collect();
        names.iter().position(|other| *other == name).ok_or_else(|| {
            let error = ApiError::not_found(
                format!("replica {}", self.item.name()),
                format!("has no container '{name}'"),
            );
            error.hint(format!("available containers: {}", names.join(", ")))
        })
    }
}

/// Image settings that are needed while the container runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageMetadata {
    /// The shell for health checks in shell form.
    pub shell: Vec<String>,
    /// The stop signal, if the image sets one.
    pub stop_signal: Option<String>,
    /// The image's health check.
    pub health_check: Option<HealthCheck>,
    /// For a replica, the image of the container's last start. Its spec may already name the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<gantry_model::Digest>,
}

impl From<&ImageConfig> for ImageMetadata {
    fn from(config: &ImageConfig) -> Self {
        Self {
            shell: config.shell.clone(),
            stop_signal: config.stop_signal.clone(),
            health_check: config.healthcheck.clone(),
            digest: None,
        }
    }
}

impl Disk {
    /// Opens the directories, creating them if necessary.
    ///
    /// # Errors
    /// Fails if another agent is using them, an agent of other `versions` wrote them, or on an I/O error.
    pub fn open(data_dir: &Path, run_dir: &Path, versions: VersionRange) -> Result<Self, ApiError> {
        let recorded = read_versions(data_dir, versions)?;
        gantry_pki::ensure_private_dir(data_dir)?;
        create_private_dir(run_dir).map_err(|error| io_error("create", run_dir, &error))?;
        let lock = lock(&data_dir.join("LOCK"))?;
        // The same build keeps a range that was narrowed.
        let is_recorded = recorded.is_some_and(|recorded| recorded.max == versions.max && recorded.min >= versions.min);
        if !is_recorded {
            let path = data_dir.join(VERSIONS_FILE);
            let written = write_atomic(&path, format!("{versions}\n").as_bytes(), WriteOptions::PRIVATE);
            written.map_err(|error| io_error("write", &path, &error))?;
        }
        let disk = Self {
            data_dir: data_dir.to_path_buf(),
            run_dir: run_dir.to_path_buf(),
            saving_servers: Mutex::default(),
            services: Mutex::default(),
            probe: WriteProbe::new(data_dir),
            history: History::new(data_dir.join("history")),
            oldest_version: recorded.unwrap_or(versions).min.0.into(),
            _lock: lock,
        };
        let replicas = disk.data_dir.join("replicas");
        create_private_dir(&replicas).map_err(|error| io_error("create", &replicas, &error))?;
        // A full disk must not keep the agent from starting. Without a trash, directories are deleted in place.
        if let Err(error) = Trash::new(data_dir).open() {
            tracing::warn!(%error, "failed to open the trash directory");
        }
        Ok(disk)
    }

    /// Records that the cluster is at `version`, so that files may have its formats. An agent that does not support it then refuses
    /// the directory.
    pub(crate) fn raise_version(&self, version: ClusterVersion) -> io::Result<()> {
        let path = self.data_dir.join(VERSIONS_FILE);
        let recorded: VersionRange = fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
        // An agent that is one version behind the cluster writes only its own formats.
        let min = version.min(recorded.max);
        if min > recorded.min {
            let narrowed = VersionRange { min, ..recorded };
            write_atomic(&path, format!("{narrowed}\n").as_bytes(), WriteOptions::PRIVATE)?;
        }
        self.oldest_version.fetch_max(min.0, Relaxed);
        Ok(())
    }

    /// Returns whether files may have the formats of `version`, because no older agent can open the directory any more.
    pub(crate) fn has_version(&self, version: ClusterVersion) -> bool {
        self.oldest_version.load(Relaxed) >= version.0
    }

    /// Returns whether files may be added to the history. An older agent would never delete them.
    pub(crate) fn may_write_history(&self) -> bool {
        self.has_version(ClusterVersion::HISTORY)
    }

    /// Returns the log directory of one of a replica's containers.
    pub(crate) fn log_directory(&self, item: &ReplicaAssignment, container: &Name) -> LogDirectory {
        let template = &item.spec.template;
        LogDirectory {
            source: LogSource {
                namespace: item.namespace.to_string(),
                service: item.service_name.to_string(),
                slot: item.slot.to_string(),
                replica: item.id,
                revision: item.revision,
                container: container.to_string(),
                is_main: *container == template.first().name,
            },
            path: self.replica(template.container_id(item.id, container)).join("log"),
            is_removed: false,
        }
    }

    /// Returns the log directories of all replicas, including removed ones.
    pub(crate) fn log_directories(&self) -> Result<Vec<LogDirectory>, ApiError> {
        let mut directories = Vec::new();
        for Record { item, .. } in self.records()? {
            let containers = item.spec.template.all();
            directories.extend(containers.map(|container| self.log_directory(&item, &container.name)));
        }
        // They come last, so that a replica that is being removed is not missed.
        directories.extend(self.retained_logs().directories());
        Ok(directories)
    }

    /// Returns the data directory.
    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the run directory.
    pub(crate) fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    /// Returns the identity directory.
    #[must_use]
    pub fn identity(&self) -> PathBuf {
        self.data_dir.join("identity")
    }

    /// Returns the logs of removed replicas.
    pub(crate) fn retained_logs(&self) -> RetainedLogs {
        RetainedLogs::new(&self.data_dir)
    }

    /// Returns a replica's directory.
    #[must_use]
    pub fn replica(&self, id: ReplicaId) -> PathBuf {
        self.data_dir.join("replicas").join(id.to_string())
    }

    /// Returns the directory with the files of a named volume.
    #[must_use]
    pub fn volume_data(&self, name: &str) -> PathBuf {
        self.data_dir.join("volumes").join(name).join("_data")
    }

    /// Marks an anonymous volume as deleted, so that the next replica of its slot reports the loss.
    ///
    /// # Errors
    /// When the mark cannot be written.
    pub fn mark_deleted(&self, volume: &str) -> Result<(), ApiError> {
        let directory = self.data_dir.join("deleted-volumes");
        let marked = create_private_dir(&directory)
            .and_then(|()| write_atomic(&directory.join(volume), b"", WriteOptions::PRIVATE));
        marked.map_err(|error| io_error("write to", &directory, &error))
    }

    /// Removes the mark of [`Self::mark_deleted`] for the volume with this data directory, and returns whether there was one.
    #[must_use]
    pub fn take_deletion_mark(&self, data: &Path) -> bool {
        let volume = data.parent().and_then(Path::file_name);
        volume.is_some_and(|volume| fs::remove_file(self.data_dir.join("deleted-volumes").join(volume)).is_ok())
    }

    /// Saves a replica's record.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the previous record intact.
    pub fn save_record(&self, record: &Record) -> Result<(), ApiError> {
        let dir = self.replica(record.item.id);
        create_private_dir(&dir).map_err(|error| io_error("create", &dir, &error))?;
        write(&dir.join("record.json"), record)
    }

    /// Records that a container is started in this boot.
    pub(crate) fn save_boot(&self, container: ReplicaId, options: WriteOptions) -> Result<(), ApiError> {
        let dir = self.replica(container);
        create_private_dir(&dir).map_err(|error| io_error("create", &dir, &error))?;
        write_with(&dir.join("boot.json"), &boot_id().unwrap_or_default(), options)
    }

    /// Returns whether the host has rebooted since [`Self::save_boot`]. A damaged file counts as a reboot, which is what tears it.
    pub(crate) fn has_rebooted_since_start(&self, container: ReplicaId) -> bool {
        match read::<String>(&self.replica(container).join("boot.json")) {
            Ok(saved) => saved.is_some_and(|boot| boot != boot_id().unwrap_or_default()),
            Err(_) => true,
        }
    }

    /// Removes a replica's directory and its contents. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_replica(&self, id: ReplicaId) -> Result<(), ApiError> {
        let dir = self.replica(id);
        if Trash::new(&self.data_dir).take(&dir) {
            return Ok(());
        }
        gantry_sys::tree::remove_if_exists(&dir).map_err(|error| io_error("remove", &dir, &error))
    }

    /// Loads all records. A corrupt record is skipped with a warning; its replica is either replaced or cleaned up as
    /// a leftover.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn records(&self) -> Result<Vec<Record>, ApiError> {
        let ids = self.replicas()?.into_iter();
        Ok(ids.filter_map(|id| self.valid_record(id)).collect())
    }

    /// Loads the records of the replicas whose service has this name, without reading those of other services more than once.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn records_of(&self, namespace: &Name, service: &Name) -> Result<Vec<Record>, ApiError> {
        let mut services = self.services.lock().unwrap_or_else(PoisonError::into_inner);
        let ids = self.replicas()?;
        services.retain(|id, _| ids.binary_search(id).is_ok());
        let mut records = Vec::new();
        for id in ids {
            if services
                .get(&id)
                .is_some_and(|known| (&known.0, &known.1) != (namespace, service))
            {
                continue;
            }
            let Some(record) = self.valid_record(id) else { continue };
            let item = &record.item;
            services.insert(id, (item.namespace.clone(), item.service_name.clone()));
            if (&item.namespace, &item.service_name) == (namespace, service) {
                records.push(record);
            }
        }
        Ok(records)
    }

    /// Returns the replicas that an earlier agent has worked on, but that are not among `records`, each with the path of its lost record.
    pub(crate) fn lost_records(&self, records: &[Record]) -> BTreeMap<ReplicaId, PathBuf> {
        let mut lost = BTreeMap::new();
        for id in self.replicas().unwrap_or_default() {
            let dir = self.replica(id);
            let record = dir.join("record.json");
            // A directory with neither is from an interrupted first save.
            if records.iter().all(|known| known.item.id != id) && (record.exists() || dir.join("bundle").exists()) {
                lost.insert(id, record);
            }
        }
        lost
    }

    fn valid_record(&self, id: ReplicaId) -> Option<Record> {
        let record = self.record(id).unwrap_or_else(|error| {
            tracing::warn!(%error, replica = %id, "ignoring corrupt replica record");
            None
        });
        record.filter(|record| record.item.id == id)
    }

    /// Loads a replica's record, if it exists.
    ///
    /// # Errors
    /// Fails if the record is corrupt or unreadable.
    pub fn record(&self, id: ReplicaId) -> Result<Option<Record>, ApiError> {
        read(&self.replica(id).join("record.json"))
    }

    /// Loads the record of a replica by its ID or name, each optionally after `NAMESPACE/`.
    ///
    /// # Errors
    /// Fails if the record is corrupt or unreadable.
    pub fn find_record(&self, text: &str) -> Result<Option<Record>, ApiError> {
        let (namespace, name) = text.split_once('/').unwrap_or(("", text));
        // Servers authorize a call for the namespace that it names.
        let is_within = |record: &Record| namespace.is_empty() || record.item.namespace.as_str() == namespace;
        let is_named = |record: &Record| is_within(record) && record.item.name() == name;
        match name.parse() {
            Ok(id) => Ok(self.record(id)?.filter(is_within)),
            Err(_) => Ok(self.records()?.into_iter().find(is_named)),
        }
    }

    /// Lists the replicas that have a directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn replicas(&self) -> Result<Vec<ReplicaId>, ApiError> {
        let dir = self.data_dir.join("replicas");
        let entries = fs::read_dir(&dir).map_err(|error| io_error("read", &dir, &error))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut ids: Vec<ReplicaId> = names.filter_map(|name| name.parse().ok()).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Saves an assignment set: secrets in the run directory, everything else on disk. Replicas are omitted because
    /// their records contain them.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save_set(&self, items: &[Assignment]) -> Result<(), ApiError> {
        let is_secret = |item: &&Assignment| matches!(item, Assignment::Data(data) if data.kind == DataKind::Secret);
        let is_replica = |item: &&Assignment| matches!(item, Assignment::Replica(_));
        let secrets: Vec<_> = items.iter().filter(is_secret).collect();
        let rest: Vec<_> = items
            .iter()
            .filter(|item| !is_secret(item) && !is_replica(item))
            .collect();
        write(&self.run_dir.join("secrets.json"), &secrets)?;
        write(&self.data_dir.join("set.json"), &rest)
    }

    /// Loads the last saved set. Returns an empty set if it is missing or corrupt; the leader will resend it.
    #[must_use]
    pub fn load_set(&self) -> Vec<Assignment> {
        let files = [self.data_dir.join("set.json"), self.run_dir.join("secrets.json")];
        let load = |path: PathBuf| read_disposable::<Vec<Assignment>>(&path).unwrap_or_default();
        files.into_iter().flat_map(load).collect()
    }

    /// Deletes the saved secrets.
    ///
    /// # Errors
    /// When the file cannot be deleted.
    pub fn delete_secrets(&self) -> Result<(), ApiError> {
        delete(&self.run_dir.join("secrets.json"))
    }

    /// Deletes the saved set and the replica records, which turns the replicas into leftovers.
    ///
    /// # Errors
    /// When a file cannot be deleted.
    pub fn delete_assignments(&self) -> Result<(), ApiError> {
        for id in self.replicas()? {
            delete(&self.replica(id).join("record.json"))?;
        }
        delete(&self.data_dir.join("set.json"))
    }

    /// Saves the server addresses. Concurrent calls run one at a time and call `current` on their turn, so a delayed call
    /// cannot restore outdated addresses.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save_servers(&self, current: impl FnOnce() -> Vec<String>) -> Result<(), ApiError> {
        let _guard = self.saving_servers.lock().unwrap_or_else(PoisonError::into_inner);
        write(&self.data_dir.join("servers.json"), &current())
    }

    /// Loads the last known server addresses.
    #[must_use]
    pub fn load_servers(&self) -> Vec<String> {
        read_disposable(&self.data_dir.join("servers.json")).unwrap_or_default()
    }

    /// Replaces lost server addresses with the configured ones. Fails if there are none.
    pub(crate) fn restore_servers(&self, configured: &[String]) -> Result<(), ApiError> {
        if configured.is_empty() {
            let reason = format!("{} is missing or damaged", self.data_dir.join("servers.json").display());
            return Err(ApiError::invalid("agent", reason).hint("start the agent with --join HOST:PORT"));
        }
        // The agent must start on a full disk.
        if let Err(error) = self.save_servers(|| configured.to_vec()) {
            tracing::warn!(%error, "failed to save the server addresses");
        }
        Ok(())
    }
}

pub(crate) fn io_error(action: &str, path: &Path, error: &io::Error) -> ApiError {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorCode::Exhausted,
        io::ErrorKind::PermissionDenied => ErrorCode::Denied,
        _ => ErrorCode::Internal,
    };
    let hint = match code {
        ErrorCode::Exhausted => "free some space on its file system",
        ErrorCode::Denied => "run the agent as root",
        _ if error.kind() == io::ErrorKind::ReadOnlyFilesystem => "see `dmesg` for why the file system is read-only",
        _ => "",
    };
    ApiError::new(code, "agent", format!("failed to {action} {}: {error}", path.display())).hint(hint)
}

/// Deletes a file if it exists.
pub(crate) fn delete(path: &Path) -> Result<(), ApiError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("delete", path, &error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    // Only newly created directories are private; an existing directory keeps the mode that its owner chose.
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn lock(path: &Path) -> Result<Flock<File>, ApiError> {
    let mut file = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|error| io_error("open", path, &error))?;
    for tries in 1.. {
        // Check before the next attempt, so that a holder that exits in between leaves the lock free for that attempt.
        let is_last = tries > LOCK_TRIES && (tries > LOCK_TRIES_WHILE_EXITING || !is_locked_by_exiting_process(path));
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((held, nix::errno::Errno::EWOULDBLOCK)) => file = held,
            Err((_, errno)) => return Err(io_error("lock", path, &io::Error::from(errno))),
        }
        if is_last {
            break;
        }
        std::thread::sleep(LOCK_POLL);
    }
    let reason = format!("another agent is using {}", path.parent().unwrap_or(path).display());
    Err(ApiError::conflict("agent", reason).hint("stop it, or use a different data directory"))
}

/// Returns the range that the directory records if it overlaps `supported`, or `None` if the directory is new. Changes nothing.
fn read_versions(data_dir: &Path, supported: VersionRange) -> Result<Option<VersionRange>, ApiError> {
    let path = data_dir.join(VERSIONS_FILE);
    let object = format!("data directory {}", data_dir.display());
    let repair = format!(
        "if this build of gantry wrote the directory, write {supported} to {}",
        path.display()
    );
    // A missing or changed file looks like that of another build, whose remedy discards the directory.
    let with_repair = |error: ApiError| {
        let hint = format!("{repair}; otherwise: {}", error.hint);
        error.hint(hint)
    };
    if !path.exists() {
        if DATA_FILES.iter().any(|name| data_dir.join(name).exists()) {
            return Err(with_repair(supported.unversioned_error(object)));
        }
        return Ok(None);
    }
    let text = fs::read_to_string(&path).map_err(|error| io_error("read", &path, &error))?;
    let recorded: VersionRange = text.trim().parse().map_err(|_| {
        let reason = format!("{} is corrupt: invalid version '{}'", path.display(), text.trim());
        ApiError::internal("agent", reason).hint(repair.as_str())
    })?;
    let nearest = supported.max.clamp(recorded.min, recorded.max);
    supported.check_stored(object, nearest).map_err(with_repair)?;
    Ok(Some(recorded))
}

/// Durably writes a record.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> Result<(), ApiError> {
    write_with(path, value, WriteOptions::PRIVATE)
}

pub(crate) fn write_with(path: &Path, value: &impl Serialize, options: WriteOptions) -> Result<(), ApiError> {
    let bytes = serde_json::to_vec(value).expect("model types have string keys and infallible serializers");
    write_checksummed(path, &bytes, options).map_err(|error| io_error("write", path, &error))
}

/// Reads a record, if it exists. Fails if it is damaged.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ApiError> {
    match read_checksummed(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        record => record.map(Some).map_err(|error| io_error("read", path, &error)),
    }
}

/// Reads a record that the agent rebuilds. A damaged one is logged, and counts as missing.
pub(crate) fn read_disposable<T: DeserializeOwned>(path: &Path) -> Option<T> {
    read(path).unwrap_or_else(|error| {
        tracing::warn!(%error, "ignoring a file that will be rebuilt");
        None
    })
}

/// Reads a record that the agent cannot rebuild. A damaged one becomes a condition of the node, with `remedy`.
pub(crate) fn read_durable<T: DeserializeOwned>(path: &Path, remedy: &str) -> Result<Option<T>, ApiError> {
    read(path).map_err(|error| {
        faults::record_damage(path, &error.reason, remedy);
        error.hint(remedy)
    })
}

/// Returns the symlink that proves that a record has existed.
fn witness(record: &Path) -> PathBuf {
    record.with_added_extension("known")
}

/// Like [`read_durable`], for a record that need not exist. One that was read before and has been deleted since is damage too.
///
/// The symlink that shows this is not synced. It is created after its record is durable, and again by the next read if it is lost.
pub(crate) fn read_witnessed<T: DeserializeOwned>(path: &Path, remedy: &str) -> Result<Option<T>, ApiError> {
    let witness = witness(path);
    let was_known = witness.is_symlink();
    let record = read_durable(path, remedy)?;
    if record.is_some() && !was_known {
        add_witness(path);
    }
    // The witness is checked again, because its directory may have been renamed in between.
    if record.is_none() && was_known && witness.is_symlink() {
        let remedy = format!(
            "restore the file and restart the agent; to go on without it, delete {}",
            witness.display()
        );
        faults::record_damage(&witness, &format!("{} is missing", path.display()), &remedy);
    }
    Ok(record)
}

/// Makes [`read_witnessed`] notice the deletion of a durable record.
pub(crate) fn add_witness(record: &Path) {
    let target = record.file_name().unwrap_or_default();
    // A disk that cannot be written is a condition of its own.
    let _ = std::os::unix::fs::symlink(target, witness(record));
}

/// Durably deletes a record of [`read_witnessed`]. Succeeds if it does not exist.
pub(crate) fn delete_witnessed(record: &Path) -> Result<(), ApiError> {
    let dir = record.parent().unwrap_or(record);
    for path in [&witness(record), record] {
        match fs::remove_file(path).and_then(|()| gantry_env::sync_dir(dir)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("remove", path, &error)),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::object::DataRecord;
    use gantry_model::{DataId, Timestamp};
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::{AtomicU32, Ordering};

    fn data(id: u64, kind: DataKind) -> Assignment {
        Assignment::Data(DataRecord {
            id: DataId(id),
            kind,
            namespace: "shop".parse().expect("a name"),
            name: "conf".parse().expect("a name"),
            version: 1,
            data: gantry_model::resource::single_entry(b"hush".to_vec()),
            labels: Default::default(),
            created_at: Timestamp(1),
            binary_keys: Vec::new(),
        })
    }

    #[test]
    fn set_round_trips_and_secrets_stay_out_of_the_data_dir() {
        let data_dir = tempfile::tempdir().expect("a temp dir");
        let run_dir = tempfile::tempdir().expect("a temp dir");
        let disk = Disk::open(data_dir.path(), run_dir.path(), VersionRange::CURRENT).expect("opened");
        assert_eq!(disk.load_set(), []);
        let items = [data(1, DataKind::Config), data(2, DataKind::Secret)];
        disk.save_set(&items).expect("saved");
        assert_eq!(disk.load_set(), items);
        let text = fs::read_to_string(data_dir.path().join("set.json")).expect("exists");
        assert!(!text.contains("secret"), "{text}");
        let mode = fs::metadata(run_dir.path().join("secrets.json"))
            .expect("exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn open_waits_for_the_previous_agent_to_exit() {
        let data_dir = tempfile::tempdir().expect("a temp dir");
        let run_dir = tempfile::tempdir().expect("a temp dir");
        let first = Disk::open(data_dir.path(), run_dir.path(), VersionRange::CURRENT).expect("opened");
        std::thread::scope(|scope| {
            let second = scope.spawn(|| Disk::open(data_dir.path(), run_dir.path(), VersionRange::CURRENT).is_ok());
            std::thread::sleep(LOCK_POLL * 3);
            drop(first);
            assert!(second.join().expect("no panic"));
        });
    }

    #[test]
    fn second_agent_is_rejected() {
        let data_dir = tempfile::tempdir().expect("a temp dir");
        let run_dir = tempfile::tempdir().expect("a temp dir");
        let first = Disk::open(data_dir.path(), run_dir.path(), VersionRange::CURRENT).expect("opened");
        let error = Disk::open(data_dir.path(), run_dir.path(), VersionRange::CURRENT)
            .err()
            .expect("in use");
        assert!(error.reason.contains("another agent"), "{error}");
        drop(first);
    }

    #[test]
    fn directory_of_an_older_build_is_refused_and_left_unchanged() {
        for (name, content, reason) in [
            (VERSIONS_FILE, "1-2\n", "is at cluster version 2"),
            ("FORMAT", "3\n", "no cluster version"),
            ("set.json", "[]", "no cluster version"),
        ] {
            let dir = tempfile::tempdir().expect("a temp dir");
            let file = dir.path().join(name);
            fs::write(&file, content).expect("written");
            let opened = Disk::open(dir.path(), &dir.path().join("run"), VersionRange::CURRENT);
            let error = opened.err().expect("refused");
            assert_eq!(error.object, format!("data directory {}", dir.path().display()));
            assert!(
                error.reason.contains(reason) && error.hint.contains("no migration"),
                "{error}"
            );
            assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
            assert_eq!(fs::read_to_string(file).expect("read"), content);
        }
    }

    #[test]
    fn each_agent_must_overlap_the_versions_of_the_last_one() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let opens = |range: &str| {
            let versions = range.parse().expect("a range");
            Disk::open(&dir.path().join("data"), &dir.path().join("run"), versions).is_ok()
        };
        let opened = ["3", "4-5", "3-4", "3", "3-4", "4-5", "3"].map(opens);
        assert_eq!(opened, [true, false, true, true, true, true, false]);
    }

    #[test]
    fn an_older_agent_is_refused_once_the_cluster_version_is_raised() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let open = |range: &str| {
            let versions = range.parse().expect("a range");
            Disk::open(&dir.path().join("data"), &dir.path().join("run"), versions)
        };
        let raise = |version| open("3-4").expect("opened").raise_version(ClusterVersion(version));
        raise(3).expect("recorded");
        assert!(open("3").is_ok());
        raise(4).expect("recorded");
        assert!(open("3-4").is_ok());
        assert!(open("3").is_err());
    }

    #[test]
    fn concurrent_saves_keep_the_newest_servers() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let disk =
            Disk::open(&dir.path().join("data"), &dir.path().join("run"), VersionRange::CURRENT).expect("opened");
        let version = AtomicU32::new(1);
        let current = || vec![format!("server-{}", version.fetch_add(1, Ordering::Relaxed))];
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| disk.save_servers(current).expect("saved"));
            }
        });
        assert_eq!(disk.load_servers(), ["server-8"]);
    }
}
