//! The preparation that only the containers of Kubernetes pods need, and the updates of their projected volumes.
//!
//! **Invariant:** a projected volume that has files keeps them while one of its sources is missing.

mod mounts;
mod projected;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use gantry_lifecycle::Failure;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::limits::{MOUNTED_BYTES_MAX, PATH_BYTES_MAX};
use gantry_model::spec::{Container, ContainerSpec, MountKind, PodContainer, PodSettings, SubPath, expand_variables};
use gantry_model::{DurationMs, Name};
use gantry_sys::path::Kind;
use tokio::sync::{Mutex, watch};

use super::prepare::PrepareError;
use crate::drivers::volumes::open_if_unused;
use crate::drivers::{ReadyMount, ReadySource};
use crate::host::blocking;
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;
use crate::node::pod_tokens::Tokens;
use projected::ProjectedVolume;
use values::{Values, resolve_user};

/// Interval at which a blocked container or a failed update is retried, for causes that no assignment changes.
pub(super) const RETRY_INTERVAL: DurationMs = DurationMs::secs(5);

/// The memory of a pod's projected volumes above which they get no new version. It includes partly filled pages, and the versions that
/// are kept for a missing source or a `subPath`.
const PROJECTED_BYTES_MAX: u64 = 3 * MOUNTED_BYTES_MAX as u64;

/// A pod, with the node's assignments at one moment.
pub(super) struct Pod<'a> {
    shared: &'a Shared,
    item: &'a ReplicaAssignment,
    settings: &'a PodSettings,
    view: Arc<ClusterView>,
    tokens: Arc<Tokens>,
    knows_secrets: bool,
}

/// What is left to do for one mount of a container.
struct MountSteps {
    subpath: Option<PathBuf>,
    is_claim: bool,
    is_projected: bool,
}

impl<'a> Pod<'a> {
    /// Returns `None` for a replica that is no pod.
    pub(super) fn of(shared: &'a Shared, item: &'a ReplicaAssignment) -> Option<Self> {
        let settings = item.spec.template.pod.as_deref()?;
        // Read first, because the view is stored before this is set.
        let has_set = *shared.pod_data.borrow();
        Some(Self {
            shared,
            item,
            settings,
            view: shared.cluster_view.load_full(),
            tokens: shared.pod_tokens.of(item.id),
            knows_secrets: has_set || !shared.lease.is_first(),
        })
    }

    /// Waits for the first request of the tokens, unless the volumes still have earlier ones.
    pub(super) async fn wait_for_tokens(&self) -> Result<(), Failure> {
        for (name, projection) in &self.settings.projections {
            if self.tokens.is_empty() && projection.files.iter().any(|file| file.source.token().is_some()) {
                let path = self.shared_volume(name).await?;
                if !blocking(move || ProjectedVolume::open(&path).is_ok_and(|volume| volume.has_files())).await {
                    self.shared.pod_tokens.wait_for_first(self.item.id).await;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Prepares the sources of a container's shared mounts and host paths.
    pub(super) async fn prepare_sources(&self, container: &Container) -> Result<(), PrepareError> {
        let room = self.check_room().await?;
        for mount in container.shared_mounts.iter() {
            let path = self.shared_volume(&mount.volume).await?;
            let is_projected = self.settings.projections.contains_key(&mount.volume);
            if let Some(group) = self.settings.fs_group.filter(|_| !is_projected) {
                let volume = path.clone();
                let target = &mount.target;
                let changed = blocking(move || mounts::set_group(&volume, group)).await;
                changed.map_err(|error| failure(format!("failed to change the group of {target}: {error}")))?;
            }
            self.project(&mount.volume, path, &room).await?;
        }
        let types = self.settings.containers.get(&container.name);
        for mount in &container.spec.mounts {
            let required = types.and_then(|settings| settings.host_path_types.get(&mount.target));
            if let (MountKind::Bind { source, .. }, Some(&required)) = (&mount.kind, required) {
                let path = PathBuf::from(source);
                let checked = blocking(move || mounts::check_host_path(&path, required)).await;
                checked.map_err(|error| PrepareError::Blocked(format!("host path {source}: {error}")))?;
            }
        }
        Ok(())
    }

    /// Resolves the variables and the user in `spec`, and completes the container's mounts.
    pub(super) async fn complete(
        &self,
        container: &Container,
        spec: &mut ContainerSpec,
        image_user: &str,
        mut mounts: Vec<ReadyMount>,
    ) -> Result<Vec<ReadyMount>, PrepareError> {
        let defaults = PodContainer::default();
        let settings = self.settings.containers.get(&container.name).unwrap_or(&defaults);
        resolve_user(settings, spec, image_user).map_err(PrepareError::Blocked)?;
        let resolved = self.values().resolve_process(settings, spec);
        resolved.map_err(PrepareError::Blocked)?;
        let mut steps = Vec::new();
        for mount in &mounts {
            let subpath = settings.sub_paths.get(&mount.target);
            let subpath = subpath.map(|path| expand_subpath(path, spec)).transpose();
            steps.push(self.steps(container, &mount.target, subpath.map_err(PrepareError::Blocked)?));
        }
        let group = self.settings.fs_group;
        let name = container.name.clone();
        let completed = blocking(move || complete_mounts(&mut mounts, &steps, group, &name).map(|()| mounts));
        completed.await.map_err(PrepareError::Blocked)
    }

    fn steps(&self, container: &Container, target: &str, subpath: Option<PathBuf>) -> MountSteps {
        let own = container.spec.mounts.iter().find(|mount| mount.target == target);
        let shared = container.shared_mounts.iter().find(|mount| mount.target == target);
        // An external volume may be a directory of the host.
        let is_claim = self.item.spec.external_volumes.is_empty()
            && own.is_some_and(|mount| matches!(mount.kind, MountKind::Volume { device: None, .. }));
        MountSteps {
            subpath,
            is_claim,
            is_projected: shared.is_some_and(|mount| self.settings.projections.contains_key(&mount.volume)),
        }
    }

    fn values(&self) -> Values<'_> {
        Values {
            item: self.item,
            pod: self.settings,
            view: &self.view,
            tokens: &self.tokens,
            knows_secrets: self.knows_secrets,
        }
    }

    async fn shared_volume(&self, name: &Name) -> Result<PathBuf, Failure> {
        let declared = self
            .item
            .spec
            .template
            .volumes
            .iter()
            .find(|volume| volume.name == *name);
        let volume = declared.ok_or_else(|| failure(format!("shared volume '{name}' is not declared")))?;
        let volumes = &self.shared.drivers.volumes;
        volumes.ensure_shared(self.item.id, volume.clone()).await
    }

    /// Returns the reason, if any, why the current files must not be written to the projected volumes.
    async fn check_room(&self) -> Result<Result<(), String>, Failure> {
        let mut used = 0;
        for name in self.settings.projections.keys() {
            let path = self.shared_volume(name).await?;
            let measured = blocking(move || ProjectedVolume::open(&path)?.used_bytes()).await;
            used += measured.map_err(|error| failure(format!("failed to read the size of volume {name}: {error}")))?;
        }
        if used > PROJECTED_BYTES_MAX {
            let limit = PROJECTED_BYTES_MAX >> 20;
            return Ok(Err(format!(
                "earlier files of the pod's volumes take more than {limit} MiB: replace the pod"
            )));
        }
        Ok(self.values().check_size())
    }

    /// Writes the current files of a volume, if it is projected and there is `room`.
    async fn project(&self, name: &Name, path: PathBuf, room: &Result<(), String>) -> Result<(), PrepareError> {
        let Some(projection) = self.settings.projections.get(name) else {
            return Ok(());
        };
        let version = self.values().version(projection);
        let files = room.clone().and_then(|()| self.values().files(projection));
        let group = self.settings.fs_group;
        let missing = blocking(move || -> io::Result<Option<String>> {
            let volume = ProjectedVolume::open(&path)?;
            match files {
                Ok(files) => volume.update(version, &files, group).map(|()| None),
                Err(reason) => Ok(Some(reason).filter(|_| !volume.has_files())),
            }
        });
        let missing = missing.await;
        let missing = missing.map_err(|error| failure(format!("failed to write volume {name}: {error}")))?;
        missing.map_or(Ok(()), |reason| Err(PrepareError::Blocked(reason)))
    }

    /// Updates the volumes whose version differs from that in `written`. Returns whether none failed.
    async fn update_volumes(&self, written: &mut BTreeMap<Name, u64>) -> bool {
        let mut outdated = Vec::new();
        for (name, projection) in &self.settings.projections {
            let version = self.values().version(projection);
            if written.get(name) != Some(&version) {
                outdated.push((name, version));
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
            self.shared
                .outbox
                .warn(self.item.id, format!("volumes are not updated: {reason}"));
            return true;
        }
        let mut is_complete = true;
        for (name, version) in outdated {
            let update = async { self.project(name, self.shared_volume(name).await?, &room).await };
            match update.await {
                Ok(()) | Err(PrepareError::Blocked(_)) => drop(written.insert(name.clone(), version)),
                Err(PrepareError::Failed(failure)) => {
                    self.shared.outbox.warn(self.item.id, failure.reason);
                    is_complete = false;
                }
            }
        }
        is_complete
    }
}

/// Renews the tokens of a pod, and updates its projected volumes with them and whenever `changes` does.
/// `lock` excludes the preparation of its containers.
pub(super) async fn follow_changes(
    shared: &Shared,
    item: &ReplicaAssignment,
    mut changes: watch::Receiver<bool>,
    lock: &Mutex<()>,
) {
    let mut written = BTreeMap::new();
    let mounts_token = item.spec.template.pod.as_ref().is_some_and(|pod| pod.mounts_token());
    let mut renew_at = mounts_token.then(|| shared.clock.now());
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = shared.clock.sleep_until(renew_at) => {}
        }
        // Without the lock, so that containers restart while no server responds.
        renew_at = shared
            .pod_tokens
            .renew(item, &shared.cluster_view, &shared.clock, &shared.outbox)
            .await;
        let has_set = *changes.borrow();
        if !has_set {
            continue;
        }
        let guard = lock.lock().await;
        let Some(pod) = Pod::of(shared, item) else { return };
        let is_complete = pod.update_volumes(&mut written).await;
        drop(guard);
        if !is_complete {
            tokio::time::sleep(RETRY_INTERVAL.to_std()).await;
            changes.mark_changed();
        }
    }
}

fn expand_subpath(subpath: &SubPath, spec: &ContainerSpec) -> Result<PathBuf, String> {
    if !subpath.expand {
        return Ok(PathBuf::from(&subpath.path));
    }
    let value = |name: &str| spec.environment.get(name)?.as_deref().filter(|text| !text.is_empty());
    let mut names = subpath.path.split("$(").skip(1).filter_map(|rest| rest.split_once(')'));
    if let Some((name, _)) = names.find(|(name, _)| value(name).is_none()) {
        return Err(format!("variable {name} of subPathExpr has no value"));
    }
    let expanded = expand_variables(&subpath.path, value, PATH_BYTES_MAX).map(PathBuf::from);
    expanded.ok_or_else(|| format!("subPathExpr expands to more than {PATH_BYTES_MAX} bytes"))
}

fn complete_mounts(
    all: &mut [ReadyMount],
    steps: &[MountSteps],
    group: Option<u32>,
    container: &Name,
) -> Result<(), String> {
    for (mount, steps) in all.iter_mut().zip(steps) {
        let completed = complete_mount(mount, steps, group, container);
        completed.map_err(|error| format!("failed to prepare the mount at {}: {error}", mount.target))?;
    }
    for (outer, _) in all.iter().zip(steps).filter(|(_, steps)| steps.is_projected) {
        let created = mounts::create_mount_points(outer, all);
        created.map_err(|error| format!("failed to create a mount point in {}: {error}", outer.target))?;
    }
    Ok(())
}

fn complete_mount(mount: &mut ReadyMount, steps: &MountSteps, group: Option<u32>, container: &Name) -> io::Result<()> {
    if let (ReadySource::Volume { path, .. }, true) = (&mount.source, steps.is_claim) {
        open_if_unused(path)?;
        group.map_or(Ok(()), |group| mounts::set_group(path, group))?;
    }
    let Some(subpath) = steps.subpath.as_deref() else {
        return Ok(());
    };
    mounts::select_subpath(mount, subpath)?;
    match &mount.source {
        ReadySource::Volume { path, .. } if steps.is_projected && mounts::source_kind(mount)? == Kind::Directory => {
            ProjectedVolume::open(path)?.retain_for(container.as_str())
        }
        ReadySource::Volume { .. } | ReadySource::Bind { .. } | ReadySource::Tmpfs { .. } => Ok(()),
    }
}

fn failure(reason: String) -> Failure {
    Failure {
        reason,
        retryable: true,
    }
}
