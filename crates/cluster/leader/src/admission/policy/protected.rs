//! Protected services: those that violate their namespace's level. A caller who controls their processes or inputs
//! has their host access.

use std::collections::BTreeSet;

use gantry_model::object::{RolloutKind, RolloutState, Service};
use gantry_model::resource::PodSecurityLevel;
use gantry_model::spec::{DataKind, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_state::{Key, Op, State};

use super::pod_security::{exposure_violations, violations};
use super::{Writes, ownership};
use crate::admission::data::{kind_name, routes_serving};
use crate::admission::volume_policies;

pub(super) const HINT: &str = "this requires the permission 'use hostaccess'; ask an administrator";

/// With more mounted volumes than this, it is cheaper to skip unprotected services than to compare their volumes.
const VOLUMES_COMPARED_MAX: usize = 16;

/// Fails if the service is protected, or the given revision of it violates the level.
pub(super) fn check(
    state: &State,
    service: &Service,
    level: PodSecurityLevel,
    revision: Option<u32>,
) -> Result<(), ApiError> {
    let specs = live_specs(state, service, revision);
    let mut found = specs
        .iter()
        .flat_map(|spec| violations(state, &service.namespace, spec, level));
    let Some(violation) = found.next() else {
        return Ok(());
    };
    let reason = format!("is protected because it violates Pod Security level {level}: {violation}");
    Err(ApiError::new(ErrorCode::Denied, service.object(), reason).hint(HINT))
}

/// Fails if the writes delete a service with host access that has a named volume, because the volume would lose its protection.
pub(super) fn check_deletions(state: &State, level: PodSecurityLevel, writes: &Writes<'_>) -> Result<(), ApiError> {
    let deleted = writes.services.iter().filter(|service| service.deleting);
    let stored = deleted.filter_map(|service| state.service(service.id));
    for service in stored.filter(|service| !service.deleting) {
        let volumes = |spec: &&ServiceSpec| ownership::volumes(&service.namespace, spec);
        let volume = live_specs(state, service, None).iter().flat_map(volumes).next();
        if let Some(volume) = volume
            && check(state, service, level.min(PodSecurityLevel::Baseline), None).is_err()
        {
            let reason = format!("is protected, and deleting it would expose volume {volume}");
            return Err(ApiError::new(ErrorCode::Denied, service.object(), reason).hint(HINT));
        }
    }
    Ok(())
}

/// Fails if `op` deletes a config or secret that a protected pod refers to. Unlike a pinned one, it can be deleted while in use.
pub(super) fn check_data_deletion(state: &State, op: &Op) -> Result<(), ApiError> {
    let Op::Delete(Key::Resource(key)) = op else {
        return Ok(());
    };
    let Some(stored) = state.resource(key) else {
        return Ok(());
    };
    let (Some((kind, _)), Some(namespace)) = (stored.data(), &stored.metadata.namespace) else {
        return Ok(());
    };
    let (level, deleted) = (
        super::enforced_level(state, namespace, false),
        (kind, stored.metadata.name.clone()),
    );
    let refers = |spec: &&ServiceSpec| spec.referenced_data().any(|one| one == deleted);
    let pods = state.services_in(namespace);
    for service in pods.filter(|service| !service.deleting && service.spec.template.pod.is_some()) {
        if live_specs(state, service, None).iter().any(refers) && check(state, service, level, None).is_err() {
            let object = format!("{} {namespace}/{}", kind_name(kind), deleted.1);
            let reason = format!("is used by protected {}", service.object());
            return Err(ApiError::new(ErrorCode::Denied, object, reason).hint(HINT));
        }
    }
    Ok(())
}

/// Fails if the writes mount a volume, or replace a config or secret, that a protected service or route uses, or if they run as a
/// one-off command of a protected service.
pub(super) fn check_dependencies(
    state: &State,
    namespace: &Name,
    level: PodSecurityLevel,
    writes: &Writes<'_>,
) -> Result<(), ApiError> {
    let written = || writes.services.iter().filter(|service| !service.deleting);
    written().try_for_each(|service| check_joins(state, service, level))?;
    // Network policies admit a one-off command as its service.
    let origins = written().filter_map(|service| state.service_named(namespace, service.spec.one_off_of()?));
    for origin in origins {
        check(state, origin, level, None)?;
    }
    let mounted: Vec<String> = written()
        .flat_map(|service| ownership::volumes(namespace, &service.spec))
        .collect();
    let mut replaced: BTreeSet<(DataKind, &Name)> = BTreeSet::new();
    for resource in &writes.data {
        let new = resource
            .data()
            .filter(|(_, object)| object.version.is_none_or(|id| state.data(id).is_none()));
        replaced.extend(new.map(|(kind, _)| (kind, &resource.metadata.name)));
    }
    // The leader stores an ACME certificate in the secret that its rule names.
    let routed = writes.exposed.iter().flat_map(|route| route.rules());
    let rules = written().flat_map(|service| &service.spec.ingress).chain(routed);
    let issued = rules
        .filter_map(|rule| rule.tls.as_ref())
        .filter(|tls| tls.acme.is_some());
    replaced.extend(issued.map(|tls| (DataKind::Secret, &tls.secret.source)));
    if mounted.is_empty() && replaced.is_empty() {
        return Ok(());
    }
    for (kind, name) in &replaced {
        let routes = routes_serving(state, *kind, namespace, name);
        if let Some(route) = routes
            .into_iter()
            .find(|route| !exposure_violations(state, *route, level).is_empty())
        {
            let reason = format!("is used by protected {}", route.object());
            return Err(ApiError::new(ErrorCode::Denied, format!("secret {namespace}/{name}"), reason).hint(HINT));
        }
    }
    for service in state.services_in(namespace) {
        if mounted.len() > VOLUMES_COMPARED_MAX && check(state, service, level, None).is_ok() {
            continue;
        }
        let specs = live_specs(state, service, None);
        let shared = specs.iter().find_map(|spec| {
            shared_volume(namespace, spec, &mounted).or_else(|| shared_data(state, namespace, spec, &replaced))
        });
        if let Some(object) = shared
            && check(state, service, level, None).is_err()
        {
            let reason = format!("is used by protected {}", service.object());
            return Err(ApiError::new(ErrorCode::Denied, object, reason).hint(HINT));
        }
    }
    Ok(())
}

/// Fails if a protected service shares volumes or namespaces with `service` through a join: in either direction, or of a third service.
fn check_joins(state: &State, service: &Service, level: PodSecurityLevel) -> Result<(), ApiError> {
    let namespace = &service.namespace;
    let sources: BTreeSet<&Name> = service.spec.joined_services().chain([&service.name]).collect();
    for source in sources {
        let users = state.joiners_of(namespace, source);
        let mut others = users.chain(state.service_named(namespace, source));
        if let Some(other) =
            others.find(|other| other.name != service.name && check(state, other, level, None).is_err())
        {
            let reason = format!("shares volumes or namespaces with protected {}", other.object());
            return Err(ApiError::new(ErrorCode::Denied, service.object(), reason).hint(HINT));
        }
    }
    Ok(())
}

fn shared_volume(namespace: &Name, spec: &ServiceSpec, mounted: &[String]) -> Option<String> {
    let used = ownership::volumes(namespace, spec);
    let is_used = |volume: &&String| used.iter().any(|other| ownership::may_be_same_volume(other, volume));
    mounted.iter().find(is_used).map(|volume| format!("volume {volume}"))
}

fn shared_data(
    state: &State,
    namespace: &Name,
    spec: &ServiceSpec,
    replaced: &BTreeSet<(DataKind, &Name)>,
) -> Option<String> {
    let certificates = spec.ingress.iter().flat_map(|rule| rule.secrets());
    let ids = spec.mounted_data().chain(certificates.filter_map(|secret| secret.id));
    let pinned = ids
        .filter_map(|id| state.data(id))
        .map(|record| (record.kind, record.name.clone()));
    let of_backups = volume_policies::secrets(spec).map(|name| (DataKind::Secret, name.clone()));
    let mut names = pinned.chain(spec.referenced_data()).chain(of_backups);
    let (kind, name) = names.find(|(kind, name)| replaced.contains(&(*kind, name)))?;
    Some(format!("{} {namespace}/{name}", kind_name(kind)))
}

/// Returns the specs that the service runs or that an automatic rollback can return to, and that of `revision`.
pub(in crate::admission) fn live_specs<'a>(
    state: &'a State,
    service: &'a Service,
    revision: Option<u32>,
) -> Vec<&'a ServiceSpec> {
    let live = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_active() || replica.holds_resources());
    let update = service.rollout.as_deref().filter(|rollout| {
        rollout.kind == RolloutKind::Update && matches!(rollout.state, RolloutState::Running | RolloutState::Paused)
    });
    let mut numbers: BTreeSet<u32> = live.map(|replica| replica.revision).chain(revision).collect();
    numbers.extend(update.map(|rollout| rollout.from));
    numbers.remove(&service.revision);
    let earlier = numbers
        .into_iter()
        .filter_map(|number| state.revision_of(service.id, number));
    std::iter::once(&*service.spec)
        .chain(earlier.map(|record| &*record.spec))
        .collect()
}
