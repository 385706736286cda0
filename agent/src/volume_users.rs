//! Finds the containers on this node that mount volumes, both standalone ones and those of replicas.

use gantry_model::spec::{ContainerSpec, anonymous_prefix};
use gantry_model::{ApiError, ReplicaId, ServiceId};

use crate::data_dir::Record;
use crate::drivers::volumes;
use crate::engine::Engine;
use crate::node::context::Shared;
use crate::replica::containers;

/// A container, with the volumes that it mounts whenever it runs.
pub(crate) struct VolumeUser {
    pub(crate) id: ReplicaId,
    /// The name of the standalone container, or `NAMESPACE/REPLICA`.
    pub(crate) name: String,
    /// The service of its replica; `None` for a standalone container.
    pub(crate) service: Option<ServiceId>,
    /// Whether its replica will not run again.
    pub(crate) is_terminated: bool,
    pub(crate) volumes: Vec<String>,
    /// The prefix of the anonymous volumes of its slot. All containers of a slot count as their users.
    pub(crate) slot_prefix: Option<String>,
}

impl VolumeUser {
    /// Returns whether the container mounts this volume.
    pub(crate) fn mounts(&self, volume: &str) -> bool {
        let is_of_slot = self
            .slot_prefix
            .as_ref()
            .is_some_and(|prefix| volume.starts_with(prefix));
        is_of_slot || self.volumes.iter().any(|name| name == volume)
    }
}

/// Lists the standalone containers, oldest first, and then the containers of replicas, by their names. Blocks.
pub(crate) fn list(shared: &Shared, engine: &Engine) -> Result<Vec<VolumeUser>, ApiError> {
    let mut standalone = engine.records();
    standalone.sort_by_key(|record| record.created_at);
    let mut users = Vec::new();
    for record in standalone {
        let mut volumes = volumes::mounted(None, &record.spec.container);
        // A shared anonymous volume is still used by its owner.
        volumes.extend(shared.drivers.volumes.shared(record.id));
        users.push(VolumeUser {
            id: record.id,
            name: record.name.clone(),
            service: None,
            is_terminated: false,
            volumes,
            slot_prefix: None,
        });
    }
    let mut records = shared.disk.records()?;
    records.sort_by_cached_key(|record| record.item.name());
    users.extend(records.iter().flat_map(|record| of_replica(shared, record)));
    Ok(users)
}

/// Returns the names of users in the order of [`list`], each replica once.
pub(crate) fn names<'a>(users: impl Iterator<Item = &'a VolumeUser>) -> Vec<String> {
    let mut names: Vec<String> = users.map(|user| user.name.clone()).collect();
    names.dedup();
    names
}

fn of_replica(shared: &Shared, record: &Record) -> Vec<VolumeUser> {
    let item = &record.item;
    // On a full disk, a record may lack the last phase.
    let phases = [Some(record.machine.observed().phase), shared.outbox.phase(item.id)];
    let is_terminated = phases.into_iter().flatten().any(|phase| phase.is_terminal());
    let user = |(id, spec): (ReplicaId, ContainerSpec)| {
        let mut volumes = volumes::mounted(Some(&item.namespace), &spec);
        for (index, joined) in &record.joined_volumes {
            if record.container(*index).1 == id {
                volumes.extend_from_slice(joined);
            }
        }
        VolumeUser {
            id,
            name: format!("{}/{}", item.namespace, item.name()),
            service: Some(item.service),
            is_terminated,
            volumes,
            slot_prefix: Some(anonymous_prefix(item.service, item.slot)),
        }
    };
    let ids = item.spec.template.container_ids(item.id);
    ids.zip(containers(shared, item)).map(user).collect()
}
