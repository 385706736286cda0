//! Gives containers their devices, and keeps a replica off a device that a forgotten replica still uses. The leader frees the devices of
//! a replica when it deletes the record, which after a forced deletion is before the containers have exited.

use std::sync::Arc;

use gantry_lifecycle::Failure;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::Phase;
use gantry_model::spec::{Container, ContainerSpec, DeviceGrant, GPU_KIND, WHOLE_DEVICE};

use super::error::PrepareError;
use crate::data_dir::{Disk, Record};
use crate::node::context::Shared;

/// Gives a container its part of the devices that the scheduler has granted to the replica.
pub(super) fn add_granted(
    item: &ReplicaAssignment,
    target: &Container,
    container: &mut ContainerSpec,
) -> Result<(), Failure> {
    let granted = item.pod.as_ref().map(|pod| pod.devices.as_slice()).unwrap_or_default();
    let names = item.spec.template.devices_of(target, granted);
    if !names.is_empty() {
        *container.cdi_devices = names;
    } else if target.resources.generic_amount(GPU_KIND) > 0 && container.devices.is_empty() && !container.privileged {
        // Other kinds may be mere counters, but this container would run without the GPU that it has reserved.
        return Err(Failure {
            reason: format!(
                "the node declares {GPU_KIND} but had no CDI spec for it: use the vendor's toolkit to generate one in /etc/cdi"
            ),
            retryable: false,
        });
    }
    Ok(())
}

/// Makes a replica wait while one that is no longer assigned leaves too little of one of its devices.
pub(super) async fn check_released(shared: &Arc<Shared>, item: &ReplicaAssignment) -> Result<(), PrepareError> {
    let mut others = shared.on_disk(Disk::records).await.unwrap_or_default();
    others.retain(|record| record.item.id != item.id && !has_ended(shared, record));
    let view = shared.cluster_view.load();
    for own in grants(item) {
        let mut shares = vec![own.permille];
        let mut has_forgotten_user = false;
        for other in &others {
            for grant in grants(&other.item).iter().filter(|grant| grant.name == own.name) {
                shares.push(grant.permille);
                has_forgotten_user |= !view.replicas.contains_key(&other.item.id);
            }
        }
        // The requests by name together count as the whole device.
        let named = if shares.contains(&0) { WHOLE_DEVICE } else { 0 };
        if has_forgotten_user && shares.into_iter().fold(named, u64::saturating_add) > WHOLE_DEVICE {
            // The other replica is not named, because it may belong to another namespace.
            let reason = format!("waiting for a deleted replica to exit and release device {}", own.name);
            return Err(PrepareError::Blocked(reason));
        }
    }
    Ok(())
}

/// Whether a replica has exited for good. The end of one that is being removed is reported, but not saved.
fn has_ended(shared: &Shared, record: &Record) -> bool {
    record.machine.observed().phase.is_terminal() || shared.outbox.phase(record.item.id).is_some_and(Phase::is_terminal)
}

fn grants(item: &ReplicaAssignment) -> &[DeviceGrant] {
    item.pod.as_ref().map(|pod| pod.devices.as_slice()).unwrap_or_default()
}
