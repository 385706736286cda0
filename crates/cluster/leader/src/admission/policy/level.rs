//! The Pod Security level of a namespace, and its changes.
//!
//! **Invariant:** only a privileged namespace has services or backup policies with host access. It stays privileged for as long as it
//! has one. The editors of a privileged namespace may add host access too.
//! Out of scope: who its editors are (`gantry-auth`), the rule that an automatically raised namespace has none (`operations::editors` in
//! `control-plane`), and concurrent writes (the parent module).
//!
//! # Example
//!
//! The namespace `tools` has no level and no editors, and an administrator deploys a service there that mounts `/var/log` of the node.
//!
//! 1. [`raise_levels`] adds the level `privileged` to the same transaction, with an annotation that names the cause. Had a user set any
//!    level, or isolated the namespace, nothing would be raised.
//! 2. The administrator tries to set the level `baseline`. [`check_change`] denies that, because the level would promise something that
//!    the running service breaks.
//! 3. The service is deleted. Once no revision, ephemeral container or backup policy has host access, [`reset_level`] removes the level.
//!    It never removes one that a user has set, which lacks the annotation.

use std::collections::BTreeMap;

use gantry_env::Env;
use gantry_model::container::PullPolicy;
use gantry_model::event::EventKind;
use gantry_model::limits::truncate;
use gantry_model::object::{Service, VolumeRecord};
use gantry_model::resource::{
    ANNOTATION_PRIVILEGED_FOR, Kind, NamespaceSpec, PodSecurityLevel, Resource, ResourceKey, Spec, image_namespace,
};
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, Name, ObjectKind, ObjectRef};
use gantry_reconcile::live_specs;
use gantry_state::{Key, NewEvent, Object, Op, State, Table, Transaction};

use super::pod_security::violations;
use super::{Writes, new_violations, writes_by_namespace};
use crate::admission::{Decision, resources};

/// Maximum length of the value of [`ANNOTATION_PRIVILEGED_FOR`], which can contain a path.
const CAUSE_BYTES_MAX: usize = 256;

/// Something in a namespace that has access to the nodes.
struct HostAccess {
    /// Describes the service or volume.
    object: String,
    /// The name of the service; `None` for the backup policy of a volume.
    service: Option<Name>,
    /// Describes the first setting that gives the access.
    setting: String,
}

impl HostAccess {
    fn of_service(service: &Service, setting: String) -> Self {
        Self {
            object: service.object(),
            service: Some(service.name.clone()),
            setting,
        }
    }

    const fn of_volume(object: String, setting: String) -> Self {
        Self {
            object,
            service: None,
            setting,
        }
    }
}

/// Makes each namespace without a level privileged if the decision gives one of its services or volumes host access, and adds a
/// warning. Call it before [`super::check_write`], and only for a caller who may use host access.
///
/// # Errors
/// Fails if the settings of a namespace cannot be stored.
pub fn raise_levels(state: &State, env: &dyn Env, decision: &mut Decision) -> Result<(), ApiError> {
    let mut raised = Vec::new();
    let written = written_levels(&decision.transaction.ops);
    for (namespace, writes) in writes_by_namespace(state, &decision.transaction.ops) {
        let is_isolated = state.isolation(namespace).is_some();
        if is_isolated || configured_level(state, namespace).is_some() || written.contains_key(namespace.as_str()) {
            continue;
        }
        if let Some(access) = added_host_access(state, writes) {
            raised.push((namespace.clone(), access));
        }
    }
    for (namespace, access) in raised {
        let HostAccess {
            object,
            service,
            setting,
        } = access;
        let cause = format!("{object} ({setting})");
        let step = raise(state, env, &namespace, truncate(&cause, CAUSE_BYTES_MAX))?;
        decision.transaction.require.extend(step.require);
        decision.transaction.ops.extend(step.ops);
        let kind = if service.is_some() { "service" } else { "volume" };
        let warning = format!(
            "namespace {namespace} has the Pod Security level privileged for as long as a {kind} has host access ({setting})"
        );
        match service {
            Some(service) => decision.warn(&service, warning),
            None => decision.warn_of_namespace(&namespace, &warning),
        }
    }
    Ok(())
}

/// Returns the first host access that the writes add. Services come before volumes.
fn added_host_access(state: &State, writes: Writes<'_>) -> Option<HostAccess> {
    // Only a caller with host access raises a level.
    let has_host_access = true;
    for service in writes.active_services() {
        let found = new_violations(state, service, PodSecurityLevel::Baseline, has_host_access);
        if let Some(setting) = found.into_iter().next() {
            return Some(HostAccess::of_service(service, setting));
        }
    }
    let backup = writes.backups.into_iter().next()?;
    Some(HostAccess::of_volume(backup.volume, backup.setting))
}

/// Returns the transaction that makes a namespace privileged and records why. An implicit namespace gets stored settings for that.
fn raise(state: &State, env: &dyn Env, namespace: &Name, cause: &str) -> Result<Transaction, ApiError> {
    let stored = state.resource(&namespace_key(namespace));
    let mut resource = match stored {
        Some(stored) => stored.clone(),
        None => Resource::new(None, namespace.clone(), Spec::Namespace(NamespaceSpec::default())),
    };
    set_level(&mut resource, Some(PodSecurityLevel::Privileged));
    let annotations = &mut resource.metadata.annotations;
    annotations.insert(ANNOTATION_PRIVILEGED_FOR.to_string(), cause.to_string());
    let admitted = match stored {
        Some(_) => resources::update(state, env, &resource, 0)?,
        None => resources::create(state, env, &resource)?,
    };
    let message = format!("has the Pod Security level privileged because of {cause}");
    Ok(with_event(admitted.transaction, namespace, message))
}

/// Returns the transaction that undoes [`raise_levels`] for a namespace; `None` while it has host access, or while
/// `volume undelete` can bring back a backup policy that has.
#[must_use]
pub fn reset_level(state: &State, env: &dyn Env, stored: &Resource) -> Option<Transaction> {
    let namespace = &stored.metadata.name;
    if raised_for(stored).is_none()
        || stored.metadata.deleted_at.is_some()
        || host_access_in(state, namespace).is_some()
        || can_recover_directory_backup(state, namespace)
    {
        return None;
    }
    let mut resource = stored.clone();
    set_level(&mut resource, None);
    resource.metadata.annotations.remove(ANNOTATION_PRIVILEGED_FOR);
    let admitted = if could_be_implicit(state, &resource) {
        resources::delete(state, env, &resource.key(), 0)
    } else {
        resources::update(state, env, &resource, 0)
    };
    let message = "is no longer privileged, because none of its services has host access".to_string();
    Some(with_event(admitted.ok()?.transaction, namespace, message))
}

/// Returns whether the settings of a namespace hold nothing that a user has added, so that deleting them loses nothing.
fn could_be_implicit(state: &State, namespace: &Resource) -> bool {
    let metadata = &namespace.metadata;
    namespace.spec == Spec::Namespace(NamespaceSpec::default())
        && metadata.document.is_empty()
        && metadata.labels.is_empty()
        && metadata.annotations.is_empty()
        && metadata.finalizers.is_empty()
        && gantry_reconcile::resource_quotas(state, &metadata.name)
            .next()
            .is_none()
        && state.owned_by(metadata.uid).next().is_none()
}

/// Returns the cause if [`raise_levels`], and no user, has made the namespace privileged.
#[must_use]
pub fn raised_for(namespace: &Resource) -> Option<&str> {
    let cause = namespace.metadata.annotations.get(ANNOTATION_PRIVILEGED_FOR)?;
    is_privileged(namespace).then_some(cause.as_str())
}

/// Returns whether a resource is a namespace with the level privileged.
#[must_use]
pub fn is_privileged(resource: &Resource) -> bool {
    matches!(&resource.spec, Spec::Namespace(spec) if spec.pod_security == Some(PodSecurityLevel::Privileged))
}

/// Checks that a namespace can have `level` from now on. Its editors would otherwise reach the nodes although the level denies it.
pub(super) fn check_change(state: &State, namespace: &str, level: PodSecurityLevel) -> Result<(), ApiError> {
    let Ok(namespace) = Name::new(namespace) else {
        return Ok(());
    };
    let is_lowered = level != PodSecurityLevel::Privileged
        && configured_level(state, &namespace) == Some(PodSecurityLevel::Privileged);
    if !is_lowered {
        return Ok(());
    }
    let Some(HostAccess { object, setting, .. }) = host_access_in(state, &namespace) else {
        return Ok(());
    };
    let reason = format!("must remain privileged while {object} has host access ({setting})");
    Err(ApiError::denied(format!("namespace {namespace}"), reason).hint(
        "delete such services and volumes or remove their host access, and wait until their replicas have stopped",
    ))
}

/// Returns the levels of the namespaces whose settings the operations store or delete.
pub(super) fn written_levels(ops: &[Op]) -> BTreeMap<&str, PodSecurityLevel> {
    let mut levels = BTreeMap::new();
    for op in ops {
        if let Some(Object::Resource(resource)) = op.object()
            && let Spec::Namespace(spec) = &resource.spec
        {
            let level = spec.pod_security.unwrap_or(PodSecurityLevel::Baseline);
            levels.insert(resource.metadata.name.as_str(), level);
        } else if let Op::Delete(Key::Resource(key)) = op
            && key.kind == Kind::Namespace
        {
            levels.insert(key.name.as_str(), PodSecurityLevel::Baseline);
        }
    }
    levels
}

/// Returns the stored level; `None` if the namespace has no settings, or settings without a level.
pub(super) fn configured_level(state: &State, namespace: &Name) -> Option<PodSecurityLevel> {
    state.namespace(namespace)?.pod_security
}

pub(super) fn namespace_key(namespace: &Name) -> ResourceKey {
    ResourceKey::new(Kind::Namespace, "", namespace.as_str())
}

/// Returns whether the write gives a service host access that its stored spec lacks.
pub(super) fn gains_host_access(state: &State, written: &Service) -> bool {
    super::has_host_access(state, written)
        && !state
            .service(written.id)
            .is_some_and(|stored| super::has_host_access(state, stored))
}

/// Denies new host access to a service with an editor's build, unless a user has set the level. The build may be that of a former
/// editor, which an administrator's `up` has kept. Previews are exempt, because an administrator's builds are private there too.
pub(super) fn check_private_builds(state: &State, service: &Service) -> Result<(), ApiError> {
    let namespace = &service.namespace;
    let found = service.spec.image_pull.images.iter().find(|(image, options)| {
        options.policy == PullPolicy::Build && image_namespace(image) == Some(namespace.as_str())
    });
    let Some((image, _)) = found else { return Ok(()) };
    let is_allowed = state
        .resource(&namespace_key(namespace))
        .is_some_and(|stored| stored.expiry().is_some() || (is_privileged(stored) && raised_for(stored).is_none()));
    if is_allowed || !gains_host_access(state, service) {
        return Ok(());
    }
    let reason = format!("cannot get host access with image '{image}', which an editor may have built");
    Err(ApiError::denied(service.object(), reason).hint("pass --build to deploy your own build"))
}

/// Describes the first setting of a spec that gives access to the host.
pub(super) fn host_access_of(state: &State, namespace: &Name, spec: &ServiceSpec) -> Option<String> {
    violations(state, namespace, spec, PodSecurityLevel::Baseline)
        .into_iter()
        .next()
}

/// Returns the namespace of a volume's stored backup policy and a description, if the node writes the backups to a directory.
pub(super) fn directory_backup(record: &VolumeRecord) -> Option<(&Name, String)> {
    let status = record.backup.as_deref()?;
    let directory = status.policy.directory()?;
    Some((&status.namespace, format!("backup to host path {directory}")))
}

/// Returns a service of the namespace that has host access, or else a volume, whose backup policy outlives its services.
fn host_access_in(state: &State, namespace: &Name) -> Option<HostAccess> {
    for service in state.services_in(namespace) {
        if let Some(setting) = live_host_access(state, service) {
            return Some(HostAccess::of_service(service, setting));
        }
    }
    for record in state.all_volumes() {
        if let Some((owner, setting)) = directory_backup(record)
            && owner == namespace
        {
            return Some(HostAccess::of_volume(record.describe(), setting));
        }
    }
    None
}

/// Describes a setting with which a service has host access. The current spec is not enough: an earlier revision may still run
/// or be started by a rollout, and an ephemeral container is in no revision.
fn live_host_access(state: &State, service: &Service) -> Option<String> {
    let namespace = &service.namespace;
    for spec in live_specs(state, service) {
        if let Some(setting) = host_access_of(state, namespace, spec) {
            return Some(setting);
        }
    }
    for replica in state.replicas_of(service.id) {
        let changes = &replica.metadata().changes;
        if !changes.ephemeral_containers.is_empty()
            && replica.holds_resources()
            && let Some(spec) = state.extended_spec(replica)
            && let Some(setting) = host_access_of(state, namespace, &spec)
        {
            return Some(setting);
        }
    }
    None
}

/// Returns whether `volume undelete` can bring back a backup policy of the namespace that needs host access.
fn can_recover_directory_backup(state: &State, namespace: &Name) -> bool {
    state.table(Table::RecoverableVolume).any(|stored| {
        let Object::RecoverableVolume(record) = stored.object.as_ref() else {
            return false;
        };
        directory_backup(record).is_some_and(|(owner, _)| owner == namespace)
    })
}

fn set_level(namespace: &mut Resource, level: Option<PodSecurityLevel>) {
    if let Spec::Namespace(spec) = &mut namespace.spec {
        spec.pod_security = level;
    }
}

fn with_event(mut transaction: Transaction, namespace: &Name, message: String) -> Transaction {
    let event = NewEvent::new(
        ObjectRef::new(ObjectKind::Namespace, namespace.as_str()),
        EventKind::Updated,
        message,
    );
    transaction.ops.push(Op::Record(event));
    transaction
}
