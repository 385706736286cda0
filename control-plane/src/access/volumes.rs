//! The permissions of the calls that move, back up and restore volumes. The invariant of `requests` applies.

use bytes::Bytes;
use gantry_auth::Scope;
use gantry_auth::resource::{NODES, VOLUMES_SNAPSHOTS};
use gantry_auth::verb::{CREATE, LIST, UPDATE};
use gantry_model::resource::Kind;
use gantry_proto::api;

use super::identity::Identity;
use super::requests::{Derived, Requirement, decode};
use crate::lookup::qualify;

pub fn move_volume(message: Bytes, _: &Identity) -> Derived {
    let request: api::MoveVolumeRequest = decode(message)?;
    Ok(on_volume_move(&request.namespace, &request.volume))
}

pub fn cancel_volume_move(message: Bytes, _: &Identity) -> Derived {
    let request: api::CancelVolumeMoveRequest = decode(message)?;
    Ok(on_volume_move(&request.namespace, &request.volume))
}

pub fn adopt_volume(message: Bytes, _: &Identity) -> Derived {
    let request: api::AdoptVolumeRequest = decode(message)?;
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

pub fn back_up_volume(message: Bytes, _: &Identity) -> Derived {
    on_snapshots(CREATE, message)
}

pub fn list_volume_snapshots(message: Bytes, _: &Identity) -> Derived {
    on_snapshots(LIST, message)
}

fn on_snapshots(verb: &str, message: Bytes) -> Derived {
    let request: api::VolumeBackupRequest = decode(message)?;
    let (namespace, volume) = qualify(&request.namespace, &request.volume);
    Ok(Requirement::new(verb, VOLUMES_SNAPSHOTS, Scope::of(namespace)).targeting(volume))
}

pub fn restore_volume(message: Bytes, _: &Identity) -> Derived {
    let request: api::RestoreVolumeRequest = decode(message)?;
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force || !request.node.is_empty() {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

pub fn promote_volume(message: Bytes, _: &Identity) -> Derived {
    let request: api::PromoteVolumeRequest = decode(message)?;
    let mut requirement = on_volume_move(&request.namespace, &request.volume);
    if request.force {
        requirement.add(UPDATE, NODES, Scope::Cluster);
    }
    Ok(requirement)
}

/// The permission is cluster-wide, because a move restarts every service that shares the volume, in any namespace.
fn on_volume_move(namespace: &str, volume: &str) -> Requirement {
    let (namespace, volume) = qualify(namespace, volume);
    let target = format!("{namespace}/{volume}");
    Requirement::new(UPDATE, Kind::Volume.plural(), Scope::Cluster).targeting(target.trim_start_matches('/'))
}
