//! Confines a service to the claims of its namespace.
//!
//! **Invariant:** no level and no permission lifts this. A replica's node gets a claim's disk and its driver's secrets, and only the
//! replicas of a claim's own namespace delay its deletion.

use gantry_model::ApiError;
use gantry_model::claim_volumes::claim_namespace;
use gantry_model::object::Service;

/// Checks every name by which a service can refer to a claim. The error does not depend on whether that exists.
pub(super) fn check(service: &Service) -> Result<(), ApiError> {
    let spec = &service.spec;
    let placement = &spec.placement;
    let accessed = placement.claim_access.iter().map(|access| &access.volume);
    let listed = placement
        .attached_volumes
        .iter()
        .chain(&placement.file_shares)
        .chain(accessed);
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let mounted = mounts.filter_map(|mount| mount.kind.node_name());
    let claimed = mounted.filter(|name| spec.behavior.claimed_volumes() && claim_namespace(name).is_some());
    for volume in listed.map(String::as_str).chain(claimed) {
        if claim_namespace(volume) != Some(service.namespace.as_str()) {
            let reason = format!("volume '{volume}' is not a claim of namespace {}", service.namespace);
            return Err(
                ApiError::denied(service.object(), reason).hint("run the service in the namespace of the claim")
            );
        }
    }
    Ok(())
}
