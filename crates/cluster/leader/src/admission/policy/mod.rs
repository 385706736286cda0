//! Pod Security levels, protected services and quotas; see `docs/design/access-control.md`.
//!
//! **Invariant:** the checks read the transaction, not the request, so they cover every method that writes a service.

mod exposure;
mod loopback;
mod ownership;
mod pod_security;
mod protected;
mod quota;

use std::collections::BTreeMap;

use gantry_model::limits::DURATION_MAX;
use gantry_model::object::{Replica, Service};
use gantry_model::resource::{Kind, PodSecurityLevel, Resource, ResourceKey, image_namespace};
use gantry_model::spec::Application;
use gantry_model::{ApiError, ErrorCode, ImageReference, Name};
use gantry_state::{Claimant, Key, Object, Op, State, Transaction};

use super::unchanged;
use pod_security::{exposure_violations, violations};
pub(super) use protected::live_specs;
pub use quota::{RESERVATION_FIELDS, quota_usage, reservation_usage};

/// Maximum number of violations that an error lists.
const LISTED_MAX: usize = 8;

/// The options of an exec that Pod Security restricts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExecOptions {
    /// Whether the process gets all capabilities.
    pub privileged: bool,
    /// Whether the process runs as another user than the container's.
    pub sets_user: bool,
}

/// What a transaction stores in one namespace.
#[derive(Default)]
struct Writes<'a> {
    services: Vec<&'a Service>,
    /// Configs and secrets.
    data: Vec<&'a Resource>,
    /// Stored frontends and routes whose spec is new.
    exposed: Vec<Claimant<'a>>,
}

/// Checks the services, configs and secrets that a transaction stores, and makes it conflict with concurrent writes that would
/// invalidate a quota check or change a namespace's settings.
///
/// # Errors
/// [`ErrorCode::Denied`] for a Pod Security violation or a protected service, and [`ErrorCode::Exhausted`] for a quota.
pub fn check_write(state: &State, transaction: &mut Transaction, has_host_access: bool) -> Result<(), ApiError> {
    if !has_host_access {
        let mut ops = transaction.ops.iter();
        ops.try_for_each(|op| protected::check_data_deletion(state, op))?;
    }
    let mut rewritten = Vec::new();
    for (namespace, writes) in writes_by_namespace(state, &transaction.ops) {
        let settings = state.namespace(namespace);
        let level = enforced_level(state, namespace, has_host_access);
        for service in &writes.services {
            check_stop_timeout(state, service, level, has_host_access)?;
        }
        for service in writes.services.iter().filter(|service| !service.deleting) {
            check_service(state, service, level, has_host_access)?;
            if !has_host_access {
                exposure::check_service(state, service, level)?;
            }
        }
        for claimant in &writes.exposed {
            let found = exposure_violations(state, *claimant, level);
            if !found.is_empty() {
                return Err(denied(claimant.object(), level, &found));
            }
            if !has_host_access {
                exposure::check_claimant(state, *claimant, level)?;
            }
            if let Some(settings) = settings {
                quota::check_frontends(state, *claimant, &settings.quota)?;
            }
        }
        if !has_host_access {
            protected::check_deletions(state, level, &writes)?;
            protected::check_dependencies(state, namespace, level, &writes)?;
            quota::check_data(state, namespace, &writes.data, &transaction.ops)?;
        }
        let key = ResourceKey::new(Kind::Namespace, "", namespace.as_str());
        if let Some(settings) = settings
            && quota::check(state, namespace, &settings.quota, &writes.services)?
        {
            rewritten.extend(state.resource(&key).cloned().map(Op::put));
        }
        for increased in quota::check_reservations(state, namespace, &writes.services)? {
            transaction
                .require
                .push(unchanged(state, Key::Resource(increased.key())));
            rewritten.push(Op::put(increased.clone()));
        }
        if settings.is_some() || !has_host_access {
            transaction.require.push(unchanged(state, Key::Resource(key)));
        }
    }
    transaction.ops.extend(rewritten);
    loopback::record(state, transaction, has_host_access);
    Ok(())
}

/// Checks the deletions of a garbage collector. An editor may have caused them, so they must be ones that an editor may make.
///
/// # Errors
/// [`ErrorCode::Denied`] if they would expose the volume of a protected service, or remove a config or secret that it refers to.
pub fn check_collection(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    for op in &transaction.ops {
        protected::check_data_deletion(state, op)?;
    }
    let mut writes = writes_by_namespace(state, &transaction.ops).into_iter();
    writes.try_for_each(|(namespace, writes)| {
        protected::check_deletions(state, enforced_level(state, namespace, false), &writes)
    })
}

/// Returns the denial of an application that mounts another namespace's volume. It replaces an admission error, which could reveal
/// whether that volume exists, where it is and what else its users mount.
#[must_use]
pub fn foreign_volume_denial(state: &State, application: &Application, has_host_access: bool) -> Option<ApiError> {
    let namespace = &application.namespace;
    let level = enforced_level(state, namespace, has_host_access);
    if has_host_access || level == PodSecurityLevel::Privileged {
        return None;
    }
    application.services.iter().find_map(|(name, spec)| {
        let mut volumes = ownership::volumes(namespace, spec).into_iter();
        let volume = volumes.find(|volume| !ownership::owns_volume(state, namespace, volume))?;
        let violation = format!("volume '{volume}' outside the namespace");
        Some(denied(format!("service {namespace}/{name}"), level, &[violation]))
    })
}

/// Checks that the caller may run a process in a replica.
///
/// # Errors
/// [`ErrorCode::Denied`] if the namespace's level forbids an option, or the service is protected or shares a volume with one that is.
pub fn check_exec(
    state: &State,
    replica: &Replica,
    options: ExecOptions,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let ExecOptions { privileged, sets_user } = options;
    let level = enforced_level(state, &replica.namespace, has_host_access);
    if level == PodSecurityLevel::Privileged {
        return Ok(());
    }
    if privileged {
        return Err(denied(replica.object(), level, &["exec --privileged".to_string()]));
    }
    if sets_user && level == PodSecurityLevel::Restricted {
        return Err(denied(replica.object(), level, &["exec --user or cp".to_string()]));
    }
    if has_host_access {
        return Ok(());
    }
    let service = state.service(replica.service);
    let service = service.ok_or_else(|| ApiError::new(ErrorCode::NotFound, replica.object(), "not found"))?;
    protected::check(state, service, level, Some(replica.revision))?;
    // The process can write to the volumes of its service.
    let writes = Writes {
        services: vec![service],
        ..Writes::default()
    };
    protected::check_dependencies(state, &replica.namespace, level, &writes)
}

fn writes_by_namespace<'a>(state: &State, ops: &'a [Op]) -> BTreeMap<&'a Name, Writes<'a>> {
    let mut all: BTreeMap<&Name, Writes<'_>> = BTreeMap::new();
    for op in ops {
        let Op::Put(object) = op else { continue };
        if let Object::Service(service) = object.as_ref() {
            all.entry(&service.namespace).or_default().services.push(service);
        } else if let Object::Resource(resource) = object.as_ref()
            && let (Some(_), Some(namespace)) = (resource.data(), &resource.metadata.namespace)
        {
            all.entry(namespace).or_default().data.push(resource);
        } else if let Some(claimant) = Claimant::of(object)
            && state.claimant(claimant.id) != Some(claimant)
        {
            all.entry(claimant.namespace).or_default().exposed.push(claimant);
        }
    }
    all
}

fn configured_level(state: &State, namespace: &Name) -> Option<PodSecurityLevel> {
    state.namespace(namespace)?.pod_security
}

fn enforced_level(state: &State, namespace: &Name, has_host_access: bool) -> PodSecurityLevel {
    configured_level(state, namespace).unwrap_or(if has_host_access {
        PodSecurityLevel::Privileged
    } else {
        PodSecurityLevel::Baseline
    })
}

fn check_service(
    state: &State,
    service: &Service,
    level: PodSecurityLevel,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let mut found = violations(state, &service.namespace, &service.spec, level);
    // A new run of a cron job is treated as an update of the cron job.
    let existing = state.service(service.id).or_else(|| state.service(service.owner?));
    if let Some(existing) = existing {
        if !has_host_access {
            protected::check(state, existing, level, None)?;
        } else if !found.is_empty() {
            // A service that predates the level must remain operable.
            let known = violations(state, &service.namespace, &existing.spec, level);
            found.retain(|violation| !known.contains(violation));
        }
    }
    if !found.is_empty() {
        return Err(denied(service.object(), level, &found));
    }
    check_occupied_names(state, service)?;
    check_images(state, service)
}

/// Checks a new stop timeout. Unlike a spec, it can also change while the service is being deleted.
fn check_stop_timeout(
    state: &State,
    service: &Service,
    level: PodSecurityLevel,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let (Some(timeout), Some(stored)) = (service.metadata.stop_timeout, state.service(service.id)) else {
        return Ok(());
    };
    if stored.metadata.stop_timeout == Some(timeout) {
        return Ok(());
    }
    if timeout > DURATION_MAX {
        let reason = format!("the stop timeout must be at most {DURATION_MAX}");
        return Err(ApiError::new(ErrorCode::Invalid, service.object(), reason));
    }
    if has_host_access {
        return Ok(());
    }
    protected::check(state, stored, level, None)
}

/// Keeps a caller who is exempt from Pod Security from unknowingly sharing a volume or a network with another namespace.
fn check_occupied_names(state: &State, service: &Service) -> Result<(), ApiError> {
    let (reason, hint) = if let Some((volume, other)) = ownership::occupied_volume(state, service) {
        let reason = format!("volume '{volume}' is in use by namespace {other}");
        (reason, "rename the volume, or declare it external to share it")
    } else if let Some((network, other)) = ownership::occupied_network(state, service) {
        let reason = format!("network '{network}' is in use by namespace {other}");
        (
            reason,
            "rename the network, or share one made with `gantry network create`",
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(ErrorCode::Denied, service.object(), reason).hint(hint))
}

/// Keeps images whose tags the editors of a namespace can move out of services with host access.
fn check_images(state: &State, service: &Service) -> Result<(), ApiError> {
    let has_namespace_tag = |image: &&String| {
        let reference = image.parse::<ImageReference>();
        reference.is_ok_and(|parsed| parsed.digest().is_none() && image_namespace(&parsed.to_string()).is_some())
    };
    let Some(image) = service.spec.images().map(|(image, _)| image).find(has_namespace_tag) else {
        return Ok(());
    };
    if configured_level(state, &service.namespace) == Some(PodSecurityLevel::Privileged)
        || violations(state, &service.namespace, &service.spec, PodSecurityLevel::Baseline).is_empty()
    {
        return Ok(());
    }
    let reason =
        format!("violates Pod Security level baseline, so it cannot use image '{image}', which editors can replace");
    Err(ApiError::new(ErrorCode::Denied, service.object(), reason)
        .hint("refer to the image by digest, or tag it outside gantry.local/"))
}

fn denied(object: String, level: PodSecurityLevel, violations: &[String]) -> ApiError {
    let mut listed = violations[..violations.len().min(LISTED_MAX)].join(", ");
    if violations.len() > LISTED_MAX {
        listed = format!("{listed} and {} more", violations.len() - LISTED_MAX);
    }
    let reason = format!("violates Pod Security level {level}: {listed}");
    ApiError::new(ErrorCode::Denied, object, reason)
        .hint("change these settings, or ask an administrator to change the level of the namespace")
}
