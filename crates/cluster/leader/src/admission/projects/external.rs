//! Checks a manifest's external volumes, networks, configs and secrets.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::ApiError;
use gantry_model::resource::ResourceKey;
use gantry_model::spec::{Application, DataKind, MountKind, ServiceSpec};
use gantry_state::State;

use crate::admission::versions::data;

/// Maximum number of missing objects that an error names. It travels in the trailers of a response, whose size is limited.
const LISTED_MAX: usize = 12;

/// An external object that does not exist.
struct Missing {
    /// Such as `network yard`.
    object: String,
    reason: &'static str,
    /// The command that creates the object.
    command: String,
}

/// Checks that the external objects exist. Creating them implicitly would yield an empty volume or a network
/// without peers, which is rarely intended.
///
/// # Errors
/// Fails with one error for all volumes that no node has, and all networks, configs and secrets that do not exist.
pub(crate) fn check(state: &State, application: &Application) -> Result<(), ApiError> {
    let mut missing = missing_volumes(state, application);
    missing.extend(missing_networks(state, application));
    missing.extend(missing_data(state, application));
    reject(application, &missing)
}

/// Like [`check`], for a rollback, which finds its configs and secrets in its release.
pub(crate) fn check_volumes_and_networks(state: &State, application: &Application) -> Result<(), ApiError> {
    let mut missing = missing_volumes(state, application);
    missing.extend(missing_networks(state, application));
    reject(application, &missing)
}

fn reject(application: &Application, missing: &[Missing]) -> Result<(), ApiError> {
    match missing {
        [] => Ok(()),
        [only] => {
            let error = ApiError::not_found(only.object.as_str(), only.reason);
            Err(error.hint(format!("create it with `{}`, or remove 'external'", only.command)))
        }
        several => Err(combine(application, several)),
    }
}

fn combine(application: &Application, missing: &[Missing]) -> ApiError {
    let listed = &missing[..missing.len().min(LISTED_MAX)];
    let objects: Vec<&str> = listed.iter().map(|item| item.object.as_str()).collect();
    let commands: Vec<String> = listed.iter().map(|item| format!("`{}`", item.command)).collect();
    let more = match missing.len() - listed.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let reason = format!(
        "{} external objects do not exist: {}{more}",
        missing.len(),
        objects.join(", ")
    );
    let error = ApiError::not_found(format!("project {}", application.namespace), reason);
    error.hint(format!("create them with {}", commands.join(", ")))
}

fn missing_data(state: &State, application: &Application) -> Vec<Missing> {
    let namespace = &application.namespace;
    let mut missing = Vec::new();
    for (kind, specs) in [
        (DataKind::Config, &application.configs),
        (DataKind::Secret, &application.secrets),
    ] {
        let external = specs.iter().filter(|(_, spec)| spec.content.is_none());
        let names = external.map(|(key, spec)| spec.shared_name.as_ref().unwrap_or(key));
        for name in BTreeSet::from_iter(names) {
            let key = ResourceKey::new(kind.into(), namespace.as_str(), name.as_str());
            if state.resource(&key).is_none() {
                missing.push(Missing {
                    object: key.to_string(),
                    reason: data::REASON_MISSING,
                    command: data::create_command(kind, namespace, name),
                });
            }
        }
    }
    missing
}

fn missing_networks(state: &State, application: &Application) -> Vec<Missing> {
    let mut missing = Vec::new();
    let external = application.networks.iter().filter(|(_, spec)| spec.external);
    let attachments = application
        .services
        .values()
        .flat_map(|service| service.networks.values());
    let mut attached: BTreeSet<&str> = attachments.map(|attachment| attachment.network.as_str()).collect();
    for (name, spec) in external {
        let resolved = spec.shared_name.as_ref().unwrap_or(name).as_str();
        let is_known = || state.network(resolved).is_some() || state.network_users(resolved).next().is_some();
        if attached.remove(resolved) && resolved != gantry_model::cluster_network::POD_NETWORK && !is_known() {
            missing.push(Missing {
                object: format!("network {resolved}"),
                reason: "is declared external but does not exist",
                command: format!("gantry network create {resolved}"),
            });
        }
    }
    missing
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

fn missing_volumes(state: &State, application: &Application) -> Vec<Missing> {
    let mut missing = Vec::new();
    if application.external_volumes().next().is_none() {
        return missing;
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
            missing.push(Missing {
                object: format!("volume {resolved}"),
                reason: "is declared external but does not exist on any node",
                command: format!("gantry volume create {resolved} --node NODE"),
            });
        }
    }
    missing
}

/// Returns whether `error` reports a missing external volume. A node reports a new volume shortly, so a retry may succeed.
#[must_use]
pub fn lacks_volume(state: &State, application: &Application, error: &ApiError) -> bool {
    !missing_volumes(state, application).is_empty() && check(state, application).is_err_and(|missing| missing == *error)
}
