//! Checks a manifest's external volumes and networks.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::ApiError;
use gantry_model::spec::{Application, MountKind, ServiceSpec};
use gantry_state::State;

/// Checks that external volumes and networks exist. Creating them implicitly would yield an empty volume or a network
/// without peers, which is rarely intended.
///
/// # Errors
/// Fails if a service mounts a volume that no node has, or attaches to a network that does not exist.
pub(crate) fn check(state: &State, application: &Application) -> Result<(), ApiError> {
    check_volumes(state, application)?;
    check_networks(state, application)
}

fn check_networks(state: &State, application: &Application) -> Result<(), ApiError> {
    let external = application.networks.iter().filter(|(_, spec)| spec.external);
    let attachments = application
        .services
        .values()
        .flat_map(|service| service.networks.values());
    let attached: BTreeSet<&str> = attachments.map(|attachment| attachment.network.as_str()).collect();
    for (name, spec) in external {
        let resolved = spec.shared_name.as_ref().unwrap_or(name).as_str();
        let is_known = || state.network(resolved).is_some() || state.network_users(resolved).next().is_some();
        if attached.contains(resolved) && resolved != gantry_model::cluster_network::POD_NETWORK && !is_known() {
            let error = ApiError::not_found(format!("network {resolved}"), "is declared external but does not exist");
            return Err(error.hint(format!(
                "create it with `gantry network create {resolved}`, or remove 'external'"
            )));
        }
    }
    Ok(())
}

/// Returns the explicit names of the volumes that a service mounts.
fn mounted(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let all = service.containers().flat_map(|container| &container.mounts);
    all.filter_map(|mount| match &mount.kind {
        MountKind::Volume { node_name, .. } => node_name.as_deref(),
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    })
}

/// The names of an application's external volumes, with their position among the declarations.
pub(crate) struct Volumes<'a>(BTreeMap<&'a str, usize>);

impl<'a> Volumes<'a> {
    pub(crate) fn of(application: &'a Application) -> Self {
        Self(application.external_volumes().zip(0..).collect())
    }

    /// Records in `spec` which of its volumes are external, because the application's declarations are not stored.
    pub(crate) fn fill_in(&self, spec: &mut ServiceSpec) {
        let external = mounted(spec).filter_map(|name| Some((*self.0.get(name)?, name)));
        let ordered: BTreeMap<usize, &str> = external.collect();
        let names: Vec<String> = ordered.into_values().map(str::to_string).collect();
        spec.external_volumes = names.into();
    }
}

fn check_volumes(state: &State, application: &Application) -> Result<(), ApiError> {
    if application.external_volumes().next().is_none() {
        return Ok(());
    }
    let mut unchecked: BTreeSet<&str> = application.services.values().flat_map(mounted).collect();
    let mut in_use: Option<BTreeSet<&str>> = None;
    let collect_in_use = || -> BTreeSet<&str> { state.services().flat_map(|service| mounted(&service.spec)).collect() };
    for resolved in application.external_volumes() {
        // The volume's node may have been removed.
        if unchecked.remove(resolved)
            && !state.nodes().any(|node| node.facts.volumes.contains_key(resolved))
            && !in_use.get_or_insert_with(collect_in_use).contains(resolved)
        {
            let error = ApiError::not_found(
                format!("volume {resolved}"),
                "is declared external but does not exist on any node",
            );
            return Err(error.hint(format!(
                "create it with `gantry volume create {resolved} --node NODE`, or remove 'external'"
            )));
        }
    }
    Ok(())
}

/// Returns whether `problem` is the error for a missing external volume. A node reports a new volume shortly, so a retry may succeed.
#[must_use]
pub fn lacks_volume(state: &State, application: &Application, error: &ApiError) -> bool {
    check_volumes(state, application).is_err_and(|missing| missing == *error)
}
