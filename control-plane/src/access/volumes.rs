//! The permissions of the calls that move, back up and restore volumes. The invariant of `requests` applies.

use gantry_auth::Scope;
use gantry_auth::resource::{NODES, NODES_PROXY, REPLICAS_EXEC, SERVICES, VOLUMES_SNAPSHOTS};
use gantry_auth::verb::{CREATE, GET, LIST, UPDATE};
use gantry_model::resource::Kind;
use gantry_proto::api;

use super::requests::{Derived, Requirement};
use crate::context::lookup::qualify;

pub fn move_volume(request: api::MoveVolumeRequest) -> Derived {
    Ok(on_volume_move(&request.namespace, &request.volume))
}

pub fn cancel_volume_move(request: api::CancelVolumeMoveRequest) -> Derived {
    Ok(on_volume_move(&request.namespace, &request.volume))
}

pub fn get_volume_move(request: api::GetVolumeMoveRequest) -> Derived {
    Ok(match request.namespace.as_str() {
        "" => Requirement::new(GET, Kind::Volume.plural(), Scope::Cluster),
        namespace => Requirement::new(GET, SERVICES, Scope::of(namespace)),
    })
}

pub fn adopt_volume(request: api::AdoptVolumeRequest) -> Derived {
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

pub fn back_up_volume(request: api::VolumeBackupRequest) -> Derived {
    on_snapshots(CREATE, request)
}

pub fn list_volume_snapshots(request: api::VolumeBackupRequest) -> Derived {
    on_snapshots(LIST, request)
}

fn on_snapshots(verb: &str, request: api::VolumeBackupRequest) -> Derived {
    let (namespace, volume) = qualify(&request.namespace, &request.volume);
    Ok(Requirement::new(verb, VOLUMES_SNAPSHOTS, Scope::of(namespace)).targeting(volume))
}

pub fn restore_volume(request: api::RestoreVolumeRequest) -> Derived {
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force || !request.node.is_empty() {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

/// The handler requires the same permissions in the other namespaces that mount the volumes.
pub fn clone_volume(request: api::CloneVolumeRequest) -> Derived {
    let (namespace, volume) = qualify(&request.namespace, &request.volume);
    let (source_namespace, _) = qualify(&request.source_namespace, &request.source_volume);
    let mut requirement = Requirement::new(UPDATE, SERVICES, Scope::of(namespace));
    requirement.add(CREATE, REPLICAS_EXEC, Scope::of(source_namespace));
    Ok(requirement.targeting(volume))
}

pub fn promote_volume(request: api::PromoteVolumeRequest) -> Derived {
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

pub fn delete_csi_volume(request: api::DeleteCsiVolumeRequest) -> Derived {
    Ok(Requirement::new(CREATE, NODES_PROXY, Scope::Cluster).targeting(&request.name))
}

pub fn undelete_volume(request: api::UndeleteVolumeRequest) -> Derived {
    Ok(Requirement::new(CREATE, NODES_PROXY, Scope::Cluster).targeting(&request.copy))
}

/// The permission is cluster-wide, because a move restarts every service that shares the volume, in any namespace.
fn on_volume_move(namespace: &str, volume: &str) -> Requirement {
    let (namespace, volume) = qualify(namespace, volume);
    let target = format!("{namespace}/{volume}");
    Requirement::new(UPDATE, Kind::Volume.plural(), Scope::Cluster).targeting(target.trim_start_matches('/'))
}
