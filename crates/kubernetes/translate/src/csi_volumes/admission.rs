//! Checks the class and the size of a service's volumes against the storage classes and the existing claims.

use std::collections::BTreeSet;

use gantry_kube_objects::{Json, KubeKind};
use gantry_leader::admission::Decision;
use gantry_model::object::Service;
use gantry_model::spec::VolumePolicy;
use gantry_model::{ApiError, Warning};
use gantry_state::{Op, State};

use super::{CLASS, REQUEST, read_claim, size_at, trash};
use crate::document;

/// Checks the volumes that get a class or another size, and warns of those that start empty while their data is in the trash.
/// The decision must have passed the policy, which confines a service to the claims of its namespace.
///
/// # Errors
/// Fails for a class that is not one of a CSI driver, and for a change that a claim cannot follow.
pub fn admit(state: &State, decision: &mut Decision) -> Result<(), ApiError> {
    let services = decision.transaction.ops.iter().filter_map(Op::service);
    for service in services.filter(|service| !service.deleting && service.owner.is_none()) {
        let mut missing = BTreeSet::new();
        for (pattern, policy) in service.spec.class_volumes() {
            if is_unchanged(state, service, pattern, policy) {
                continue;
            }
            for volume in service.spec.volume_instances(pattern) {
                check(state, service, policy, &volume)?;
                if state.static_claim(&volume).is_none() {
                    missing.insert(volume);
                }
            }
        }
        if let Some(warning) = warn_of_trash(state, &missing) {
            let mut changes = decision.changes.iter_mut();
            if let Some(change) =
                changes.find(|change| change.kind == "service" && change.name == service.name.as_str())
            {
                change.warnings.push(warning);
            }
        }
    }
    Ok(())
}

/// A service must stay operable after its class was deleted, or its claim was expanded through the other API.
fn is_unchanged(state: &State, service: &Service, pattern: &str, policy: &VolumePolicy) -> bool {
    let stored = state.service(service.id);
    let known = stored.and_then(|stored| stored.spec.class_volumes().get(pattern).copied());
    known.is_some_and(|known| known.class == policy.class && known.size == policy.size)
}

fn check(state: &State, service: &Service, policy: &VolumePolicy, volume: &str) -> Result<(), ApiError> {
    let refuse = |reason: String, hint: &'static str| -> Result<(), ApiError> {
        Err(ApiError::invalid(service.object(), format!("volume {}: {reason}", policy.volume)).hint(hint))
    };
    let name = policy.class.as_deref().unwrap_or_default();
    let class = document::read(state, KubeKind::StorageClass, "", name).unwrap_or_default();
    let provisioner = class.text("provisioner");
    // Other provisioners are named like `example.com/nfs`.
    if (provisioner.is_empty() || provisioner.contains('/')) && state.csi_volume(volume).is_none() {
        let reason = format!("no CSI driver has the storage class '{name}'");
        return refuse(
            reason,
            "see `kubectl get storageclass`; a volume on a node's disk needs no class",
        );
    }
    let Some(claim) = read_claim(state, volume).filter(|claim| !claim.has("metadata.deletionTimestamp")) else {
        return Ok(());
    };
    let current = size_at(&claim, REQUEST);
    let size = policy.size.unwrap_or(current);
    let reason = if claim.text(CLASS) != name {
        format!("{volume} has the class '{}', which cannot change", claim.text(CLASS))
    } else if size < current {
        format!("{volume} has {current}, and cannot shrink")
    } else if size > current && !class.is_true("allowVolumeExpansion") {
        format!("{volume} has {current}, and its class does not allow expansion")
    } else {
        return Ok(());
    };
    refuse(
        reason,
        "keep the setting, or copy the data to a volume with another name",
    )
}

fn warn_of_trash(state: &State, missing: &BTreeSet<String>) -> Option<Warning> {
    missing.first()?;
    let entry = trash::entries(state)
        .into_iter()
        .find(|entry| missing.contains(&entry.volume) && !entry.is_orphaned())?;
    let volume = &entry.volume;
    Some(Warning::from(match entry.was_in_use() {
        true => entry.explain_wait(),
        false => format!(
            "starts on the empty volume {volume}; to recover its deleted data, delete the service with its volumes, and run \
             `gantry volume undelete {}`",
            entry.copy()
        ),
    }))
}
