//! Pod Security levels, reserved settings and quotas; see `docs/design/access-control.md`.
//!
//! **Invariant:** the checks read the transaction, not the request, so they cover every method that writes a service.
//! **Invariant:** a namespace is the unit of trust. Nothing in it is shielded from its editors.

mod expressions;
mod isolation;
mod level;
mod loopback;
mod ownership;
mod pod_security;
mod quota;
mod reserved;
mod shares;
mod tags;
mod termination;

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::limits::{DURATION_MAX, truncate};
use gantry_model::object::{Replica, Service, TemplateChanges};
use gantry_model::resource::{PodSecurityLevel, Resource, image_namespace};
use gantry_model::spec::Application;
use gantry_model::{ApiError, Cause, ErrorCode, ImageReference, Name};
use gantry_state::{Claimant, Key, Object, Op, State, Transaction};
use level::{configured_level, namespace_key};
use pod_security::violations;

use super::unchanged;
pub use expressions::check as check_expressions;
pub use isolation::{check as check_isolation, has_listener_host, others as other_isolated};
pub use level::{is_privileged, raise_levels, raised_for, reset_level};
pub use quota::quota_usage;
pub use reserved::names_machine;
pub use shares::{check_derived_ports, check_gateway_count};
pub use tags::{check_tag_changes, privileged_tags};
pub use termination::is_terminating;

/// Maximum number of items that a message lists.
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
    /// For each replica that gets an ephemeral container or another image, its service as if the template had that.
    extended: Vec<Service>,
    /// The replicas that request new sizes.
    resized: Vec<(&'a Replica, &'a TemplateChanges)>,
    /// Configs and secrets.
    data: Vec<&'a Resource>,
    /// Stored frontends and routes whose spec is new.
    exposed: Vec<Claimant<'a>>,
    /// Describes the volumes that get a backup policy with host access, and each policy.
    backups: Vec<(String, String)>,
}

impl<'a> Writes<'a> {
    fn add_changes(&mut self, state: &State, replica: &'a Replica, changes: &'a TemplateChanges) {
        let stored = &replica.metadata().changes;
        if changes.requested != stored.requested {
            self.resized.push((replica, changes));
        }
        let [before, after] = [&**stored, changes].map(|version| version.own_images().map(|(image, ..)| image));
        if before.ne(after)
            && let Some(service) = state.service(replica.service)
            && let Some(revision) = state.revision_of(replica.service, replica.revision)
        {
            self.extended.push(Service {
                spec: Arc::new(changes.applied(&revision.spec).into_owned()),
                ..service.clone()
            });
        }
    }

    /// Iterates over the services that are not being deleted, and those of `extended`.
    fn active_services(&self) -> impl Iterator<Item = &Service> {
        let stored = self.services.iter().copied().filter(|service| !service.deleting);
        stored.chain(&self.extended)
    }
}

/// Checks what a transaction stores, and makes it conflict with concurrent writes that would invalidate a check or change a namespace's
/// settings.
///
/// # Errors
/// [`ErrorCode::Denied`] for a Pod Security violation, a reserved setting or a new object in a namespace that is being deleted, and
/// [`ErrorCode::Exhausted`] for a quota.
pub fn check_write(state: &State, transaction: &mut Transaction, has_host_access: bool) -> Result<(), ApiError> {
    termination::check(state, &transaction.ops)?;
    isolation::check_changes(state, &transaction.ops)?;
    let written_levels = level::written_levels(&transaction.ops);
    for (namespace, written) in &written_levels {
        level::check_change(state, namespace, *written)?;
    }
    let mut rewritten = Vec::new();
    for (namespace, writes) in writes_by_namespace(state, &transaction.ops) {
        let settings = state.namespace(namespace);
        let written_level = written_levels.get(namespace.as_str()).copied();
        let level = written_level.or_else(|| configured_level(state, namespace));
        let level = level.unwrap_or(PodSecurityLevel::Baseline);
        for service in &writes.services {
            check_stop_timeout(state, service)?;
        }
        for service in writes.active_services() {
            check_service(state, service, level, has_host_access)?;
        }
        if let Some((volume, setting)) = writes.backups.first().filter(|_| level != PodSecurityLevel::Privileged) {
            return Err(denied(
                state,
                namespace,
                volume.clone(),
                level,
                std::slice::from_ref(setting),
            ));
        }
        let services = writes.services.iter().copied().map(Claimant::from);
        let routed: Vec<Claimant<'_>> = services.chain(writes.exposed.iter().copied()).collect();
        let uses_given = isolation::check(state, namespace, &routed)?;
        if !has_host_access && level != PodSecurityLevel::Privileged {
            check_reserved(state, &writes)?;
        }
        if !has_host_access {
            quota::check_data(state, namespace, &writes.data, &transaction.ops)?;
        }
        // A rewrite of the settings makes a concurrent quota check or change of the level start again.
        let mut rewrites_settings = level == PodSecurityLevel::Privileged
            && (!writes.backups.is_empty()
                || writes
                    .active_services()
                    .any(|service| level::gains_host_access(state, service)));
        rewrites_settings |= uses_given;
        rewrites_settings |= expressions::check(state, namespace, &routed)?;
        if !has_host_access && level != PodSecurityLevel::Privileged {
            rewrites_settings |= shares::check(state, namespace, &routed)?;
        }
        if let Some(settings) = settings {
            for claimant in &writes.exposed {
                quota::check_frontends(state, *claimant, &settings.quota)?;
            }
            rewrites_settings |= quota::check(state, namespace, &settings.quota, &writes.services)?;
            for (replica, changes) in &writes.resized {
                rewrites_settings |= quota::check_resize(state, replica, changes, &settings.quota)?;
            }
        }
        let key = namespace_key(namespace);
        if rewrites_settings && written_level.is_none() {
            rewritten.extend(state.resource(&key).cloned().map(Op::put));
        }
        if settings.is_some() || !has_host_access {
            transaction.require.push(unchanged(state, Key::Resource(key)));
        }
    }
    transaction.ops.extend(rewritten);
    loopback::record(state, transaction, has_host_access);
    Ok(())
}

/// Returns the denial of an application that mounts another namespace's volume. It replaces an admission error, which could reveal
/// whether that volume exists, where it is and what else its users mount.
#[must_use]
pub fn foreign_volume_denial(state: &State, application: &Application, has_host_access: bool) -> Option<ApiError> {
    let namespace = &application.namespace;
    let level = configured_level(state, namespace).unwrap_or(PodSecurityLevel::Baseline);
    if has_host_access || level == PodSecurityLevel::Privileged {
        return None;
    }
    application.services.iter().find_map(|(name, spec)| {
        let mut volumes = ownership::volumes(namespace, spec).into_iter();
        let volume = volumes.find(|volume| !ownership::owns_volume(state, namespace, volume))?;
        let violation = format!("volume '{volume}' outside the namespace");
        Some(denied(
            state,
            namespace,
            format!("service {namespace}/{name}"),
            level,
            &[violation],
        ))
    })
}

/// Checks that the caller may run a process in a replica.
///
/// # Errors
/// [`ErrorCode::Denied`] if the namespace's level forbids an option. Without a level, a caller who may use host access has
/// all options, as it does through the node's engine.
pub fn check_exec(
    state: &State,
    replica: &Replica,
    options: ExecOptions,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let ExecOptions { privileged, sets_user } = options;
    let level = match configured_level(state, &replica.namespace) {
        Some(level) => level,
        None if has_host_access => PodSecurityLevel::Privileged,
        None => PodSecurityLevel::Baseline,
    };
    if level == PodSecurityLevel::Privileged {
        return Ok(());
    }
    if privileged {
        return Err(denied(
            state,
            &replica.namespace,
            replica.object(),
            level,
            &["exec --privileged".to_string()],
        ));
    }
    if sets_user && level == PodSecurityLevel::Restricted {
        return Err(denied(
            state,
            &replica.namespace,
            replica.object(),
            level,
            &["exec --user or cp".to_string()],
        ));
    }
    Ok(())
}

/// Checks that a node may open the backup repository at `location` for a namespace. Its record outlives the policy that was checked.
///
/// # Errors
/// [`ErrorCode::Denied`] for a directory, unless the namespace is privileged or the caller may use host access.
pub fn check_repository(
    state: &State,
    namespace: &Name,
    location: &str,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let level = configured_level(state, namespace).unwrap_or(PodSecurityLevel::Baseline);
    if has_host_access || level == PodSecurityLevel::Privileged || !location.starts_with('/') {
        return Ok(());
    }
    Err(denied(
        state,
        namespace,
        format!("namespace {namespace}"),
        level,
        &[format!("backup to host path {location}")],
    ))
}

/// Returns whether a service has settings that give access to its nodes.
pub(crate) fn has_host_access(state: &State, service: &Service) -> bool {
    level::host_access_of(state, &service.namespace, &service.spec).is_some()
}

fn writes_by_namespace<'a>(state: &'a State, ops: &'a [Op]) -> BTreeMap<&'a Name, Writes<'a>> {
    let mut all: BTreeMap<&Name, Writes<'_>> = BTreeMap::new();
    for op in ops {
        if let Op::SetMetadata { replica, metadata } = op
            && let Some(replica) = state.replica(*replica)
            && metadata.changes != replica.metadata().changes
        {
            all.entry(&replica.namespace)
                .or_default()
                .add_changes(state, replica, &metadata.changes);
        }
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
        } else if let Object::Volume(record) = object.as_ref()
            && let Some((namespace, setting)) = level::directory_backup(record)
            && !state
                .volumes(&record.name)
                .filter_map(level::directory_backup)
                .any(|(owner, stored)| owner == namespace && stored == setting)
        {
            all.entry(namespace)
                .or_default()
                .backups
                .push((record.describe(), setting));
        }
    }
    all
}

fn check_service(
    state: &State,
    service: &Service,
    level: PodSecurityLevel,
    has_host_access: bool,
) -> Result<(), ApiError> {
    let found = new_violations(state, service, level, has_host_access);
    if !found.is_empty() {
        return Err(denied(state, &service.namespace, service.object(), level, &found));
    }
    check_occupied_names(state, service)?;
    check_images(state, service)
}

/// Returns the violations that forbid a write. A service that predates the level `restricted` must remain operable, so it keeps its
/// violations while its template is unchanged, or if the caller has host access.
fn new_violations(state: &State, service: &Service, level: PodSecurityLevel, has_host_access: bool) -> Vec<String> {
    let mut found = violations(state, &service.namespace, &service.spec, level);
    if let Some(stored) = predecessor(state, service).filter(|_| !found.is_empty())
        && (has_host_access || stored.spec.template == service.spec.template)
    {
        let known = violations(state, &service.namespace, &stored.spec, level);
        found.retain(|violation| !known.contains(violation));
    }
    found
}

/// Returns the stored service that a write updates. A new run of a cron job counts as an update of the cron job.
fn predecessor<'a>(state: &'a State, written: &Service) -> Option<&'a Service> {
    state.service(written.id).or_else(|| state.service(written.owner?))
}

/// Checks that the writes add no reserved setting to a service, frontend or route.
fn check_reserved(state: &State, writes: &Writes<'_>) -> Result<(), ApiError> {
    for service in writes.active_services() {
        let settings = |service: &Service| reserved::of_service(state, &service.namespace, &service.spec);
        let known = || predecessor(state, service).map(settings);
        check_assigned(service.object(), settings(service), known)?;
    }
    for claimant in &writes.exposed {
        let known = || Some(reserved::of_claimant(state, state.claimant(claimant.id)?));
        check_assigned(claimant.object(), reserved::of_claimant(state, *claimant), known)?;
    }
    Ok(())
}

/// Checks that the stored object has each of the `requested` settings.
fn check_assigned(
    object: String,
    mut requested: Vec<String>,
    known: impl FnOnce() -> Option<Vec<String>>,
) -> Result<(), ApiError> {
    if !requested.is_empty() {
        let known = known().unwrap_or_default();
        requested.retain(|setting| !known.contains(setting));
    }
    if requested.is_empty() {
        return Ok(());
    }
    let reason = format!("has settings that only an administrator can add: {}", list(&requested));
    Err(ApiError::denied(object, reason)
        .hint("change these settings, or ask a user with the permission 'use hostaccess' to apply them once"))
}

/// Checks a new stop timeout. Unlike a spec, it can also change while the service is being deleted.
fn check_stop_timeout(state: &State, service: &Service) -> Result<(), ApiError> {
    let timeout = service.metadata.stop_timeout;
    let is_changed = |stored: &Service| stored.metadata.stop_timeout != timeout;
    if timeout.is_some_and(|timeout| timeout > DURATION_MAX) && state.service(service.id).is_some_and(is_changed) {
        let reason = format!("the stop timeout must be at most {DURATION_MAX}");
        return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason));
    }
    Ok(())
}

/// Keeps a privileged namespace or an administrator from unknowingly sharing a volume or a network with another namespace.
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
    Err(ApiError::about(ErrorCode::Denied, service.reference(), reason).hint(hint))
}

/// Keeps images whose tags the editors of another namespace can move out of services with host access.
fn check_images(state: &State, service: &Service) -> Result<(), ApiError> {
    let has_foreign_tag = |image: &&String| {
        let reference = image.parse::<ImageReference>();
        reference.is_ok_and(|parsed| {
            let is_foreign = |owner: &str| owner != service.namespace.as_str();
            parsed.digest().is_none() && image_namespace(&parsed.to_string()).is_some_and(is_foreign)
        })
    };
    let Some(image) = service.spec.images().map(|(image, _)| image).find(has_foreign_tag) else {
        return Ok(());
    };
    if !has_host_access(state, service) {
        return Ok(());
    }
    let reason = format!("has host access, so it cannot use image '{image}', which another namespace can replace");
    Err(ApiError::about(ErrorCode::Denied, service.reference(), reason)
        .hint("refer to the image by digest, or tag it outside gantry.local/"))
}

/// The length up to which the cause of a denial repeats a setting, which may contain a long path.
const SETTING_BYTES_MAX: usize = 64;

fn denied(state: &State, namespace: &Name, object: String, level: PodSecurityLevel, violations: &[String]) -> ApiError {
    let reason = format!("violates Pod Security level {level}: {}", list(violations));
    let (relaxed, risk) = match level {
        PodSecurityLevel::Restricted => (PodSecurityLevel::Baseline, ""),
        PodSecurityLevel::Baseline | PodSecurityLevel::Privileged => (
            PodSecurityLevel::Privileged,
            ", which makes the namespace's editors root on every node",
        ),
    };
    let first = violations
        .first()
        .map_or("", |setting| truncate(setting, SETTING_BYTES_MAX));
    let error = ApiError::denied(object, reason).caused_by(Cause::Setting(first.to_string()));
    if relaxed == PodSecurityLevel::Privileged && state.isolation(namespace).is_some() {
        return error.hint("change these settings, which an isolated namespace cannot have");
    }
    error.hint(format!(
        "change these settings, or ask an administrator to run `kubectl label --overwrite namespace {namespace} \
         pod-security.kubernetes.io/enforce={relaxed}` or `gantry namespace update {namespace} --pod-security {relaxed}`{risk}"
    ))
}

/// Joins the first items for a message, and counts the others.
#[must_use]
pub fn list(items: &[String]) -> String {
    let listed = items[..items.len().min(LISTED_MAX)].join(", ");
    match items.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        omitted => format!("{listed} and {omitted} more"),
    }
}
