//! Puts the log and the volumes of a container where log shippers and backup tools look for them; see [`crate::kubelet_dirs`].
//!
//! **Invariant:** a failure here is a warning on the replica, and never keeps a container from starting.

use std::path::Path;
use std::sync::Arc;

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::{Container, MountKind};
use gantry_model::{ApiError, Name};

use crate::data_dir::Record;
use crate::drivers::{LaunchSpec, ReadyMount, ReadySource};
use crate::host::blocking;
use crate::kubelet_dirs::pods::{PodDir, VolumePlugin};
use crate::node::context::Shared;

/// A container that is about to start.
pub(super) struct PodFiles {
    item: ReplicaAssignment,
    container: Name,
    restarts: u32,
}

impl PodFiles {
    pub(super) fn of(record: &Record, index: usize) -> Self {
        Self {
            item: record.item.clone(),
            container: record.container(index).0.name.clone(),
            restarts: record.machine.containers()[index].restarts_scheduled(),
        }
    }

    /// Creates the files and mounts, and returns `launch` with the path of the log.
    pub(super) async fn create(self, shared: &Arc<Shared>, mut launch: Arc<LaunchSpec>) -> Arc<LaunchSpec> {
        let id = self.item.id;
        let Some(pod) = shared.kubelet_dirs.pod_dir(&self.item) else {
            if let Some(reason) = shared.kubelet_dirs.refusal()
                && let Some(path) = launch
                    .mounts
                    .iter()
                    .filter_map(source_of)
                    .find(|path| is_kubelet_path(path))
            {
                shared.outbox.warn(
                    id,
                    format!("the pods of this node are not in {}: {reason}", path.display()),
                );
            }
            return launch;
        };
        let shared = Arc::clone(shared);
        blocking(move || {
            if let Err(error) = self.create_in(&pod, &shared, Arc::make_mut(&mut launch)) {
                shared.outbox.warn(
                    id,
                    format!("log shippers or backup tools will miss its files: {}", error.reason),
                );
            }
            launch
        })
        .await
    }

    fn create_in(&self, pod: &PodDir, shared: &Shared, launch: &mut LaunchSpec) -> Result<(), ApiError> {
        let dirs = &shared.kubelet_dirs;
        pod.create(&shared.disk.replica(self.item.id))?;
        let mounted = self.mount_volumes(pod, &dirs.root(), &launch.mounts);
        launch.options.pod_log = Some(dirs.create_log(&self.item, &self.container, self.restarts)?);
        mounted
    }

    fn mount_volumes(&self, pod: &PodDir, root: &Path, mounts: &[ReadyMount]) -> Result<(), ApiError> {
        let container = self.item.spec.template.get(self.container.as_str());
        let Some(container) = container.filter(|_| self.item.spec.behavior.claimed_volumes()) else {
            return Ok(());
        };
        for mount in mounts {
            // The volume of a CSI driver is there already.
            if let Some(source) = source_of(mount).filter(|source| !source.starts_with(root))
                && let Some((plugin, name)) = volume_at(&self.item, container, &mount.target)
                && !name.contains('/')
                && source.is_dir()
            {
                pod.mount_volume(plugin, name, source)?;
            }
        }
        Ok(())
    }
}

/// Unmounts the volumes of a replica that has ended.
pub(super) async fn release(shared: &Shared, item: &ReplicaAssignment) -> Result<(), ApiError> {
    let pod = shared.kubelet_dirs.pod_dir(item);
    let Some(pod) = pod.filter(|_| item.spec.behavior.claimed_volumes()) else {
        return Ok(());
    };
    let replica = shared.disk.replica(item.id);
    blocking(move || {
        if pod.belongs_to(&replica) {
            pod.unmount_volumes()
        } else {
            Ok(())
        }
    })
    .await
}

/// Returns the kubelet's plugin and name for the volume at a mount target, if it holds data. Projected volumes, which backup tools skip,
/// would add a mount to every pod.
fn volume_at<'a>(
    item: &'a ReplicaAssignment,
    container: &'a Container,
    target: &str,
) -> Option<(VolumePlugin, &'a str)> {
    if let Some(mount) = container.shared_mounts.iter().find(|mount| mount.target == target) {
        let name = mount.volume.as_str();
        // Only the volumes that the pod does not declare, such as that of `/dev/shm`, have a dot in their names.
        let is_empty_dir = item.spec.template.volume(&mount.volume)?.projection.is_none() && !name.contains('.');
        return is_empty_dir.then_some((VolumePlugin::EmptyDir, name));
    }
    let kind = &container.spec.mounts.iter().find(|mount| mount.target == target)?.kind;
    if let MountKind::Volume {
        name: Some(name),
        device: Some(device),
        ..
    } = kind
    {
        return (device.kind == "nfs").then_some((VolumePlugin::Nfs, name.as_str()));
    }
    let volume = item.slot.volume_name(kind.node_name()?);
    let name = item.pod_names()?.persistent_volumes.get(&volume)?;
    Some((VolumePlugin::Local, name.as_str()))
}

/// Returns the whole volume, also if only a part of it is mounted.
fn source_of(mount: &ReadyMount) -> Option<&Path> {
    match &mount.source {
        ReadySource::Bind { path, .. } | ReadySource::Volume { path, .. } => Some(path),
        ReadySource::Tmpfs { .. } => None,
    }
}

fn is_kubelet_path(path: &Path) -> bool {
    let dirs = ["/var/lib/kubelet", "/var/log/pods", "/var/log/containers"];
    path == Path::new("/var/log") || dirs.iter().any(|dir| path.starts_with(dir))
}
