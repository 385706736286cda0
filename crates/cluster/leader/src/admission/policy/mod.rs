//! Pod Security levels and reserved settings; see `docs/design/access-control.md`.
//!
//! **Invariant:** the checks read the transaction, not the request, so they cover every method that writes a service.
//! **Invariant:** a namespace is the unit of trust. Nothing in it is shielded from its editors.
//!
//! # Example
//!
//! A transaction stores the service `shop/web`, and `shop` has no configured level, which counts as `baseline`. "Host access" is the
//! caller's permission `use hostaccess`, which administrators have.
//!
//! - The service mounts `/etc` of the node. That violates `baseline`, so [`check_write`] denies it, for every caller. For a caller
//!   with host access, [`raise_levels`] has run before and added the level `privileged` to the same transaction, so the write passes.
//! - The service publishes port 80. No level forbids that, but the port is *reserved*, because all namespaces compete for it. A
//!   caller with host access may add it. An editor may not, but may keep it in later updates.
//! - The service has neither. It passes, and the caller goes on to the quotas (`check_limits` in `gantry-kube-translate`).
//!
//! # Concurrent writes
//!
//! The checks read a state that can be outdated at the commit. A transaction therefore requires that the namespace's settings are
//! unchanged. One that consumes something limited, or that relies on the level `privileged`, also stores the settings again as they
//! are. Of two such transactions only the first commits, and the second is decided again.

mod attachments;
mod claims;
mod data_size;
mod expressions;
mod follow;
mod isolation;
mod level;
mod loopback;
mod ownership;
mod pod_security;
mod preview_hosts;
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
pub use attachments::check as check_attachments;
pub use expressions::check as check_expressions;
pub use isolation::{check as check_isolation, has_listener_host, others as other_isolated};
pub use level::{is_privileged, raise_levels, raised_for, reset_level};
pub use preview_hosts::preview_hosts;
pub use reserved::{names_machine, of_claimant as reserved_settings};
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
    /// Configs and secrets.
    data: Vec<&'a Resource>,
    /// Stored frontends and routes whose spec is new.
    exposed: Vec<Claimant<'a>>,
    /// The volumes that get a backup policy with host access.
    backups: Vec<HostBackup>,
}

/// A backup policy that makes a node write to one of its directories.
struct HostBackup {
    /// Describes the volume.
    volume: String,
    /// Describes the policy.
    setting: String,
}

impl Writes<'_> {
    /// Adds the changes of one replica. They are in no service's template, so the checks of services would miss them.
    fn add_changes(&mut self, state: &State, replica: &Replica, changes: &TemplateChanges) {
        let stored = &replica.metadata().changes;
        if !has_same_images(stored, changes)
            && let Some(service) = state.service(replica.service)
            && let Some(revision) = state.revision_without_changes(replica)
        {
            self.extended.push(Service {
                spec: Arc::new(changes.extended(&revision.spec).into_owned()),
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

/// Returns whether two versions of a replica's changes have the same images, including those of ephemeral containers.
fn has_same_images(stored: &TemplateChanges, written: &TemplateChanges) -> bool {
    let before = stored.own_images().map(|(image, ..)| image);
    let after = written.own_images().map(|(image, ..)| image);
    before.eq(after)
}

/// Checks what a transaction stores, and makes it conflict with concurrent writes that would invalidate a check or change a namespace's
/// settings.
///
/// # Errors
/// [`ErrorCode::Denied`] for a Pod Security violation, a reserved setting or a new object in a namespace that is being deleted, and
/// [`ErrorCode::Exhausted`] if the namespace takes more than its share of something.
pub fn check_write(state: &State, transaction: &mut Transaction, has_host_access: bool) -> Result<(), ApiError> {
    termination::check(state, &transaction.ops)?;
    isolation::check_changes(state, &transaction.ops)?;
    let written_levels = level::written_levels(&transaction.ops);
    for (namespace, written) in &written_levels {
        level::check_change(state, namespace, *written)?;
    }
    let mut rewritten = Vec::new();
    for (namespace, writes) in writes_by_namespace(state, &transaction.ops) {
        // A level that the transaction stores already applies to the transaction's other writes.
        let written_level = written_levels.get(namespace.as_str()).copied();
        let check = NamespaceCheck {
            state,
            namespace,
            writes: &writes,
            level: written_level.unwrap_or_else(|| effective_level(state, namespace)),
            has_host_access,
        };
        let must_serialize = check.run(&transaction.ops)?;
        let key = namespace_key(namespace);
        // A transaction that writes the settings anyway must not have them overwritten with the stored ones.
        if must_serialize && written_level.is_none() {
            rewritten.extend(state.resource(&key).cloned().map(Op::put));
        }
        if state.namespace(namespace).is_some() || !has_host_access {
            transaction.require.push(unchanged(state, Key::Resource(key)));
        }
    }
    transaction.ops.extend(rewritten);
    loopback::record(state, transaction, has_host_access);
    Ok(())
}

/// The checks of what a transaction stores in one namespace.
struct NamespaceCheck<'a> {
    state: &'a State,
    namespace: &'a Name,
    writes: &'a Writes<'a>,
    /// The level that the namespace has after the transaction.
    level: PodSecurityLevel,
    /// Whether the caller may use host access.
    has_host_access: bool,
}

impl NamespaceCheck<'_> {
    /// Runs all checks. Returns whether a concurrent write in the namespace could invalidate one, so that the two must conflict.
    fn run(&self, ops: &[Op]) -> Result<bool, ApiError> {
        let Self {
            state,
            namespace,
            writes,
            ..
        } = *self;
        self.check_pod_security()?;

        let services = writes.services.iter().copied().map(Claimant::from);
        let claimants: Vec<Claimant<'_>> = services.chain(writes.exposed.iter().copied()).collect();
        let mut must_serialize = isolation::check(state, namespace, &claimants)?;
        if !self.may_take_shared_resources() {
            check_reserved(state, writes)?;
        }
        if !self.has_host_access {
            data_size::check(state, namespace, &writes.data, ops)?;
        }
        must_serialize |= self.relies_on_privileged_level();
        must_serialize |= attachments::check(state, namespace, &claimants)?;
        must_serialize |= expressions::check(state, namespace, &claimants)?;
        if !self.may_take_shared_resources() {
            must_serialize |= shares::check(state, namespace, &claimants)?;
        }
        Ok(must_serialize)
    }

    /// Returns whether the write may take what all namespaces compete for. The editors of a privileged namespace are root on every
    /// node, so withholding it from them would protect nothing.
    fn may_take_shared_resources(&self) -> bool {
        self.has_host_access || self.level == PodSecurityLevel::Privileged
    }

    /// Checks the services and backup policies against the level.
    fn check_pod_security(&self) -> Result<(), ApiError> {
        for service in &self.writes.services {
            check_stop_timeout(self.state, service)?;
            follow::check(self.state, service, self.has_host_access)?;
        }
        for service in self.writes.active_services() {
            check_service(self.state, service, self.level, self.has_host_access)?;
        }
        if self.level != PodSecurityLevel::Privileged
            && let Some(backup) = self.writes.backups.first()
        {
            let settings = std::slice::from_ref(&backup.setting);
            return Err(denied(
                self.state,
                self.namespace,
                backup.volume.clone(),
                self.level,
                settings,
            ));
        }
        Ok(())
    }

    /// Returns whether the write adds host access, so that a concurrent write must not lower the level.
    fn relies_on_privileged_level(&self) -> bool {
        if self.level != PodSecurityLevel::Privileged {
            return false;
        }
        !self.writes.backups.is_empty()
            || self
                .writes
                .active_services()
                .any(|service| level::gains_host_access(self.state, service))
    }
}

/// Returns the stored level of a namespace, or the default.
fn effective_level(state: &State, namespace: &Name) -> PodSecurityLevel {
    configured_level(state, namespace).unwrap_or(PodSecurityLevel::Baseline)
}

/// Returns the denial of an application that mounts another namespace's volume. It replaces an admission error, which could reveal
/// whether that volume exists, where it is and what else its users mount.
#[must_use]
pub fn foreign_volume_denial(state: &State, application: &Application, has_host_access: bool) -> Option<ApiError> {
    let namespace = &application.namespace;
    let level = effective_level(state, namespace);
    if has_host_access || level == PodSecurityLevel::Privileged {
        return None;
    }
    for (name, spec) in application.services.iter() {
        for volume in ownership::volumes(namespace, spec) {
            if !ownership::owns_volume(state, namespace, &volume) {
                let object = format!("service {namespace}/{name}");
                let violation = format!("volume '{volume}' outside the namespace");
                return Some(denied(state, namespace, object, level, &[violation]));
            }
        }
    }
    None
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
    let level = match configured_level(state, &replica.namespace) {
        Some(level) => level,
        None if has_host_access => PodSecurityLevel::Privileged,
        None => PodSecurityLevel::Baseline,
    };
    let violation = match level {
        PodSecurityLevel::Baseline | PodSecurityLevel::Restricted if options.privileged => "exec --privileged",
        // That user could be root, which `restricted` denies to the container itself.
        PodSecurityLevel::Restricted if options.sets_user => "exec --user or cp",
        PodSecurityLevel::Privileged | PodSecurityLevel::Baseline | PodSecurityLevel::Restricted => return Ok(()),
    };
    Err(denied(
        state,
        &replica.namespace,
        replica.object(),
        level,
        &[violation.to_string()],
    ))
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
    let level = effective_level(state, namespace);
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

/// Returns whether a replica has such settings, or its revision is unknown.
pub(crate) fn replica_has_host_access(state: &State, replica: &Replica) -> bool {
    let spec = state.extended_spec(replica);
    spec.is_none_or(|spec| level::host_access_of(state, &replica.namespace, &spec).is_some())
}

/// Sorts the operations that a check applies to by their namespaces.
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
            && !has_stored_backup(state, &record.name, namespace, &setting)
        {
            let volume = record.describe();
            all.entry(namespace)
                .or_default()
                .backups
                .push(HostBackup { volume, setting });
        }
    }
    all
}

/// Returns whether the namespace already has this backup policy for the volume. A record is stored again whenever its status changes,
/// and only a new policy needs a check.
fn has_stored_backup(state: &State, volume: &str, namespace: &Name, setting: &str) -> bool {
    state
        .volumes(volume)
        .chain(state.volume(volume).filter(|record| record.csi.is_some()))
        .filter_map(level::directory_backup)
        .any(|(owner, stored)| owner == namespace && stored == setting)
}

/// Checks a service against the level, and against what other namespaces control.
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
    claims::check(service)?;
    check_occupied_names(state, service)?;
    level::check_private_builds(state, service)?;
    check_images(state, service)
}

/// Returns the violations that forbid a write. A service that predates the level `restricted` must remain operable, so it keeps its
/// violations while its template is unchanged, or if the caller has host access.
fn new_violations(state: &State, service: &Service, level: PodSecurityLevel, has_host_access: bool) -> Vec<String> {
    let mut found = violations(state, &service.namespace, &service.spec, level);
    if !found.is_empty()
        && let Some(stored) = predecessor(state, service)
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
        let mut added = reserved::of_service(state, &service.namespace, &service.spec);
        if !added.is_empty()
            && let Some(stored) = predecessor(state, service)
        {
            let assigned = reserved::of_service(state, &stored.namespace, &stored.spec);
            added.retain(|setting| !assigned.contains(setting));
        }
        if !added.is_empty() {
            return Err(reserved_denial(service.object(), &added));
        }
    }
    for claimant in &writes.exposed {
        let mut added = reserved::of_claimant(state, *claimant);
        if !added.is_empty()
            && let Some(stored) = state.claimant(claimant.id)
        {
            let assigned = reserved::of_claimant(state, stored);
            added.retain(|setting| !assigned.contains(setting));
        }
        if !added.is_empty() {
            return Err(reserved_denial(claimant.object(), &added));
        }
    }
    Ok(())
}

/// Returns the error for reserved settings that the stored object lacks.
fn reserved_denial(object: String, added: &[String]) -> ApiError {
    let reason = format!("has settings that only an administrator can add: {}", list(added));
    ApiError::denied(object, reason)
        .hint("change these settings, or ask a user with the permission 'use hostaccess' to apply them once")
}

/// Checks a new stop timeout. Unlike a spec, it can also change while the service is being deleted.
fn check_stop_timeout(state: &State, service: &Service) -> Result<(), ApiError> {
    let timeout = service.metadata.stop_timeout;
    if timeout.is_some_and(|timeout| timeout > DURATION_MAX)
        && let Some(stored) = state.service(service.id)
        && stored.metadata.stop_timeout != timeout
    {
        let reason = format!("the stop timeout must be at most {DURATION_MAX}");
        return Err(ApiError::about(ErrorCode::Invalid, service.reference(), reason));
    }
    Ok(())
}

/// Keeps a privileged namespace or an administrator from unknowingly sharing a volume or a network with another namespace.
fn check_occupied_names(state: &State, service: &Service) -> Result<(), ApiError> {
    if let Some((volume, other)) = ownership::occupied_volume(state, service) {
        let reason = format!("volume '{volume}' is in use by namespace {other}");
        return Err(ApiError::about(ErrorCode::Denied, service.reference(), reason)
            .hint("rename the volume, or declare it external to share it"));
    }
    if let Some((network, other)) = ownership::occupied_network(state, service) {
        let reason = format!("network '{network}' is in use by namespace {other}");
        return Err(ApiError::about(ErrorCode::Denied, service.reference(), reason)
            .hint("rename the network, or share one made with `gantry network create`"));
    }
    Ok(())
}

/// Keeps images whose tags the editors of another namespace can move out of services with host access.
fn check_images(state: &State, service: &Service) -> Result<(), ApiError> {
    let mut images = service.spec.images().map(|(image, _)| image);
    let Some(image) = images.find(|image| is_foreign_tag(image, &service.namespace)) else {
        return Ok(());
    };
    if !has_host_access(state, service) {
        return Ok(());
    }
    let reason = format!("has host access, so it cannot use image '{image}', which another namespace can replace");
    Err(ApiError::about(ErrorCode::Denied, service.reference(), reason)
        .hint("refer to the image by digest, or tag it outside gantry.local/"))
}

/// Returns whether an image is named by another namespace's private tag. A digest pins the content, whatever the tag is.
fn is_foreign_tag(image: &str, namespace: &Name) -> bool {
    let Ok(reference) = image.parse::<ImageReference>() else {
        return false;
    };
    reference.digest().is_none()
        && image_namespace(&reference.to_string()).is_some_and(|owner| owner != namespace.as_str())
}

/// The length up to which the cause of a denial repeats a setting, which may contain a long path.
const SETTING_BYTES_MAX: usize = 64;

/// Returns the error for violations of a level. Its hint names the next level that is less strict.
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
