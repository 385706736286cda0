//! The steps around the volume driver: the shared volumes of a replica with their projected files, host path types, `fs_group` and
//! subpaths.
//!
//! **Invariant:** a projected volume that has files keeps them while one of its sources is missing.

mod csi;
mod paths;
mod projected;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use gantry_lifecycle::Failure;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::limits::MOUNTED_BYTES_MAX;
use gantry_model::spec::{Container, ContainerSpec, Mount, MountKind, Projection, SharedVolume, anonymous_prefix};
use gantry_model::{DurationMs, Name};
use gantry_sys::path::Kind;
use tokio::sync::{Mutex, watch};

use super::error::PrepareError;
use super::joins::retry;
use super::values::{SizeError, ValueError, Values};
use crate::csi::Publication;
use crate::drivers::volumes::{check_subpath, name_on_node, open_if_unused};
use crate::drivers::{ReadyMount, ReadySource};
use crate::host::{blocking, blocking_in_start_turn};
use crate::node::context::Shared;
pub(super) use csi::CsiMounts;
use projected::ProjectedVolume;

/// Interval at which a blocked container or a failed update is retried, for causes that no assignment changes.
pub(super) const RETRY_INTERVAL: DurationMs = DurationMs::secs(5);

/// The memory of a replica's projected volumes above which they get no new version. It includes partly filled pages, and the versions that
/// are kept for a missing source or a `subPath`.
const PROJECTED_BYTES_MAX: u64 = 3 * MOUNTED_BYTES_MAX as u64;

/// The shared volumes of a replica, with the node's assignments at one moment.
struct SharedVolumes<'a> {
    shared: &'a Shared,
    item: &'a ReplicaAssignment,
    values: Values<'a>,
}

/// What is left to do for the mounts of a container once the driver has resolved their sources.
pub(super) struct MountSteps {
    namespace: Name,
    container: Name,
    /// By mount target; only those with a step.
    mounts: BTreeMap<String, Steps>,
    group: Option<u32>,
    /// The replica's directory, if the group is applied once per replica instead of once per volume.
    group_records: Option<PathBuf>,
    create_subpaths: bool,
}

struct Steps {
    subpath: Option<String>,
    /// Whether the mount is of a directory whose group and mode may change.
    sets_access: bool,
    /// Whether it is a provisioned volume, which every user may write to at first.
    is_claimed: bool,
    is_projected: bool,
}

/// Creates the shared volumes that a container mounts, writes their files, and returns their mounts as bind mounts.
pub(super) async fn prepare_shared(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &Container,
) -> Result<Vec<Mount>, PrepareError> {
    SharedVolumes::current(shared, item).wait_for_tokens().await?;
    let volumes = SharedVolumes::current(shared, item);
    let room = volumes.check_room().await?;
    let mut mounts = Vec::new();
    let mut prepared = BTreeSet::new();
    for mount in container.shared_mounts.iter() {
        let volume = item.spec.template.volume(&mount.volume).ok_or_else(|| Failure {
            reason: format!("shared volume '{}' is not declared", mount.volume),
            retryable: false,
        })?;
        let path = match Publication::of_inline(&shared.kubelet_dirs.root(), item, volume) {
            Some(publication) => publication.target,
            None => volumes.ensure(volume).await?,
        };
        let mut kind = MountKind::bind(path.to_string_lossy().into_owned(), false);
        let is_first = volume.csi.is_none() && prepared.insert(&volume.name);
        if is_first && let Some(projection) = &volume.projection {
            volumes.project(volume, projection, &room).await?;
        } else if is_first && let Some(group) = item.spec.template.fs_group {
            let changed =
                blocking_in_start_turn(Some(item.namespace.clone()), move || paths::set_group(&path, group)).await;
            changed.map_err(|error| retry(format!("failed to change the group of {}: {error}", mount.target)))?;
        }
        if let Some(subpath) = kind.subpath_mut() {
            subpath.clone_from(&mount.subpath);
        }
        mounts.push(Mount {
            target: mount.target.clone(),
            read_only: mount.read_only,
            kind,
        });
    }
    Ok(mounts)
}

/// Makes a container wait while one of its volumes is missing from the disk, or one of the anonymous volumes of its slot.
pub(super) fn check_present(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &ContainerSpec,
) -> Result<(), PrepareError> {
    let local_name = |mount: &Mount| match &mount.kind {
        MountKind::Volume {
            name,
            node_name,
            device: None,
            ..
        } => name_on_node(Some(&item.namespace), name.as_ref(), node_name.as_deref()),
        MountKind::Volume { .. } | MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    };
    let mut names: Vec<String> = container.mounts.iter().filter_map(local_name).collect();
    for missing in &shared.dynamic_info.borrow().missing_volumes {
        if missing.starts_with(&anonymous_prefix(item.service, item.slot)) {
            names.push(missing.clone());
        }
    }
    let checked = names
        .iter()
        .try_for_each(|name| shared.drivers.volumes.check_present(name));
    checked.map_err(|failure| PrepareError::Unmounted(failure.reason))
}

/// Checks the type of each bind source that must have one.
pub(super) async fn check_host_paths(mounts: &[Mount]) -> Result<(), PrepareError> {
    for mount in mounts {
        if let MountKind::Bind { source, path_type, .. } = &mount.kind
            && let Some(required) = *path_type
        {
            let path = PathBuf::from(source);
            let checked = blocking(move || paths::check_host_path(&path, required)).await;
            checked.map_err(|error| {
                PrepareError::Unmounted(format!("hostPath type check failed for {source}: {error}"))
            })?;
        }
    }
    Ok(())
}

impl<'a> SharedVolumes<'a> {
    fn current(shared: &'a Shared, item: &'a ReplicaAssignment) -> Self {
        let values = Values::current(shared, item);
        Self { shared, item, values }
    }

    fn projected(&self) -> Vec<(&'a SharedVolume, &'a Projection)> {
        let volumes = self.item.spec.template.volumes.iter();
        volumes
            .filter_map(|volume| Some((volume, volume.projection.as_ref()?)))
            .collect()
    }

    async fn ensure(&self, volume: &SharedVolume) -> Result<PathBuf, Failure> {
        let volumes = &self.shared.drivers.volumes;
        volumes.ensure_shared(self.item.id, volume.clone()).await
    }

    /// Waits for the first request of the tokens, unless the volumes still have earlier ones.
    async fn wait_for_tokens(&self) -> Result<(), Failure> {
        let tokens = &self.shared.pod_tokens;
        for (volume, projection) in self.projected() {
            if tokens.of(self.item.id).is_empty() && projection.files.iter().any(|file| file.source.token().is_some()) {
                let path = self.ensure(volume).await?;
                if !blocking(move || ProjectedVolume::open(&path).is_ok_and(|volume| volume.has_files())).await {
                    tokens.wait_for_first(self.item.id).await;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the reason, if any, why the current files must not be written to the projected volumes.
    async fn check_room(&self) -> Result<Result<(), SizeError>, Failure> {
        let mut used = 0;
        for (volume, _) in self.projected() {
            let name = &volume.name;
            let path = self.ensure(volume).await?;
            let measured = blocking(move || ProjectedVolume::open(&path)?.used_bytes()).await;
            used += measured.map_err(|error| retry(format!("failed to read the size of volume {name}: {error}")))?;
        }
        if used > PROJECTED_BYTES_MAX {
            let limit_mib = PROJECTED_BYTES_MAX >> 20;
            return Ok(Err(SizeError::Earlier { limit_mib }));
        }
        Ok(self.values.check_size())
    }

    /// Writes the current files of a projected volume, if there is `room`.
    async fn project(
        &self,
        volume: &SharedVolume,
        projection: &Projection,
        room: &Result<(), SizeError>,
    ) -> Result<(), PrepareError> {
        let name = &volume.name;
        let path = self.ensure(volume).await?;
        let files = room
            .clone()
            .map_err(ValueError::Size)
            .and_then(|()| self.values.files(projection))
            .map(|files| (self.values.version(projection), files));
        let group = self.item.spec.template.fs_group;
        let missing = blocking(move || -> io::Result<Option<ValueError>> {
            let volume = ProjectedVolume::open(&path)?;
            match files {
                Ok((version, files)) => volume.update(version, &files, group).map(|()| None),
                Err(reason) => Ok((!volume.has_files()).then_some(reason)),
            }
        });
        let missing = missing.await;
        let missing = missing.map_err(|error| retry(format!("failed to write volume {name}: {error}")))?;
        missing.map_or(Ok(()), |reason| {
            Err(PrepareError::Unmounted(format!("volume {name}: {reason}")))
        })
    }

    fn warn_of_size(&self, reason: &SizeError) {
        let message = format!("volumes are not updated: {reason}");
        self.shared.outbox.warn(self.item.id, message);
    }

    /// Updates the volumes whose version differs from that in `written`. Returns whether none failed.
    async fn update_volumes(&self, written: &mut BTreeMap<Name, u64>) -> bool {
        // First, because this also bounds the time that the versions take.
        if let Err(reason) = self.values.check_size() {
            self.warn_of_size(&reason);
            return true;
        }
        let mut outdated = Vec::new();
        for (volume, projection) in self.projected() {
            let version = self.values.version(projection);
            if written.get(&volume.name) != Some(&version) {
                outdated.push((volume, projection, version));
            }
        }
        if outdated.is_empty() {
            return true;
        }
        let room = match self.check_room().await {
            Ok(room) => room,
            Err(failure) => {
                self.shared.outbox.warn(self.item.id, failure.reason);
                return false;
            }
        };
        // No retry: only a change of a source can make room.
        if let Err(reason) = &room {
            self.warn_of_size(reason);
            return true;
        }
        let mut is_complete = true;
        for (volume, projection, version) in outdated {
            match self.project(volume, projection, &room).await {
                Ok(()) | Err(PrepareError::Blocked(_) | PrepareError::Unmounted(_)) => {
                    written.insert(volume.name.clone(), version);
                }
                Err(PrepareError::Failed(failure)) => {
                    self.shared.outbox.warn(self.item.id, failure.reason);
                    is_complete = false;
                }
            }
        }
        is_complete
    }
}

/// Renews the tokens of a replica, and updates its projected volumes with them and whenever `changes` does.
/// `lock` excludes the preparation of its containers.
pub(super) async fn follow_changes(
    shared: &Shared,
    mut item: ReplicaAssignment,
    mut changes: watch::Receiver<bool>,
    lock: &Mutex<()>,
) {
    let mut written = BTreeMap::new();
    let mounts_token = !item.spec.template.tokens().is_empty();
    let mut renew_at = mounts_token.then(|| shared.clock.now());
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = shared.clock.sleep_until(renew_at) => {}
        }
        let latest = shared.cluster_view.load().pod(item.id).cloned();
        if let Some(pod) = latest.filter(|pod| !pod.ephemeral_volumes.is_empty()) {
            item.update_containers(pod);
        }
        // Without the lock, so that containers restart while no server responds.
        renew_at = shared
            .pod_tokens
            .renew(&item, &shared.cluster_view, &shared.clock, &shared.outbox)
            .await;
        let has_set = *changes.borrow();
        if !has_set {
            continue;
        }
        let guard = lock.lock().await;
        let is_complete = SharedVolumes::current(shared, &item).update_volumes(&mut written).await;
        drop(guard);
        if !is_complete {
            tokio::time::sleep(RETRY_INTERVAL.to_std()).await;
            changes.mark_changed();
        }
    }
}

impl MountSteps {
    /// Takes the subpaths out of `mounts`, so that the driver resolves whole volumes, whose access is set first.
    pub(super) fn take(shared: &Shared, item: &ReplicaAssignment, container: &Container, mounts: &mut [Mount]) -> Self {
        let template = &item.spec.template;
        let is_claimed = item.spec.behavior.claimed_volumes();
        // An external volume may be a directory of the host.
        let sets_access = (is_claimed || template.fs_group.is_some()) && item.spec.external_volumes.is_empty();
        let shared_mounts: BTreeMap<_, _> = container
            .shared_mounts
            .iter()
            .map(|mount| (mount.target.as_str(), mount))
            .collect();
        let mut by_target = BTreeMap::new();
        for mount in mounts {
            let shared_mount = shared_mounts.get(mount.target.as_str());
            let volume = shared_mount.and_then(|shared| template.volume(&shared.volume));
            let subpath = mount.kind.subpath_mut().and_then(Option::take);
            let is_managed = matches!(mount.kind, MountKind::Volume { device: None, .. });
            let mut submitted = item.pod.iter().flat_map(|pod| &pod.submitted_volumes);
            let is_local =
                !mount.read_only && submitted.any(|volume| volume.applies_fs_group && volume.source == mount.kind);
            let steps = Steps {
                subpath,
                sets_access: sets_access && (is_managed || is_local),
                is_claimed: is_claimed && is_managed,
                is_projected: volume.is_some_and(|volume| volume.projection.is_some()),
            };
            if steps.subpath.is_some() || steps.sets_access || steps.is_projected {
                by_target.insert(mount.target.clone(), steps);
            }
        }
        Self {
            namespace: item.namespace.clone(),
            container: container.name.clone(),
            mounts: by_target,
            group: template.fs_group,
            group_records: item
                .spec
                .behavior
                .always_applies_fs_group
                .then(|| shared.disk.replica(item.id)),
            create_subpaths: container.spec.create_subpaths,
        }
    }

    /// Carries out the steps on all mounts of the container.
    pub(super) async fn apply(self, mut mounts: Vec<ReadyMount>) -> Result<Vec<ReadyMount>, PrepareError> {
        if self.mounts.is_empty() {
            return Ok(mounts);
        }
        let sets_group = self.group.is_some() && self.mounts.values().any(|steps| steps.sets_access);
        let namespace = sets_group.then(|| self.namespace.clone());
        blocking_in_start_turn(namespace, move || self.complete_all(&mut mounts).map(|()| mounts)).await
    }

    fn complete_all(&self, all: &mut [ReadyMount]) -> Result<(), PrepareError> {
        for mount in all.iter_mut() {
            if let Some(steps) = self.mounts.get(&mount.target) {
                self.complete(mount, steps)?;
            }
        }
        for outer in all.iter() {
            if self.mounts.get(&outer.target).is_some_and(|steps| steps.is_projected) {
                let blocked = |error| format!("failed to create a mount point in {}: {error}", outer.target);
                paths::create_mount_points(outer, all).map_err(|error| PrepareError::Blocked(blocked(error)))?;
            }
        }
        Ok(())
    }

    fn complete(&self, mount: &mut ReadyMount, steps: &Steps) -> Result<(), PrepareError> {
        let target = mount.target.clone();
        let blocked =
            |error: io::Error| PrepareError::Blocked(format!("failed to prepare the mount at {target}: {error}"));
        let (root, mounted) = match &mount.source {
            ReadySource::Bind { path, .. } => (path.clone(), None),
            ReadySource::Volume { path, mounted, .. } => (path.clone(), mounted.clone()),
            ReadySource::Tmpfs { .. } => return Ok(()),
        };
        if steps.sets_access {
            self.set_access(&root, steps).map_err(blocked)?;
        }
        let Some(subpath) = &steps.subpath else { return Ok(()) };
        if self.create_subpaths {
            let reason = |error| format!("failed to prepare the subPath of the mount at {target}: {error}");
            paths::create_subpath(&root, Path::new(subpath)).map_err(|error| PrepareError::Blocked(reason(error)))?;
        } else {
            check_subpath(&root, subpath).map_err(Failure::from)?;
        }
        mount.source = ReadySource::Volume {
            path: root.clone(),
            subpath: Some(subpath.into()),
            no_copy: true,
            mounted,
        };
        if steps.is_projected && paths::source_kind(mount).map_err(blocked)? == Kind::Directory {
            let volume = ProjectedVolume::open(&root).map_err(blocked)?;
            volume.retain_for(self.container.as_str()).map_err(blocked)?;
        }
        Ok(())
    }

    fn set_access(&self, volume: &Path, steps: &Steps) -> io::Result<()> {
        if steps.is_claimed {
            open_if_unused(volume)?;
        }
        match (self.group, &self.group_records) {
            (Some(group), Some(records)) => paths::set_group_once(volume, group, records),
            (Some(group), None) => paths::set_group(volume, group),
            (None, _) => Ok(()),
        }
    }
}
