//! RPC handlers to list, create and remove this node's named volumes.
//!
//! **Invariant:** a volume is removed only if no container on this node mounts it, running or not, and no replica that
//! may still run does. The volume of a terminated replica is removed only when a user names it explicitly.

use std::collections::BTreeMap;

use gantry_model::claim_volumes::claim_of;
use gantry_model::container::Volume;
use gantry_model::spec::{Mount, MountKind, VolumeDevice, anonymous_prefix, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, RetiredName, VolumeCopy};
use gantry_model::{ApiError, ByteSize, ErrorCode, Name, ReplicaId, Subject};
use gantry_proto::Convert;
use gantry_proto::api::{
    CreateVolumeRequest, Empty, ListVolumesReply, ListVolumesRequest, LocalVolume, PruneVolumesReply,
    PruneVolumesRequest, RemoveVolumeRequest,
};

use super::super::NodeService;
use crate::data_dir::Record;
use crate::drivers::volumes::name_on_node;
use crate::engine::Engine;
use crate::engine::filters::has_label;
use crate::engine::journal::Attributes;
use crate::node::context::Shared;
use crate::node::report::NodeDynamicInfo;
use crate::replica::containers;

/// Lists all volumes with their users.
pub(super) async fn all(service: &NodeService, sizes: bool) -> Result<Vec<Volume>, ApiError> {
    let named = service.engine.context().volumes.named(sizes).await;
    let names: Vec<&str> = named.iter().map(|volume| volume.name.as_str()).collect();
    let mut users = users(&service.shared, &service.engine, &names, true)?;
    let volume = |named_volume: crate::drivers::NamedVolume| Volume {
        users: users.remove(&named_volume.name).unwrap_or_default(),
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

/// Maps each volume to the containers and replicas that mount it. Terminated replicas are included only with
/// `include_terminated`. The anonymous volumes of slots are looked up only if they are among `volumes`.
pub(crate) fn users(
    shared: &Shared,
    engine: &Engine,
    volumes: &[&str],
    include_terminated: bool,
) -> Result<BTreeMap<String, Vec<String>>, ApiError> {
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    // A shared anonymous volume is still used by its owner.
    for record in engine.records() {
        for volume in engine.context().volumes.shared(record.id) {
            users.entry(volume).or_default().push(record.name.clone());
        }
    }
    let mut add_user = |namespace: Option<&Name>, mounts: &[Mount], user: &str| {
        for mount in mounts {
            let MountKind::Volume { name, node_name, .. } = &mount.kind else {
                continue;
            };
            if let Some(volume) = name_on_node(namespace, name.as_ref(), node_name.as_deref()) {
                let users = users.entry(volume).or_default();
                if !users.iter().any(|known| known == user) {
                    users.push(user.to_string());
                }
            }
        }
    };
    for record in engine.records() {
        add_user(None, &record.spec.container.mounts, &record.name);
    }
    let mut slots = Vec::new();
    let mut joined = Vec::new();
    // On a full disk, a record may lack the last phase.
    let counts = |record: &Record| {
        let phases = [
            Some(record.machine.observed().phase),
            shared.outbox.phase(record.item.id),
        ];
        include_terminated || !phases.into_iter().flatten().any(|phase| phase.is_terminal())
    };
    for record in shared.disk.records()?.into_iter().filter(counts) {
        let namespace = &record.item.namespace;
        let item = &record.item;
        slots.push((
            anonymous_prefix(item.service, item.slot),
            format!("{namespace}/{}", item.name()),
        ));
        let names = record.joined_volumes.values().flatten();
        joined.extend(names.map(|volume| (volume.clone(), format!("{namespace}/{}", item.name()))));
        for container in containers(shared, item) {
            add_user(
                Some(namespace),
                &container.mounts,
                &format!("{namespace}/{}", item.name()),
            );
        }
    }
    for volume in volumes {
        let user = slots.iter().find(|(prefix, _)| volume.starts_with(prefix));
        if let Some((_, user)) = user {
            users.entry((*volume).to_string()).or_default().push(user.clone());
        }
    }
    for (volume, user) in joined {
        let users = users.entry(volume).or_default();
        if !users.contains(&user) {
            users.push(user);
        }
    }
    Ok(users)
}

async fn find(service: &NodeService, name: &str, sizes: bool) -> Result<Volume, ApiError> {
    let found = all(service, sizes)
        .await?
        .into_iter()
        .find(|volume| volume.name == name);
    found.ok_or_else(|| {
        let reason = format!("not found on node {}", service.node);
        ApiError::new(ErrorCode::NotFound, format!("volume {name}"), reason)
            .hint("each node has its own volumes; list them with `gantry volume ls --node NODE`")
    })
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
    if name.parse::<Name>().is_err() {
        let reason = "invalid name: expected a-z, A-Z, 0-9, '_', '.', '-', starting with a letter or digit";
        return Err(ApiError::new(ErrorCode::Invalid, format!("volume '{name}'"), reason));
    }
    let device = VolumeDevice::from_options(&request.options.into_iter().collect())
        .map_err(|(reason, hint)| ApiError::new(ErrorCode::Invalid, format!("volume {name}"), reason).hint(hint))?;
    let labels = request.labels.into_iter().collect();
    let context = service.engine.context();
    let is_new = find(service, &name, false).await.is_err();
    context.volumes.create(name.clone(), labels, device).await?;
    if is_new {
        context
            .journal
            .emit(Subject::Volume, &name, "create", Attributes::new());
    }
    let created = find(service, &name, false).await?;
    service.shared.dynamic_info.send_modify(|dynamic_info| {
        dynamic_info.volumes.entry(name).or_insert(created.created_at);
    });
    Ok(created.to_proto())
}

pub(super) async fn inspect(service: &NodeService, name: &str) -> Result<LocalVolume, ApiError> {
    Ok(find(service, name, true).await?.to_proto())
}

pub(super) async fn remove(service: &NodeService, request: &RemoveVolumeRequest) -> Result<Empty, ApiError> {
    let volume = match find(service, &request.name, false).await {
        Err(error) if request.force && error.code == ErrorCode::NotFound => return Ok(Empty {}),
        found => found?,
    };
    if let Some(copy) = RetiredName::parse(&volume.name) {
        if !request.now {
            let reason = format!(
                "is the {} of volume {}, which is kept for recovery",
                copy.kind, copy.volume
            );
            let error = ApiError::new(ErrorCode::Conflict, volume.name.clone(), reason);
            return Err(error.hint("to remove its data for good, add --now"));
        }
        service.engine.context().volumes.purge(volume.name).await?;
        return Ok(Empty {});
    }
    if let Some(users) = users(&service.shared, &service.engine, &[&volume.name], false)?.remove(&volume.name) {
        let reason = format!("is mounted by {}", users.join(", "));
        // Only replicas have a namespace, and users cannot remove them directly.
        let hint = match users.iter().any(|user| user.contains('/')) {
            true => "scale their service to 0, or delete it",
            false => "remove these containers first; stopped containers also keep their volumes in use",
        };
        return Err(ApiError::new(ErrorCode::Conflict, format!("volume {}", volume.name), reason).hint(hint));
    }
    let copy = delete(service, volume.name.clone()).await?;
    if let Some(copy) = copy.filter(|_| request.now) {
        service.engine.context().volumes.purge(copy).await?;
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
    let context = service.engine.context();
    let copy = find(service, name, false).await?;
    if CopyKind::of(name) == CopyKind::Current {
        return Err(ApiError::new(
            ErrorCode::Conflict,
            format!("volume {name}"),
            "is not deleted",
        ));
    }
    let name = context.volumes.undelete(copy.name).await?;
    context
        .journal
        .emit(Subject::Volume, &name, "create", Attributes::new());
    let volume = find(service, &name, false).await?;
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
    if let Some(users) = users(&service.shared, &service.engine, &[&name], false)?.remove(&name) {
        let reason = format!("is mounted by {}", users.join(", "));
        return Err(ApiError::new(ErrorCode::Conflict, format!("volume {name}"), reason));
    }
    let volumes = &service.engine.context().volumes;
    volumes.rename(name.clone(), new_name.clone()).await?;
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
    let context = service.engine.context();
    let copy = context.volumes.delete(name.clone()).await?;
    let forget = |dynamic_info: &mut NodeDynamicInfo| {
        // In the same report, or a record for the volume's successor would take its lineage.
        let retired = dynamic_info.copies.remove(&name).zip(copy.clone());
        let kind = CopyKind::Deleted;
        let at = service.shared.clock.now();
        let is_copied = retired.is_some();
        dynamic_info
            .copies
            .extend(retired.map(|(former, copy)| (copy, VolumeCopy { kind, at, ..former })));
        dynamic_info.volumes.remove(&name).is_some() || is_copied
    };
    service.shared.dynamic_info.send_if_modified(forget);
    context
        .journal
        .emit(Subject::Volume, &name, "destroy", Attributes::new());
    Ok(copy)
}

pub(super) async fn prune(service: &NodeService, request: &PruneVolumesRequest) -> Result<PruneVolumesReply, ApiError> {
    let wanted = filter(&request.filters)?;
    let mut reply = PruneVolumesReply::default();
    let view = service.shared.cluster_view.load_full();
    let volumes = all(service, true).await?.into_iter();
    for volume in volumes.filter(|volume| CopyKind::of(&volume.name) == CopyKind::Current) {
        // A claim keeps its volume without any pod, and its reclaim policy decides what happens afterwards.
        if claim_of(&volume.name).is_some() {
            continue;
        }
        let is_moving = service.shared.volume_gate.check_unreserved(&volume.name).is_err();
        if !is_moving && volume.users.is_empty() && (request.all || volume.anonymous) && wanted(&volume) {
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
                service.engine.context().volumes.purge(copy).await?;
                reply.freed_bytes += volume.size.unwrap_or_default().0;
            }
            reply.removed.push(volume.name);
        }
    }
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
            Some(("label", label)) => labels.push(label.to_string()),
            Some(("dangling", "true" | "1")) => dangling = Some(true),
            Some(("dangling", "false" | "0")) => dangling = Some(false),
            _ => {
                let error = ApiError::new(ErrorCode::Invalid, format!("filter '{text}'"), "unknown filter");
                return Err(error.hint("use name=TEXT, label=KEY[=VALUE] or dangling=true|false"));
            }
        }
    }
    Ok(move |volume: &Volume| {
        (names.is_empty() || names.iter().any(|name| volume.name.contains(name.as_str())))
            && labels.iter().all(|label| has_label(&volume.labels, label))
            && dangling.is_none_or(|dangling| dangling == volume.users.is_empty())
    })
}
