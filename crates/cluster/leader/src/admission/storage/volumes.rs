//! Node-local volumes at admission: rejects placement rules that contradict them, and warns of an overridden update order and
//! of shared host paths.

use std::collections::BTreeSet;

use gantry_model::object::Service;
use gantry_model::spec::{MountKind, UpdateOrder, VOLUME_SLOT, VolumeRule};
use gantry_model::{ApiError, Cause, Name, Warning};
use gantry_reconcile::{check_volumes, host_path_warnings};
use gantry_state::{State, Transaction};

use super::volume_policies;
use crate::admission::{TransactionBuilder, service_positions};

/// Runs [`check_conflicts`], and warns where volumes override the update order or a shared host path may be split.
///
/// # Errors
/// See [`check_volumes`].
pub(crate) fn check(builder: &mut TransactionBuilder<'_>) -> Result<(), ApiError> {
    check_conflicts(builder)?;
    let is_overridden =
        |service: &&Service| service.spec.is_single_writer() && service.spec.update_order() == UpdateOrder::StartFirst;
    let overridden = builder.services().filter(has_data).filter(is_overridden);
    let stops_first = Warning {
        reason: "updates stop the old replica first, so that two never write to its volume at once".to_string(),
        remedy: Some((
            Cause::LocalData,
            "if the data is a cache, set x-gantry.placement.volumes to prefer",
        )),
    };
    let warn = |service: &Service| {
        let mut warning = stops_first.clone();
        // No placement rule applies to an attached volume.
        warning.remedy = warning
            .remedy
            .filter(|_| service.spec.placement.attached_volumes.is_empty());
        (service.name.to_string(), warning)
    };
    let mut warnings: Vec<(String, Warning)> = overridden.map(warn).collect();
    if let Some(service) = builder.services().find(has_bind_mount) {
        let shared = host_path_warnings(&resulting_state(builder), &service.namespace);
        let stored: BTreeSet<&Name> = builder.services().map(|service| &service.name).collect();
        let shared = shared.into_iter().filter(|(name, _)| stored.contains(name));
        warnings.extend(shared.map(|(name, warning)| (name.to_string(), warning)));
    }
    if warnings.is_empty() {
        return Ok(());
    }
    let positions = service_positions(&builder.changes);
    for (name, warning) in warnings {
        if let Some(position) = positions.get(&name) {
            builder.changes[*position].warnings.push(warning);
        }
    }
    Ok(())
}

/// Checks the services being stored against the resulting state.
///
/// # Errors
/// See [`check_volumes`].
pub(crate) fn check_conflicts(builder: &TransactionBuilder<'_>) -> Result<(), ApiError> {
    let services: Vec<&Service> = builder.services().filter(has_data).collect();
    if services.is_empty() {
        return Ok(());
    }
    let after = resulting_state(builder);
    services.into_iter().try_for_each(|service| {
        check_volumes(&after, service)?;
        volume_policies::check_conflicts(builder.state, &after, service)
    })
}

/// Warns if scaling to `replicas` adds a second writer to a node-local named volume.
pub(crate) fn second_writer_warning(service: &Service, replicas: u32) -> Option<Warning> {
    let spec = &service.spec;
    let was_single = spec.mode.slots().is_some_and(|before| before <= 1);
    if !was_single || replicas <= 1 || spec.placement.volumes == VolumeRule::Ignore {
        return None;
    }
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let mut writable = mounts.filter(|mount| !mount.read_only && mount.kind.is_node_local_volume());
    let volume = writable.find_map(|mount| match &mount.kind {
        MountKind::Volume { name, node_name, .. } => {
            let is_per_slot = node_name
                .as_ref()
                .is_some_and(|name| name.contains(VOLUME_SLOT) || spec.is_ephemeral_volume(name));
            let is_share = node_name.as_ref().is_some_and(|name| spec.is_file_share(name));
            name.as_ref().filter(|_| !is_per_slot && !is_share)
        }
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    })?;
    Some(Warning {
        reason: format!("all {replicas} replicas run on one node and write to the same files in volume '{volume}'"),
        remedy: Some((
            Cause::SharedVolume,
            "give each its own volume with 'x-gantry: {per_slot: true}' on the volume",
        )),
    })
}

fn resulting_state(builder: &TransactionBuilder<'_>) -> State {
    let mut after = builder.state.clone();
    let write = Transaction::new(builder.env.now(), builder.ops.clone());
    after.apply(after.revision() + 1, 0, &write);
    after
}

fn has_bind_mount(service: &&Service) -> bool {
    let mut mounts = service.spec.containers().flat_map(|container| &container.mounts);
    mounts.any(|mount| matches!(mount.kind, MountKind::Bind { .. }))
}

fn has_data(service: &&Service) -> bool {
    let spec = &service.spec;
    !service.deleting
        && (spec.has_local_data()
            || (!spec.placement.attached_volumes.is_empty() && !spec.behavior.claimed_volumes())
            || spec.has_writable_copies()
            || spec.joined_services().next().is_some())
}
