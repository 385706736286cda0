//! RPC handlers to list, create and remove this node's named volumes.
//!
//! **Invariant:** a volume is removed only if no container on this node mounts it, running or not, and no replica that
//! may still run does. The volume of a terminated replica is removed only when a user names it explicitly.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use gantry_docker::filter::{LABEL_ANONYMOUS, has_label};
use gantry_model::claim_volumes::claim_of;
use gantry_model::container::{LABEL_SEEDED, Volume};
use gantry_model::spec::{MountKind, VolumeDevice, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, RetiredName, VolumeCopy};
use gantry_model::{ApiError, ByteSize, ErrorCode, Name, ReplicaId, Subject};
use gantry_proto::Convert;
use gantry_proto::api::{
    CreateVolumeRequest, Empty, ListVolumesReply, ListVolumesRequest, LocalVolume, PruneVolumesReply,
    PruneVolumesRequest, RemoveVolumeRequest,
};

use super::super::NodeService;
use crate::drivers::Volumes;
use crate::drivers::volumes::known::KnownVolumes;
use crate::drivers::volumes::{NamedVolume, name_on_node};
use crate::engine::journal::Attributes;
use crate::engine::record::Record;
use crate::host::blocking;
use crate::node::report::NodeDynamicInfo;
use crate::volume_users;

/// Lists all volumes with their users.
pub(super) async fn all(service: &NodeService, sizes: bool) -> Result<Vec<Volume>, ApiError> {
    let named = service.volumes.named(sizes).await;
    let users = volume_users::list(&service.shared, &service.engine)?;
    let view = service.shared.cluster_view.load_full();
    let is_of_service = |volume: &NamedVolume| {
        let name = &volume.name;
        volume.was_used_by_service
            || is_anonymous_volume(name)
            || claim_of(name).is_some()
            || volume.labels.contains_key(LABEL_SEEDED)
            || service.shared.volume_gate.check_unreserved(name).is_err()
            || view.node.iter().any(|node| node.unverified_volumes.contains(name))
            || users.iter().any(|user| user.service.is_some() && user.mounts(name))
    };
    let volume = |named_volume: NamedVolume| Volume {
        is_of_service: is_of_service(&named_volume),
        users: volume_users::names(users.iter().filter(|user| user.mounts(&named_volume.name))),
        containers: volume_users::names(
            users
                .iter()
                .filter(|user| user.service.is_none() && user.mounts(&named_volume.name)),
        ),
        node: service.node.clone(),
        path: named_volume.path.display().to_string(),
        created_at: named_volume.created_at,
        size: named_volume.size.map(ByteSize),
        labels: named_volume.labels,
        device: named_volume.device,
        anonymous: named_volume.anonymous,
        name: named_volume.name,
    };
    Ok(named.into_iter().map(volume).collect())
}

/// Fails if a container mounts the volume, a replica that may still run, or a service when it wakes up.
fn check_unused(service: &NodeService, volume: &str) -> Result<(), ApiError> {
    let view = service.shared.cluster_view.load();
    if let Some(sleeper) = view.node.as_ref().and_then(|node| node.sleeping_volumes.get(volume)) {
        let reason = format!("is mounted by service {sleeper} whenever that is awake");
        return Err(ApiError::conflict(format!("volume {volume}"), reason).hint("stop the service, or delete it"));
    }
    let mut users = volume_users::list(&service.shared, &service.engine)?;
    users.retain(|user| !user.is_terminated && user.mounts(volume));
    if users.is_empty() {
        return Ok(());
    }
    let reason = format!("is mounted by {}", volume_users::names(users.iter()).join(", "));
    // Users cannot remove replicas directly.
    let hint = match users.iter().any(|user| user.service.is_some()) {
        true => "scale their service to 0, or delete it",
        false => "remove these containers first; stopped containers also keep their volumes in use",
    };
    Err(ApiError::conflict(format!("volume {volume}"), reason).hint(hint))
}

async fn find(service: &NodeService, name: &str) -> Result<Volume, ApiError> {
    let found = all(service, false)
        .await?
        .into_iter()
        .find(|volume| volume.name == name);
    found.ok_or_else(|| {
        let reason = format!("not found on node {}", service.node);
        ApiError::not_found(format!("volume {name}"), reason)
            .hint("each node has its own volumes; list them with `gantry volume ls --node NODE`")
    })
}

fn emit(service: &NodeService, volume: &str, action: &str) {
    let journal = &service.engine.context().journal;
    journal.emit(Subject::Volume, volume, action, Attributes::new());
}

pub(super) async fn list(service: &NodeService, request: &ListVolumesRequest) -> Result<ListVolumesReply, ApiError> {
    let wanted = filter(&request.filters)?;
    let volumes = all(service, request.sizes).await?;
    Ok(ListVolumesReply {
        items: volumes
            .iter()
            .filter(|volume| wanted(volume) && (request.deleted || CopyKind::of(&volume.name) != CopyKind::Deleted))
            .map(Convert::to_proto)
            .collect(),
    })
}

pub(super) async fn create(service: &NodeService, request: CreateVolumeRequest) -> Result<LocalVolume, ApiError> {
    let name = match request.name {
        // Use the same name format as for anonymous volumes that outlive their container.
        name if name.is_empty() => format!("{}-0", ReplicaId(service.engine.context().env.random_u64())),
        name => name,
    };
    if Name::long(&name).is_err() {
        let reason = "invalid name: expected a-z, A-Z, 0-9, '_', '.', '-', starting with a letter or digit";
        return Err(ApiError::invalid(format!("volume '{name}'"), reason));
    }
    let device = VolumeDevice::from_options(&request.options.into_iter().collect())
        .map_err(|error| ApiError::invalid(format!("volume {name}"), error.to_string()).hint(error.hint()))?;
    let labels = request.labels.into_iter().collect();
    create_missing(service, name.clone(), labels, device).await?;
    let created = find(service, &name).await?;
    service.shared.dynamic_info.send_modify(|dynamic_info| {
        dynamic_info.volumes.entry(name).or_insert(created.created_at);
    });
    Ok(created.to_proto())
}

/// Creates the volumes of a new container and names the anonymous ones, which Docker's clients expect before its first start. Compose
/// passes them on to the container's successor by name.
pub(super) async fn create_for(
    service: &NodeService,
    record: &Record,
    image_volumes: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let mounts = &record.spec.container.mounts;
    let is_covered = |target: &&String| mounts.iter().any(|mount| Path::new(&mount.target) == Path::new(target));
    let mut anonymous: Vec<&String> = image_volumes.iter().filter(|target| !is_covered(target)).collect();
    for mount in mounts {
        let MountKind::Volume {
            name,
            node_name,
            device,
            ..
        } = &mount.kind
        else {
            continue;
        };
        match name_on_node(None, name.as_ref(), node_name.as_deref()) {
            Some(name) => create_missing(service, name, BTreeMap::new(), device.as_deref().cloned()).await?,
            None => anonymous.push(&mount.target),
        }
    }
    for target in anonymous {
        let name = service.volumes.name_anonymous(record.id, target.clone()).await?;
        emit(service, &name, "create");
    }
    Ok(())
}

async fn create_missing(
    service: &NodeService,
    name: String,
    labels: BTreeMap<String, String>,
    device: Option<VolumeDevice>,
) -> Result<(), ApiError> {
    if service.volumes.create(name.clone(), labels, device).await? {
        emit(service, &name, "create");
    }
    Ok(())
}

pub(super) async fn inspect(service: &NodeService, name: &str) -> Result<LocalVolume, ApiError> {
    let mut volume = find(service, name).await?;
    let path = PathBuf::from(&volume.path);
    volume.size = Some(ByteSize(blocking(move || gantry_sys::tree::size_bytes(&path)).await));
    Ok(volume.to_proto())
}

pub(super) async fn remove(service: &NodeService, request: &RemoveVolumeRequest) -> Result<Empty, ApiError> {
    let is_missing = service
        .shared
        .dynamic_info
        .borrow()
        .missing_volumes
        .contains(&request.name);
    // Its users wait for it, and continue on a new volume. The report may be from before its disk was mounted.
    if is_missing
        && KnownVolumes::new(service.volumes.data_dir())
            .check(&request.name)
            .is_err()
    {
        return delete(service, request.name.clone()).await.map(|_| Empty {});
    }
    let volume = match find(service, &request.name).await {
        Err(error) if request.force && error.code == ErrorCode::NotFound => return Ok(Empty {}),
        found => found?,
    };
    if let Some(copy) = RetiredName::parse(&volume.name) {
        if !request.now {
            let reason = format!(
                "is the {} of volume {}, which is kept for recovery",
                copy.kind, copy.volume
            );
            let error = ApiError::conflict(volume.name.clone(), reason);
            return Err(error.hint("to remove its data for good, add --now"));
        }
        service.volumes.purge(volume.name).await?;
        return Ok(Empty {});
    }
    check_unused(service, &volume.name)?;
    let copy = delete(service, volume.name.clone()).await?;
    if let Some(copy) = copy.filter(|_| request.now) {
        service.volumes.purge(copy).await?;
    }
    // Only now, because deleting must work on a full disk. The leader tracks named volumes itself.
    if is_anonymous_volume(&volume.name)
        && !volume.users.is_empty()
        && let Err(error) = service.shared.disk.mark_deleted(&volume.name)
    {
        tracing::warn!(%error, volume = volume.name, "the slot's next replica will not report the deletion");
    }
    Ok(Empty {})
}

pub(super) async fn undelete(service: &NodeService, name: &str) -> Result<LocalVolume, ApiError> {
    let copy = find(service, name).await?;
    if CopyKind::of(name) == CopyKind::Current {
        return Err(ApiError::conflict(format!("volume {name}"), "is not deleted"));
    }
    let name = service.volumes.undelete(copy.name).await?;
    emit(service, &name, "create");
    let volume = find(service, &name).await?;
    let _ = service.shared.disk.take_deletion_mark(volume.path.as_ref());
    if !volume.anonymous {
        let report = |dynamic_info: &mut NodeDynamicInfo| {
            dynamic_info.volumes.insert(name, volume.created_at);
        };
        service.shared.dynamic_info.send_modify(report);
    }
    Ok(volume.to_proto())
}

/// Serves `NodeAgent.RenameVolume`.
pub(in crate::grpc) async fn rename(service: &NodeService, name: String, new_name: String) -> Result<Empty, ApiError> {
    check_unused(service, &name)?;
    service.volumes.rename(name.clone(), new_name.clone()).await?;
    service.shared.dynamic_info.send_modify(|dynamic_info| {
        if let Some(used_at) = dynamic_info.volumes.remove(&name) {
            dynamic_info.volumes.insert(new_name.clone(), used_at);
        }
        if let Some(size) = dynamic_info.volume_sizes.remove(&name) {
            dynamic_info.volume_sizes.insert(new_name.clone(), size);
        }
        if let Some(mut copy) = dynamic_info.copies.remove(&name) {
            copy.volume.clone_from(&new_name);
            dynamic_info.copies.insert(new_name, copy);
        }
    });
    Ok(Empty {})
}

/// Returns the name of the deleted copy.
async fn delete(service: &NodeService, name: String) -> Result<Option<String>, ApiError> {
    let copy = service.volumes.delete(name.clone()).await?;
    let forget = |dynamic_info: &mut NodeDynamicInfo| {
        // In the same report, or a record for the volume's successor would take its lineage.
        let retired = dynamic_info.copies.remove(&name).zip(copy.clone());
        let kind = CopyKind::Deleted;
        let at = service.shared.clock.wall();
        let is_copied = retired.is_some();
        dynamic_info
            .copies
            .extend(retired.map(|(former, copy)| (copy, VolumeCopy { kind, at, ..former })));
        let was_missing = dynamic_info.missing_volumes.remove(&name);
        dynamic_info.volumes.remove(&name).is_some() || is_copied || was_missing
    };
    service.shared.dynamic_info.send_if_modified(forget);
    emit(service, &name, "destroy");
    Ok(copy)
}

pub(super) async fn prune(service: &NodeService, request: &PruneVolumesRequest) -> Result<PruneVolumesReply, ApiError> {
    let wanted = filter(&request.filters)?;
    let mut reply = PruneVolumesReply::default();
    let view = service.shared.cluster_view.load_full();
    let volumes = all(service, request.now).await?.into_iter();
    for mut volume in volumes.filter(|volume| CopyKind::of(&volume.name) == CopyKind::Current) {
        // A claim keeps its volume without any pod, and its reclaim policy decides what happens afterwards.
        if claim_of(&volume.name).is_some() {
            continue;
        }
        // Removing a mounted file system frees nothing, and loses its options.
        if request.is_conservative && (volume.is_of_service || volume.device.is_some()) {
            continue;
        }
        if volume.anonymous {
            volume.labels.insert(LABEL_ANONYMOUS.to_string(), String::new());
        }
        let is_moving = service.shared.volume_gate.check_unreserved(&volume.name).is_err();
        let is_selected = (request.all || volume.labels.contains_key(LABEL_ANONYMOUS)) && wanted(&volume);
        // A container may have been created since the volumes were listed.
        if !is_moving && is_selected && volume.users.is_empty() && check_unused(service, &volume.name).is_ok() {
            if view
                .node
                .as_ref()
                .is_some_and(|node| node.unverified_volumes.contains(&volume.name))
            {
                reply.unverified.push(volume.name);
                continue;
            }
            let copy = delete(service, volume.name.clone()).await?;
            if let Some(copy) = copy.filter(|_| request.now) {
                service.volumes.purge(copy).await?;
                reply.freed_bytes = reply.freed_bytes.saturating_add(volume.size.unwrap_or_default().0);
            }
            reply.removed.push(volume.name);
        }
    }
    service
        .engine
        .context()
        .journal
        .emit_prune(Subject::Volume, reply.freed_bytes);
    Ok(reply)
}

/// Parses the filters of `docker volume ls --filter`. Values of `name` are ORed; all others are ANDed.
fn filter(texts: &[String]) -> Result<impl Fn(&Volume) -> bool, ApiError> {
    let mut names = Vec::new();
    let mut labels = Vec::new();
    let mut dangling = None;
    for text in texts {
        match text.split_once('=') {
            Some(("name", name)) => names.push(name.to_string()),
            Some((key @ ("label" | "label!"), label)) => labels.push((label.to_string(), key == "label")),
            Some(("dangling", "true" | "1")) => dangling = Some(true),
            Some(("dangling", "false" | "0")) => dangling = Some(false),
            _ => {
                let error = ApiError::invalid(format!("filter '{text}'"), "unknown filter");
                return Err(error.hint("use name=TEXT, label=KEY[=VALUE] or dangling=true|false"));
            }
        }
    }
    Ok(move |volume: &Volume| {
        (names.is_empty() || names.iter().any(|name| volume.name.contains(name.as_str())))
            && labels
                .iter()
                .all(|(label, is_wanted)| has_label(&volume.labels, label) == *is_wanted)
            && dangling.is_none_or(|dangling| dangling == volume.users.is_empty())
    })
}
