//! Turns a container's mounts of CSI volumes into mounts and devices of what their drivers have published.
//!
//! **Invariant:** the driver of local volumes never sees these mounts, so it creates no volume of their name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use std::{fs, io};

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::{Container, ContainerSpec, DeviceSpec, Mount, MountKind, UNUSED_TARGET_PREFIX};

use super::paths;
use crate::csi::Publication;
use crate::drivers::{ReadyMount, ReadySource};
use crate::host::on_own_thread;
use crate::node::context::Shared;
use crate::replica::error::PrepareError;

/// When a replica gets a warning that it still waits for [`FileSteps`]. The kubelet warns of a slow `fsGroup` after the same time.
const SLOW_AFTER: Duration = Duration::from_secs(30);
const SLOW_REASON: &str = "its file system does not respond, or fsGroup is changing many files: check the driver, or set fsGroupChangePolicy to OnRootMismatch";

/// The mounts of CSI volumes in a container.
#[derive(Default)]
pub(in crate::replica) struct CsiMounts {
    /// As the spec had them.
    pub(in crate::replica) taken: Vec<Mount>,
    pub(in crate::replica) ready: Vec<ReadyMount>,
}

/// What is done to the files of a volume before a container mounts it.
struct FileSteps {
    root: PathBuf,
    group: Option<u32>,
    /// The replica's directory, if the group is applied once per replica instead of once per volume.
    group_records: Option<PathBuf>,
    is_populated: bool,
    new_subpath: Option<PathBuf>,
}

impl CsiMounts {
    /// Has the replica's volumes published, takes their mounts out of `spec`, and adds their block devices to it.
    pub(in crate::replica) async fn take(
        shared: &Shared,
        item: &ReplicaAssignment,
        container: &Container,
        spec: &mut ContainerSpec,
    ) -> Result<Self, PrepareError> {
        let mut mounts = Self::default();
        let (sources, publications) = publications(&shared.kubelet_dirs.root(), item, container);
        if publications.is_empty() {
            return Ok(mounts);
        }
        let unused = unused_claims(item, spec);
        let all = sources.iter().zip(&publications);
        let needed: Vec<Publication> = all
            .filter(|(source, _)| !unused.contains(source.as_str()))
            .map(|(_, publication)| publication.clone())
            .collect();
        let published = shared.csi.publish(&needed).await;
        published.map_err(|failure| PrepareError::Unmounted(failure.reason))?;
        for mount in std::mem::take(&mut spec.mounts) {
            let Some(index) = sources
                .iter()
                .position(|source| source_of(&mount) == Some(source.as_str()))
            else {
                spec.mounts.push(mount);
                continue;
            };
            let publication = &publications[index];
            if is_unused(&mount) {
                continue;
            }
            if publication.volume.is_block {
                spec.devices.push(device(&mount, publication));
            } else {
                mounts
                    .ready
                    .push(prepare(shared, item, container, mount.clone(), publication).await?);
            }
            mounts.taken.push(mount);
        }
        Ok(mounts)
    }
}

/// Returns the volumes that a container waits for, and the [source](source_of) by which mounts refer to each. As with the kubelet,
/// those are all volumes of its pod, apart from the [`unused_claims`]. One that an ephemeral container has added delays no other.
fn publications(root: &Path, item: &ReplicaAssignment, container: &Container) -> (Vec<String>, Vec<Publication>) {
    let mut found = Vec::new();
    for volume in item.pod.iter().flat_map(|pod| &pod.submitted_volumes) {
        found.extend(
            Publication::of_claim(root, item, volume).map(|publication| (volume.replaces.clone(), publication)),
        );
    }
    for volume in item.spec.template.volumes.iter() {
        let Some(publication) = Publication::of_inline(root, item, volume) else {
            continue;
        };
        let is_mounted = container.shared_mounts.iter().any(|mount| mount.volume == volume.name);
        let mut added = item.pod.iter().flat_map(|pod| &pod.ephemeral_volumes);
        if is_mounted || added.all(|other| other.name != volume.name) {
            found.push((publication.target.to_string_lossy().into_owned(), publication));
        }
    }
    found.into_iter().unzip()
}

/// Returns the volumes of the claims that the pod only lists. They are not published until a container mounts them, such as an
/// ephemeral one. `starting` has expanded volume names.
fn unused_claims(item: &ReplicaAssignment, starting: &ContainerSpec) -> BTreeSet<String> {
    let mounts = item.spec.containers().flat_map(|container| &container.mounts);
    let listed = mounts.filter(|mount| is_unused(mount)).filter_map(source_of);
    let mut unused: BTreeSet<String> = listed.map(|name| item.slot.volume_name(name)).collect();
    for name in starting
        .mounts
        .iter()
        .filter(|mount| !is_unused(mount))
        .filter_map(source_of)
    {
        unused.remove(name);
    }
    unused
}

fn is_unused(mount: &Mount) -> bool {
    mount.target.starts_with(UNUSED_TARGET_PREFIX)
}

/// Returns the name of a volume, or the path of a bind mount, which is what a shared volume has become.
fn source_of(mount: &Mount) -> Option<&str> {
    match &mount.kind {
        MountKind::Bind { source, .. } => Some(source),
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => mount.kind.node_name(),
    }
}

fn device(mount: &Mount, publication: &Publication) -> DeviceSpec {
    let is_read_only = mount.read_only || publication.is_read_only;
    DeviceSpec {
        source: publication.target.to_string_lossy().into_owned(),
        target: mount.target.clone(),
        permissions: if is_read_only { "r" } else { "rwm" }.to_string(),
    }
}

async fn prepare(
    shared: &Shared,
    item: &ReplicaAssignment,
    container: &Container,
    mut mount: Mount,
    publication: &Publication,
) -> Result<ReadyMount, PrepareError> {
    let subpath = mount.kind.subpath_mut().and_then(Option::take).map(PathBuf::from);
    let copies = matches!(mount.kind, MountKind::Volume { no_copy: false, .. });
    let is_populated = copies && subpath.is_none() && !publication.is_read_only;
    let steps = FileSteps {
        root: publication.target.clone(),
        group: shared.csi.group_to_apply(publication),
        group_records: item
            .spec
            .behavior
            .always_applies_fs_group
            .then(|| shared.disk.replica(item.id)),
        is_populated,
        new_subpath: subpath.clone().filter(|_| container.spec.create_subpaths),
    };
    // A file system that hangs must hold neither a thread of the pool nor a turn of the namespace.
    let mut work = pin!(on_own_thread("csi-files", move || steps.apply()));
    let outcome = tokio::select! {
        outcome = &mut work => outcome,
        () = tokio::time::sleep(SLOW_AFTER) => {
            shared.outbox.warn(item.id, publication.failure(SLOW_REASON).reason);
            work.await
        }
    };
    if let Err(error) = outcome.flatten() {
        let failure = publication.failure(&format!("failed to prepare the mount at {}: {error}", mount.target));
        return Err(PrepareError::Blocked(failure.reason));
    }
    Ok(ReadyMount {
        target: mount.target,
        read_only: mount.read_only || publication.is_read_only,
        source: ReadySource::Volume {
            path: publication.target.clone(),
            subpath,
            no_copy: !is_populated,
            mounted: None,
        },
    })
}

impl FileSteps {
    fn apply(&self) -> io::Result<()> {
        // If the file system hangs, it does so here and not in the start.
        fs::metadata(&self.root)?;
        if self.is_populated && fs::read_dir(&self.root)?.nth(1).is_none() {
            // A new file system has to be as empty as a local volume, for the image's content and for `initdb`.
            drop(fs::remove_dir(self.root.join("lost+found")));
        }
        match (self.group, &self.group_records) {
            (Some(group), Some(records)) => paths::set_group_once(&self.root, group, records)?,
            (Some(group), None) => paths::set_group(&self.root, group)?,
            (None, _) => {}
        }
        let Some(subpath) = &self.new_subpath else {
            return Ok(());
        };
        // Its value is left out, because `subPathExpr` may expand a secret.
        paths::create_subpath(&self.root, subpath).map_err(|error| io::Error::other(format!("subPath: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subpath_that_leaves_the_volume_is_named_as_the_cause() {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("..", volume.path().join("link")).unwrap();
        let steps = FileSteps {
            root: volume.path().to_path_buf(),
            group: None,
            group_records: None,
            is_populated: false,
            new_subpath: Some(PathBuf::from("link")),
        };
        assert_eq!(steps.apply().unwrap_err().to_string(), "subPath: it escapes its volume");
    }

    #[test]
    fn lost_and_found_is_removed_only_from_an_unused_file_system() {
        for (dir, stays) in [("lost+found", false), ("lost+found/12", true), ("base", true)] {
            let volume = tempfile::tempdir().unwrap();
            fs::create_dir(volume.path().join("lost+found")).unwrap();
            fs::create_dir_all(volume.path().join(dir)).unwrap();
            let steps = FileSteps {
                root: volume.path().to_path_buf(),
                group: None,
                group_records: None,
                is_populated: true,
                new_subpath: None,
            };
            steps.apply().unwrap();
            assert_eq!(volume.path().join("lost+found").exists(), stays, "{dir}");
        }
    }
}
