//! Checks a manifest's external volumes and networks.

use gantry_model::spec::{Application, MountKind, ServiceSpec};
use gantry_model::{ApiError, ErrorCode};
use gantry_state::State;

/// Checks that external volumes and networks exist. Creating them implicitly would yield an empty volume or a network
/// without peers, which is rarely intended.
///
/// # Errors
/// Fails if a service mounts a volume that no node has, or attaches to a network that does not exist.
pub(super) fn check(state: &State, application: &Application) -> Result<(), ApiError> {
    check_volumes(state, application)?;
    check_networks(state, application)
}

fn check_networks(state: &State, application: &Application) -> Result<(), ApiError> {
    let external = application.networks.iter().filter(|(_, spec)| spec.external);
    for (name, spec) in external {
        let resolved = spec.shared_name.as_ref().unwrap_or(name).as_str();
        let is_attached =
            |service: &ServiceSpec| service.networks.values().any(|attached| attached.network == resolved);
        let is_known = || state.network(resolved).is_some() || state.network_users(resolved).next().is_some();
        if application.services.values().any(is_attached) && !is_known() {
            let problem = ApiError::new(
                ErrorCode::NotFound,
                format!("network {resolved}"),
                "is declared external but does not exist",
            );
            return Err(problem.hint(format!(
                "create it with 'gantry network create {resolved}', or remove 'external'"
            )));
        }
    }
    Ok(())
}

fn mounts(service: &ServiceSpec, volume: &str) -> bool {
    let mut all = service.containers().flat_map(|container| &container.mounts);
    all.any(|mount| matches!(&mount.kind, MountKind::Volume { node_name: Some(name), .. } if name == volume))
}

/// Records in `spec` which of its volumes are external, because the application's declarations are not stored.
pub(super) fn fill_in(application: &Application, spec: &mut ServiceSpec) {
    let mounted = application.external_volumes().filter(|volume| mounts(spec, volume));
    let names: Vec<String> = mounted.map(str::to_string).collect();
    spec.external_volumes = names.into();
}

fn check_volumes(state: &State, application: &Application) -> Result<(), ApiError> {
    for resolved in application.external_volumes() {
        let mounts_volume = |service: &ServiceSpec| mounts(service, resolved);
        let is_known = || {
            let mut nodes = state.nodes();
            // The volume's node may have been removed.
            nodes.any(|node| node.facts.volumes.contains_key(resolved))
                || state.services().any(|service| mounts_volume(&service.spec))
        };
        if application.services.values().any(mounts_volume) && !is_known() {
            let problem = ApiError::new(
                ErrorCode::NotFound,
                format!("volume {resolved}"),
                "is declared external but does not exist on any node",
            );
            return Err(problem.hint(format!(
                "create it with 'gantry volume create {resolved} --node NODE', or remove 'external'"
            )));
        }
    }
    Ok(())
}

/// Returns whether `problem` is the error for a missing external volume. A node reports a new volume shortly, so a retry may succeed.
#[must_use]
pub fn lacks_volume(state: &State, application: &Application, problem: &ApiError) -> bool {
    check_volumes(state, application).is_err_and(|missing| missing == *problem)
}
