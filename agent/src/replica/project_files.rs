//! Prepares a container's project mounts: a copy of shipped files, and the initial content of seeded volumes.
//!
//! **Invariant:** files reach only the namespace that they were uploaded for.
//! **Invariant:** a copy appears complete or not at all, and never replaces one that exists.

use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use gantry_helper::Helpers;
use gantry_lifecycle::Failure;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::container::LABEL_SEEDED;
use gantry_model::spec::{
    ContainerSpec, Delivery, LABEL_PROJECT_NAMESPACE, Mount, MountKind, PROJECT_CONTENT, ProjectMount, anonymous_prefix,
};
use gantry_model::{Name, ReplicaId};
use gantry_sys::path::{Kind, Resolve, ensure_in_root};
use gantry_sys::tree::remove_all;
use nix::fcntl::OFlag;
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};

use crate::drivers::{ReadyImage, volumes};
use crate::host::tree_copy::CopyTree;
use crate::host::{blocking, blocking_in_turn};
use crate::node::context::Shared;

/// Installs the project files of the container `id`, and adds a bind mount for each copy.
pub(super) async fn prepare(
    shared: &Shared,
    item: &ReplicaAssignment,
    id: ReplicaId,
    container: &mut ContainerSpec,
) -> Result<(), Failure> {
    for (index, mount) in container.project_mounts.iter().enumerate() {
        match &mount.delivery {
            Delivery::Copy { target, read_only, .. } => {
                let volume = mount.volume(&anonymous_prefix(item.service, item.slot));
                let path = match volume.filter(|_| item.spec.keeps_anonymous_volumes()) {
                    Some(volume) => install_for_slot(shared, &item.namespace, mount, &volume, id).await?,
                    None => {
                        let path = shared.disk.replica(item.id).join(format!("project/{id}-{index}"));
                        install(shared, &item.namespace, mount, &path, id).await?;
                        path
                    }
                };
                container.mounts.push(Mount {
                    target: target.clone(),
                    read_only: *read_only,
                    kind: MountKind::bind(path.to_string_lossy().into_owned(), false),
                });
            }
            Delivery::Seed { volume, .. } => {
                let name = volumes::name_on_node(Some(&item.namespace), Some(volume), None).unwrap_or_default();
                shared.volume_gate.check(&name)?;
                let data = shared.disk.volume_data(&name);
                install(shared, &item.namespace, mount, &data, id).await?;
                volumes::label(&data, LABEL_SEEDED, &item.namespace)?;
                create_subpaths(&container.mounts, volume, &data)?;
            }
            Delivery::Bind { path, .. } => require_directory(&container.mounts, &mount.source, path)?,
        }
    }
    Ok(())
}

/// Fails if the project directory `directory` at `path`, or a mounted directory below it, has disappeared.
fn require_directory(mounts: &[Mount], directory: &str, path: &str) -> Result<(), Failure> {
    for mount in mounts {
        if let MountKind::Bind {
            source,
            create_host_path: false,
            ..
        } = &mount.kind
            && Path::new(source).starts_with(path)
            && matches!(Path::new(source).try_exists(), Ok(false))
        {
            return Err(Failure {
                reason: format!(
                    "bind source {source} does not exist on this node: mount or restore the project directory {directory}, \
                     or create the source empty to start without its data"
                ),
                retryable: false,
            });
        }
    }
    Ok(())
}

/// Forbids creating a missing bind source as a directory where the image has a file at the target.
pub(super) fn require_file_sources(container: &mut ContainerSpec, image: &ReadyImage) {
    for mount in &mut container.mounts {
        if let MountKind::Bind { create_host_path, .. } = &mut mount.kind
            && *create_host_path
        {
            let found = image.layers.iter().find_map(|layer| inspect(layer, &mount.target).ok());
            *create_host_path = !found.is_some_and(|found| found.is_file());
        }
    }
}

/// Returns the bind sources that do not exist and will be created as directories.
pub(super) fn missing_sources(container: &ContainerSpec) -> Vec<String> {
    let creatable = container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind {
            source,
            create_host_path,
            ..
        } => create_host_path.then_some(source),
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => None,
    });
    creatable
        .filter(|source| !Path::new(source).exists())
        .cloned()
        .collect()
}

fn inspect(layer: &Path, path: &str) -> io::Result<Metadata> {
    let found = Resolve::InRoot.open(File::open(layer)?, Path::new(path), OFlag::O_PATH)?;
    File::from(found).metadata()
}

/// Returns the path of a writable copy, which outlives the replica in a volume of its slot.
async fn install_for_slot(
    shared: &Shared,
    namespace: &Name,
    mount: &ProjectMount,
    volume: &str,
    id: ReplicaId,
) -> Result<PathBuf, Failure> {
    shared.volume_gate.check(volume)?;
    let data = shared.disk.volume_data(volume);
    volumes::shipped::claim(&data, volumes::shipped::Purpose::Copy)?;
    let path = data.join(PROJECT_CONTENT);
    install(shared, namespace, mount, &path, id).await?;
    let recorded = blocking(move || volumes::shipped::record_original(&data)).await;
    recorded.map_err(|error| Failure {
        reason: format!("failed to copy {} on this node: {}", mount.source, error.reason),
        retryable: true,
    })?;
    Ok(path)
}

/// Copies the content of a mount's image to `destination`, unless that exists.
async fn install(
    shared: &Shared,
    namespace: &Name,
    mount: &ProjectMount,
    destination: &Path,
    id: ReplicaId,
) -> Result<(), Failure> {
    if destination.exists() {
        return Ok(());
    }
    let holder = ContainerSpec {
        image: format!("with the files of {}", mount.source),
        image_digest: mount.image().cloned(),
        ..ContainerSpec::default()
    };
    let image = shared.drivers.images.ensure(namespace.as_str(), &holder).await?;
    if image.config.labels.get(LABEL_PROJECT_NAMESPACE).map(String::as_str) != Some(namespace.as_str()) {
        return Err(Failure {
            reason: format!(
                "the image {} was not uploaded for namespace {namespace}: apply the project again",
                holder.image
            ),
            retryable: false,
        });
    }
    let [layer] = &image.layers[..] else {
        return Err(Failure {
            reason: format!("the image {} must have exactly one layer", holder.image),
            retryable: false,
        });
    };
    let source = layer.clone();
    let destination = destination.to_path_buf();
    let owner = namespace.to_string();
    let helpers = shared.drivers.images.helpers(namespace);
    let copied = blocking_in_turn("project files", &owner, move || {
        copy_atomically(&helpers, &source, &destination, id)
    })
    .await;
    copied.map_err(|error| Failure {
        reason: format!("failed to copy {} on this node: {error}", mount.source),
        retryable: true,
    })
}

fn copy_atomically(helpers: &Helpers, layer: &Path, destination: &Path, id: ReplicaId) -> io::Result<()> {
    let content = fs::symlink_metadata(layer.join(PROJECT_CONTENT))?;
    if !content.is_file() && !content.is_dir() {
        return Err(io::Error::other("it is neither a file nor a directory"));
    }
    // Replicas that share a volume may seed it concurrently; the first rename wins.
    let staging = destination.with_file_name(format!("staging-{id}"));
    if staging.exists() {
        remove_all(&staging)?;
    }
    fs::create_dir_all(&staging)?;
    let published = CopyTree::WithMissingTimes
        .copy(helpers, layer, &staging)
        .and_then(|()| publish(&staging.join(PROJECT_CONTENT), destination));
    published.and(remove_all(&staging))
}

/// Flushes a copy to disk before it gets its name, so that a power failure leaves no truncated files.
fn publish(copy: &Path, destination: &Path) -> io::Result<()> {
    let file = File::open(copy)?;
    if file.metadata()?.is_dir() {
        syncfs(&file)?;
    } else {
        file.sync_all()?;
    }
    match renameat_with(CWD, copy, CWD, destination, RenameFlags::NOREPLACE) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Creates the subdirectories of a seeded volume that were added to the manifest after it was seeded.
fn create_subpaths(mounts: &[Mount], volume: &Name, data: &Path) -> Result<(), Failure> {
    for mount in mounts {
        if let MountKind::Volume {
            name,
            subpath: Some(subpath),
            ..
        } = &mount.kind
            && name.as_ref() == Some(volume)
        {
            let create = |root| Ok(ensure_in_root(root, Path::new(subpath), Kind::Directory)?);
            File::open(data).and_then(create).map_err(|error| Failure {
                reason: format!("failed to create '{subpath}' in volume {volume}: {error}"),
                retryable: true,
            })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vanished_project_directory_is_reported_with_its_hint() {
        let project = tempfile::tempdir().expect("temporary directory");
        let path = project.path().join("data").display().to_string();
        let mounts = [Mount {
            target: "/data".to_string(),
            read_only: false,
            kind: MountKind::bind(path.clone(), false),
        }];
        let failure = require_directory(&mounts, "./data", &path).expect_err("it is missing");
        assert!(
            failure.reason.contains("restore the project directory ./data"),
            "{}",
            failure.reason
        );
        fs::create_dir(&path).expect("created");
        assert!(require_directory(&mounts, "./data", &path).is_ok());
    }
}
