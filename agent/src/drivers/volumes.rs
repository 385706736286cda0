//! [`Volumes`] implementation on the node's local disk.
//!
//! Named volumes are stored in `volumes/NAME/_data`, as in Docker, with optional labels in `volumes/NAME/labels.json`
//! and an optional backing file system in `volumes/NAME/device.json`. Anonymous volumes are stored in
//! `volumes/.anonymous.ID/N/_data`, from where a rename can retire them. Those of a slot outlive its replicas and are stored
//! under generated names in `volumes`.

mod bind;
mod checks;
pub(crate) mod copies;
mod device;
mod docker;
mod ephemeral;
pub(crate) mod file_check;
pub(crate) mod gate;
pub(crate) mod image;
pub(crate) mod known;
pub(crate) mod metadata;
mod names;
pub(crate) mod quota;
mod settings;
pub(crate) mod shipped;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use gantry_env::{Env, System, sync_dir, write_disposable};
use gantry_image_store::ImageConfig;
use gantry_lifecycle::Failure;
use gantry_model::claim_volumes::original_name;
use gantry_model::container::AnonymousVolume;
use gantry_model::spec::{Mount, MountKind, SharedVolume, VolumeDevice, anonymous_volume};
use gantry_model::volume_copy::{CopyKind, RetiredName};
use gantry_model::{ApiError, Digest, ErrorCode, MoveId, Name, ReplicaId, Timestamp, Uid};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::sync::Notify;

use super::{ReadyMount, ReadySource, VolumeOwner, Volumes};
use crate::host::blocking;

pub(crate) use checks::subpath as check_subpath;
pub(crate) use device::MountGuard;
use device::Mounts;
pub(crate) use ephemeral::open_if_unused;
use gate::MoveGate;
use known::KnownVolumes;
pub(crate) use names::{is_generated_name, mounted, name_of, name_on_node, named};

/// File with a volume's labels, stored next to its data directory.
const LABELS: &str = "labels.json";

/// File that describes a volume's backing file system, stored next to its data directory.
const DEVICE: &str = "device.json";

/// File with the mount target of an anonymous volume, stored next to its data directory.
const TARGET: &str = "target.json";

/// Directory with the volumes that a replica's containers share, in the replica's directory.
pub(crate) const SHARED: &str = "shared";

/// First part of the name of the directory with a container's own anonymous volumes. The container's ID follows.
const ANONYMOUS: &str = ".anonymous.";

/// File with the name of a service, rewritten whenever one of its replicas starts using the volume.
const USED: &str = "used";

/// The volumes of this node.
#[derive(Clone)]
pub(crate) struct LocalVolumes {
    data_dir: Arc<PathBuf>,
    /// Held while a volume is being named, so that concurrent requests get the same volume.
    sharing: Arc<Mutex<()>>,
    mounts: Arc<Mounts>,
    gate: MoveGate,
    known: KnownVolumes,
    /// Notified when a copy may have appeared, changed its name or disappeared.
    changed: Arc<Notify>,
}

/// A volume that outlives the containers that use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedVolume {
    /// The volume name.
    pub name: String,
    /// The directory that contains its files.
    pub path: PathBuf,
    /// Creation time.
    pub created_at: Timestamp,
    /// Total file size in bytes, if requested.
    pub size: Option<u64>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// The backing file system, unless the volume is a plain directory on the node.
    pub device: Option<VolumeDevice>,
    /// Whether it was an anonymous volume of a deleted container.
    pub anonymous: bool,
    /// Whether a replica has mounted it.
    pub was_used_by_service: bool,
}

impl LocalVolumes {
    /// Creates a driver for the volumes under the agent's data directory.
    pub(crate) fn new(data_dir: PathBuf) -> Self {
        Self {
            mounts: Arc::new(Mounts::new(data_dir.join("mounts"))),
            known: KnownVolumes::new(&data_dir),
            data_dir: Arc::new(data_dir),
            sharing: Arc::default(),
            gate: MoveGate::default(),
            changed: Arc::default(),
        }
    }

    /// Returns the agent's data directory.
    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the names that moves have reserved.
    pub(crate) fn gate(&self) -> MoveGate {
        self.gate.clone()
    }

    /// Waits until the copies may have changed since the last call.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Ends [`Self::changed`].
    pub(crate) fn notify_change(&self) {
        self.changed.notify_one();
    }

    /// Runs a blocking operation.
    async fn run<T: Send + 'static>(&self, operation: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let own = self.clone();
        blocking(move || operation(&own)).await
    }

    /// Runs a blocking operation that may change the copies.
    async fn change<T: Send + 'static>(&self, operation: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let outcome = self.run(operation).await;
        self.notify_change();
        outcome
    }

    /// Like `change`, for what a user requests of the volume or copy `name`.
    async fn manage<T: Send + 'static>(
        &self,
        name: String,
        operation: impl FnOnce(&Self, &str) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.change(move |own| operation(own, &name).map_err(|failure| to_api_error(&name, failure)))
            .await
    }

    /// Lists this node's named volumes, sorted by name. With `sizes`, includes the total size of their readable files.
    pub(crate) async fn named(&self, sizes: bool) -> Vec<NamedVolume> {
        self.run(move |own| own.list(sizes)).await
    }

    /// Creates a named volume unless it exists, and returns whether it is new.
    pub(crate) async fn create(
        &self,
        name: String,
        labels: BTreeMap<String, String>,
        device: Option<VolumeDevice>,
    ) -> Result<bool, ApiError> {
        self.manage(name, move |own, name| own.create_named(name, &labels, device.as_ref()))
            .await
    }

    /// Renames a named volume. Succeeds if it does not exist, and otherwise fails if a volume has the new name.
    pub(crate) async fn rename(&self, name: String, new_name: String) -> Result<(), ApiError> {
        self.manage(name, move |own, name| own.rename_named(name, &new_name))
            .await
    }

    /// Makes a deleted, old or standby copy a volume again, and returns its name. Fails if a volume has that name.
    pub(crate) async fn undelete(&self, copy: String) -> Result<String, ApiError> {
        self.manage(copy, Self::undelete_copy).await
    }

    /// Removes a deleted, old or standby copy and its files. Succeeds if it does not exist.
    pub(crate) async fn purge(&self, copy: String) -> Result<(), ApiError> {
        self.manage(copy, Self::purge_copy).await
    }

    /// Returns each named volume with the time a replica last started using it (or its creation time), plus the volumes
    /// of modified shipped files.
    pub(crate) fn last_used(&self) -> BTreeMap<String, Timestamp> {
        let current = self.select(false, |name| CopyKind::of(name) == CopyKind::Current);
        let named = current.into_iter().filter(|volume| !volume.anonymous);
        let used = |volume: &NamedVolume| {
            let marked = fs::metadata(volume.path.with_file_name(USED)).and_then(|found| found.modified());
            marked.map_or(volume.created_at, timestamp)
        };
        let named = named.map(|volume| (volume.name.clone(), used(&volume)));
        named.chain(shipped::modified(&self.data_dir)).collect()
    }

    fn owned(&self, owner: ReplicaId) -> PathBuf {
        self.data_dir.join("volumes").join(format!("{ANONYMOUS}{owner}"))
    }

    fn shared_dir(&self, replica: ReplicaId) -> PathBuf {
        self.data_dir.join("replicas").join(replica.to_string()).join(SHARED)
    }

    /// Converts an owner's anonymous volumes to named volumes, so that they outlive it. Returns their names.
    fn convert_anonymous(&self, owner: ReplicaId) -> Result<Vec<String>, ApiError> {
        let dir = self.owned(owner);
        let kept = self.data_dir.join("volumes");
        let mut names = Vec::new();
        let mut moved = || -> io::Result<()> {
            for entry in fs::read_dir(&dir)? {
                let entry = entry?;
                // Shared volumes already have a name.
                if entry.file_type()?.is_dir() {
                    let name = self.free_name(owner);
                    fs::rename(entry.path(), kept.join(&name))?;
                    names.push(name);
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            fs::remove_dir(&dir)
        };
        match moved() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let reason = format!("failed to preserve anonymous volumes in {}: {error}", dir.display());
                Err(ApiError::internal(format!("container {owner}"), reason))
            }
            Ok(()) | Err(_) => Ok(names),
        }
    }

    /// Generates an unused name for an anonymous volume of this owner. The name is recognizable as generated.
    fn free_name(&self, owner: ReplicaId) -> String {
        let names = (0u64..).map(|index| format!("{owner}-{index}"));
        let is_free = |name: &String| fs::symlink_metadata(self.data_dir.join("volumes").join(name)).is_err();
        names.into_iter().find(is_free).unwrap_or_default()
    }

    /// Moves an anonymous volume to the named volumes and leaves a symlink in its place. The owner still finds it, and
    /// deleting the owner removes only the symlink.
    fn share_anonymous(&self, owner: ReplicaId, target: &str) -> Result<String, Failure> {
        self.share_as(owner, target, None)
    }

    fn share_as(&self, owner: ReplicaId, target: &str, name: Option<String>) -> Result<String, Failure> {
        let _guard = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.anonymous_dir(owner, target);
        if let Ok(shared) = fs::read_link(&own) {
            let name = shared.file_name().unwrap_or_default().to_string_lossy();
            return Ok(name.into_owned());
        }
        self.ensure_anonymous(owner, target)?;
        let name = name.unwrap_or_else(|| self.free_name(owner));
        let shared = ensure_dir(self.data_dir.join("volumes"))?.join(&name);
        let exchange = || -> io::Result<()> {
            // The symlink points to itself until the two paths are exchanged atomically.
            std::os::unix::fs::symlink(&shared, &shared)?;
            Ok(renameat_with(CWD, &own, CWD, &shared, RenameFlags::EXCHANGE)?)
        };
        exchange().map_err(|error| io_failure("share volume", &own, &error))?;
        Ok(name)
    }

    fn ready(
        &self,
        owner: &VolumeOwner,
        mounts: &[Mount],
        image_volumes: &BTreeSet<String>,
    ) -> Result<Vec<ReadyMount>, Failure> {
        let mut ready = Vec::new();
        for mount in mounts {
            ready.push(ReadyMount {
                target: mount.target.clone(),
                read_only: mount.read_only,
                source: self.source(owner, mount)?,
            });
        }
        let covered: BTreeSet<PathBuf> = mounts.iter().map(|mount| normalize(&mount.target)).collect();
        for target in image_volumes
            .iter()
            .filter(|target| !covered.contains(&normalize(target)))
        {
            checks::image_volume(target)?;
            ready.push(ReadyMount {
                target: target.clone(),
                read_only: false,
                source: ReadySource::Volume {
                    path: self.anonymous_of(owner, target)?,
                    subpath: None,
                    no_copy: false,
                    mounted: None,
                },
            });
        }
        Ok(ready)
    }

    fn source(&self, owner: &VolumeOwner, mount: &Mount) -> Result<ReadySource, Failure> {
        match &mount.kind {
            MountKind::Bind {
                source,
                create_host_path,
                propagation,
                ..
            } => Ok(ReadySource::Bind {
                path: bind::source(Path::new(source), *create_host_path)?,
                propagation: *propagation,
            }),
            MountKind::Volume {
                name,
                node_name,
                no_copy,
                subpath,
                device,
            } => {
                let (root, mounted) = match name_on_node(owner.namespace.as_ref(), name.as_ref(), node_name.as_deref())
                {
                    Some(node_name) => {
                        let volume = self.ensure_named(owner, &node_name, device.as_deref())?;
                        if owner.namespace.is_some() {
                            write(&self.dir_of(&node_name)?.join(USED), &owner.service)?;
                        }
                        volume
                    }
                    None => (self.anonymous_of(owner, &mount.target)?, None),
                };
                let subpath = subpath.as_deref().map(|subpath| checks::subpath(&root, subpath));
                let subpath = subpath.transpose()?;
                let no_copy = *no_copy || subpath.is_some();
                Ok(ReadySource::Volume {
                    path: root,
                    subpath,
                    no_copy,
                    mounted,
                })
            }
            MountKind::Tmpfs { size, mode, options } => {
                let size = size.map(|size| format!("size={}", size.0));
                let mode = mode.map(|mode| format!("mode={mode:o}"));
                let options = options.iter().cloned().chain(size).chain(mode).collect();
                Ok(ReadySource::Tmpfs { options })
            }
        }
    }

    /// Creates a named volume if needed, and returns its data directory and a guard that keeps it mounted. A `device`
    /// from the manifest replaces the stored one.
    ///
    /// Pod Security sees only a service's spec, so a replica gets a stored device only if the volume is declared external.
    fn ensure_named(
        &self,
        owner: &VolumeOwner,
        name: &str,
        device: Option<&VolumeDevice>,
    ) -> Result<(PathBuf, Option<Arc<MountGuard>>), Failure> {
        let dir = self.dir_of(name)?;
        // The data of a volume with driver options is elsewhere.
        if device.is_none() {
            self.known.check(name)?;
        }
        let own = ensure_dir(dir.join("_data"))?;
        let known = self.sync_device(&dir, device)?;
        let is_external = owner.external.iter().any(|external| external == name);
        let is_declared = owner.namespace.is_none() || device.is_some() || is_external;
        match known {
            Some(_) if !is_declared => Err(permanent_failure(format!(
                "volume {name} has driver options that the service does not declare: set its 'driver_opts' or \
                 'external', or remove it with `gantry volume rm`"
            ))),
            Some(device) => self.mounts.ready(name, &device),
            None => Ok((own, None)),
        }
    }

    fn sync_device(&self, dir: &Path, device: Option<&VolumeDevice>) -> Result<Option<VolumeDevice>, Failure> {
        let _guard = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        let known = settings::device(dir);
        let Some(device) = device else { return known };
        if !known.is_ok_and(|known| known.as_ref() == Some(device)) {
            settings::write_device(dir, device)?;
        }
        Ok(Some(device.clone()))
    }

    /// Returns the directory with the files of a named volume, which may not exist yet.
    pub(crate) fn data_path(&self, name: &str) -> Option<String> {
        Some(self.path_of(name).ok()?.join("_data").display().to_string())
    }

    /// Returns the directory of a volume that may be created and mounted.
    fn dir_of(&self, name: &str) -> Result<PathBuf, Failure> {
        self.gate.check(name)?;
        self.path_of(name)
    }

    fn path_of(&self, name: &str) -> Result<PathBuf, Failure> {
        let is_plain = !name.is_empty() && !name.contains('/') && !name.starts_with('.');
        if !is_plain {
            return Err(permanent_failure(format!("invalid volume name '{name}'")));
        }
        Ok(self.data_dir.join("volumes").join(name))
    }

    fn list(&self, sizes: bool) -> Vec<NamedVolume> {
        self.select(sizes, |_| true)
    }

    fn select(&self, sizes: bool, is_selected: impl Fn(&str) -> bool) -> Vec<NamedVolume> {
        let entries = fs::read_dir(self.data_dir.join("volumes"))
            .into_iter()
            .flatten()
            .flatten();
        let volume = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let dir = entry.path();
            if name.starts_with('.') || !is_selected(&name) {
                return None;
            }
            let path = dir.join("_data");
            let metadata = entry.metadata().ok()?;
            let created_at = metadata.created().or_else(|_| metadata.modified()).ok()?;
            let labels = copies::labels(&dir, &name).or_else(|| settings::labels(&dir));
            let is_generated =
                is_generated_name(&name) || (Digest::from_hex(&name).is_some() && dir.join(TARGET).exists());
            Some(NamedVolume {
                created_at: timestamp(created_at),
                size: sizes.then(|| gantry_sys::tree::size_bytes(&path)),
                anonymous: is_generated && labels.is_none(),
                labels: labels.unwrap_or_default(),
                device: settings::device(&dir).ok().flatten(),
                was_used_by_service: dir.join(USED).exists(),
                path,
                name,
            })
        };
        let mut volumes: Vec<NamedVolume> = entries.filter_map(volume).collect();
        volumes.sort_by(|first, other| first.name.cmp(&other.name));
        volumes
    }

    fn create_named(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        device: Option<&VolumeDevice>,
    ) -> Result<bool, Failure> {
        let dir = self.dir_of(name)?;
        let _guard = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        self.known.check(name)?;
        // As in Docker, an existing volume keeps its settings.
        if dir.exists() {
            return Ok(false);
        }
        ensure_dir(dir.join("_data"))?;
        if !labels.is_empty() {
            settings::write_labels(&dir, labels)?;
        }
        device.map_or(Ok(()), |device| settings::write_device(&dir, device))?;
        Ok(true)
    }

    /// Retires a volume as a deleted copy, and returns the name of that; `None` if the volume does not exist.
    fn delete_named(&self, name: &str) -> Result<Option<String>, Failure> {
        let dir = self.dir_of(name)?;
        let _removal = self.gate.begin(name);
        self.mounts.remove(name);
        // An interrupted `share_anonymous` leaves a symlink to itself.
        if dir.is_symlink() && fs::read_link(&dir).is_ok_and(|target| target == dir) {
            return fs::remove_file(&dir)
                .map(|()| None)
                .map_err(|error| io_failure("delete", &dir, &error));
        }
        let copy = RetiredName {
            kind: CopyKind::Deleted,
            id: MoveId(System.random_u64()),
            // A claim can use the recovered volume only under this name.
            volume: original_name(name),
        };
        let volumes = self.data_dir.join("volumes");
        let retire = || copies::retire(&dir, &volumes, copy, None).and_then(|()| sync_dir(&volumes));
        match self.known.remove_with(name, retire) {
            Ok(()) => Ok(Some(copy.kind.copy_name(copy.id, copy.volume))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_failure("delete", &dir, &error)),
        }
    }

    fn rename_named(&self, name: &str, new_name: &str) -> Result<(), Failure> {
        let dir = self.dir_of(name)?;
        let new_dir = self.dir_of(new_name)?;
        let _rename = self.gate.begin(name);
        let _guard = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        self.known.check(name)?;
        let rename = || copies::rename_new(&dir, &new_dir).and_then(|()| sync_dir(&self.data_dir.join("volumes")));
        match self.known.remove_with(name, rename) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_failure("rename", &dir, &error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn purge_copy(&self, name: &str) -> Result<(), Failure> {
        let dir = self.path_of(name)?;
        self.gate.check_unreserved(name)?;
        let copy = RetiredName::parse(name).ok_or_else(|| permanent_failure("is not deleted".to_string()))?;
        copies::purge(&self.data_dir.join("volumes"), copy).map_err(|error| io_failure("remove", &dir, &error))
    }

    /// Gives a retired copy the name of its volume, and returns that.
    fn undelete_copy(&self, name: &str) -> Result<String, Failure> {
        let dir = self.path_of(name)?;
        let failed = |error: io::Error| io_failure("recover", &dir, &error);
        let copy = copies::describe(&dir, name).map_err(failed)?;
        self.gate.check_unreserved(name)?;
        let volume = self.dir_of(&copy.volume)?;
        let _guard = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        if volume.exists() {
            return Err(permanent_failure(format!(
                "volume {} exists: delete it first",
                copy.volume
            )));
        }
        // Another copy may supersede it, and would then replace the coming writes.
        if copy.kind != CopyKind::Deleted {
            let step = Uid(System.random_u64());
            metadata::update_lineage(&dir, |_| copy.undeleted_lineage(step)).map_err(failed)?;
        }
        copies::rename_new(&dir, &volume).map_err(failed)?;
        sync_dir(&self.data_dir.join("volumes")).map_err(failed)?;
        Ok(copy.volume)
    }

    fn anonymous_of(&self, owner: &VolumeOwner, target: &str) -> Result<PathBuf, Failure> {
        match &owner.slot {
            Some((prefix, container)) => {
                let name = anonymous_volume(prefix, container, target);
                self.known.check(&name)?;
                let data = self.dir_of(&name)?.join("_data");
                shipped::claim(&data, shipped::Purpose::Mounted)?;
                // The replica can start on a full disk.
                if metadata::user(data.parent().unwrap_or(&data)) != owner.service {
                    let _ = write(&data.with_file_name(USED), &owner.service);
                }
                Ok(data)
            }
            None => self.ensure_anonymous(owner.id, target),
        }
    }

    fn ensure_anonymous(&self, replica: ReplicaId, target: &str) -> Result<PathBuf, Failure> {
        self.known.check_anonymous(replica)?;
        let dir = self.anonymous_dir(replica, target);
        let files = ensure_dir(dir.join("_data"))?;
        // The directory name cannot distinguish `/a/b` from `/a@b`.
        write(&dir.join(TARGET), &target)?;
        Ok(files)
    }

    /// Derives the directory from the target, so that a restarted container gets the same volume.
    fn anonymous_dir(&self, replica: ReplicaId, target: &str) -> PathBuf {
        let name: String = target
            .trim_matches('/')
            .chars()
            .map(|c| if c == '/' { '@' } else { c })
            .collect();
        self.owned(replica).join(format!("@{name}"))
    }
}

/// Sets the label `key` to a namespace on the volume with this data directory, unless it already has labels.
pub(crate) fn label(data: &Path, key: &str, namespace: &Name) -> Result<(), Failure> {
    let dir = data.parent().unwrap_or(data);
    if dir.join(LABELS).exists() {
        return Ok(());
    }
    settings::write_labels(dir, &BTreeMap::from([(key.to_string(), namespace.to_string())]))
}

fn to_api_error(name: &str, failure: Failure) -> ApiError {
    let code = if failure.retryable {
        ErrorCode::Internal
    } else {
        ErrorCode::Invalid
    };
    ApiError::new(code, format!("volume {name}"), failure.reason)
}

fn normalize(target: &str) -> PathBuf {
    Path::new(target).components().collect()
}

fn permanent_failure(reason: String) -> Failure {
    Failure {
        reason,
        retryable: false,
    }
}

/// I/O errors are retryable, since a full or read-only disk may be fixed.
fn io_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure {
        reason: format!("failed to {action} {}: {error}", path.display()),
        retryable: true,
    }
}

/// Writes a disposable file, which every start writes again.
fn write(path: &Path, value: &impl serde::Serialize) -> Result<(), Failure> {
    let text = serde_json::to_vec(value).unwrap_or_default();
    write_disposable(path, &text).map_err(|error| io_failure("write", path, &error))
}

fn timestamp(time: SystemTime) -> Timestamp {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Timestamp(u64::try_from(since).unwrap_or(u64::MAX))
}

/// Creates a missing directory with the mode of a new volume, whatever the umask is.
fn ensure_dir(path: PathBuf) -> Result<PathBuf, Failure> {
    let create = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        match fs::create_dir(&path) {
            Ok(()) => fs::set_permissions(&path, fs::Permissions::from_mode(0o755)),
            Err(_) if path.is_dir() => Ok(()),
            Err(error) => Err(error),
        }
    };
    create().map_err(|error| io_failure("create volume", &path, &error))?;
    Ok(path)
}

#[async_trait]
impl Volumes for LocalVolumes {
    async fn ensure(
        &self,
        owner: &VolumeOwner,
        mounts: &[Mount],
        image: &ImageConfig,
    ) -> Result<Vec<ReadyMount>, Failure> {
        let owner = owner.clone();
        let mounts = mounts.to_vec();
        let volumes = image.volumes.clone();
        let has_volumes = !volumes.is_empty()
            || mounts
                .iter()
                .any(|mount| matches!(mount.kind, MountKind::Volume { .. }));
        let ready = move |own: &Self| own.ready(&owner, &mounts, &volumes);
        if has_volumes {
            self.change(ready).await
        } else {
            self.run(ready).await
        }
    }

    async fn ensure_shared(&self, replica: ReplicaId, volume: SharedVolume) -> Result<PathBuf, Failure> {
        let dir = self.shared_dir(replica);
        let mounts = Arc::clone(&self.mounts);
        blocking(move || ephemeral::ensure(&dir, &mounts, replica, &volume)).await
    }

    async fn mount_image(&self, layers: Vec<PathBuf>, subpath: Option<String>) -> Result<ReadySource, Failure> {
        let mounts = Arc::clone(&self.mounts);
        blocking(move || image::source(&mounts, &layers, subpath.as_deref())).await
    }

    async fn release_shared(&self, replica: ReplicaId) {
        let dir = self.shared_dir(replica);
        let mounts = Arc::clone(&self.mounts);
        blocking(move || ephemeral::unmount_all(&dir, &mounts, replica)).await
    }

    async fn discard_anonymous(&self, container: ReplicaId) -> Result<(), Failure> {
        let dir = self.owned(container);
        blocking(move || gantry_sys::tree::remove_if_exists(&dir).map_err(|error| io_failure("remove", &dir, &error)))
            .await
    }

    async fn remove(&self, replica: ReplicaId) -> Result<(), ApiError> {
        let remove = move |own: &Self| {
            let shared = own.shared_dir(replica);
            ephemeral::unmount_all(&shared, &own.mounts, replica);
            [own.owned(replica), shared].iter().try_for_each(|dir| {
                gantry_sys::tree::remove_if_exists(dir).map_err(|error| {
                    let reason = format!("failed to remove the volumes in {}: {error}", dir.display());
                    ApiError::internal(format!("replica {replica}"), reason)
                })
            })
        };
        self.run(remove).await
    }

    async fn retain_anonymous(&self, replica: ReplicaId) -> Result<(), ApiError> {
        self.run(move |own| own.convert_anonymous(replica).map(drop)).await
    }

    async fn delete_anonymous(&self, owner: ReplicaId) -> Result<(), ApiError> {
        let delete = move |own: &Self| {
            // A cron job would leave an empty copy every minute.
            for volume in fs::read_dir(own.owned(owner)).into_iter().flatten().flatten() {
                let is_own = volume.file_type().is_ok_and(|kind| kind.is_dir());
                if is_own && fs::remove_dir(volume.path().join("_data")).is_ok() {
                    let _ = gantry_sys::tree::remove_all(volume.path());
                }
            }
            for name in own.convert_anonymous(owner)? {
                own.delete_named(&name)
                    .map_err(|failure| to_api_error(&name, failure))?;
            }
            Ok(())
        };
        self.change(delete).await
    }

    async fn share(&self, owner: ReplicaId, target: String) -> Result<String, ApiError> {
        self.run(move |own| {
            own.share_anonymous(owner, &target)
                .map_err(|failure| to_api_error(&target, failure))
        })
        .await
    }

    fn check_present(&self, name: &str) -> Result<(), Failure> {
        self.known.check(name)
    }

    fn anonymous(&self, owner: ReplicaId) -> Vec<AnonymousVolume> {
        let own = fs::read_dir(self.owned(owner)).into_iter().flatten().flatten();
        let volume = |entry: fs::DirEntry| {
            let shared = fs::read_link(entry.path()).ok();
            let dir = shared.clone().unwrap_or_else(|| entry.path());
            let target = fs::read(dir.join(TARGET)).ok();
            let target = target.and_then(|text| serde_json::from_slice(&text).ok());
            // The file is missing if the agent stopped between creating the directory and writing it.
            let by_name = || Some(entry.file_name().to_str()?.replace('@', "/"));
            Some(AnonymousVolume {
                target: target.or_else(by_name)?,
                path: dir.join("_data").to_string_lossy().into_owned(),
                name: shared.and_then(|shared| Some(shared.file_name()?.to_string_lossy().into_owned())),
            })
        };
        let mut volumes: Vec<AnonymousVolume> = own.filter_map(volume).collect();
        volumes.sort_by(|first, other| first.target.cmp(&other.target));
        volumes
    }

    fn shared(&self, owner: ReplicaId) -> Vec<String> {
        let own = self.anonymous(owner).into_iter();
        own.filter_map(|volume| volume.name).collect()
    }

    async fn delete(&self, name: String) -> Result<Option<String>, ApiError> {
        self.manage(name, Self::delete_named).await
    }

    async fn discard(&self, name: String) -> Result<(), ApiError> {
        self.manage(name, Self::discard_named).await
    }
}
