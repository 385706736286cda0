//! Previews: namespaces that expire.
//!
//! **Invariant:** a namespace gets an expiry only from [`open`], and only while nothing exists under its name. An expiry therefore deletes
//! only what was created under it.
//!
//! # Example
//!
//! The rule `pulls` has the prefix `shop-pr-`, and one of its jobs opens `shop-pr-7`.
//!
//! | That name has | Result |
//! |---|---|
//! | nothing | The namespace is created, isolated and limited, and `ci:pulls` becomes its editor |
//! | a preview of `pulls` | Its lifetime starts again |
//! | another preview, settings, a service, a secret, a reserved node, or only a volume or image that was left behind | Refused |
//!
//! When the lifetime has passed, [`expire`] deletes the services, moves the volumes to the trash, and starts the ordinary deletion of the
//! namespace, all in one transaction.

mod confinement;

use std::collections::BTreeMap;

use gantry_auth::Principal;
use gantry_env::{ClockHistory, Env};
use gantry_kube_objects::{KubeKind, ResourceType, Status};
use gantry_leader::admission::volume_deletion::Selection;
use gantry_leader::admission::{self, DeleteScope, leftovers, policy, resources, unchanged};
use gantry_model::ci::{CiRule, PreviewPolicy, is_preview_name};
use gantry_model::claim_volumes::claim_of;
use gantry_model::event::EventKind;
use gantry_model::resource::{Expiry, Kind, Resource, ResourceKey, RoleBindingSpec, RoleRef, Spec, Subject};
use gantry_model::{ApiError, DurationMs, Name, ObjectKind, ObjectRef, Timestamp};
use gantry_scheduler::Tenant;
use gantry_state::{Key, NewEvent, Op, Precondition, State, Transaction};

use self::confinement::Confinement;
pub use self::confinement::check_template;
use crate::csi_volumes::{self, Claim, Removal};
use crate::{DeleteOptions, ObjectKey, Write, namespaces, verbs};

/// The name of the binding that makes a rule's jobs the editors of its preview.
const BINDING: &str = "ci-preview";

/// How long the objects of a deleted preview may remain: ten times the default grace period of Kubernetes. A pull request chooses its own
/// grace periods and finalizers, with which it could otherwise outlive its expiry by months.
pub const STOP_TIME_MAX: DurationMs = DurationMs::secs(300);

/// Creates a preview, or starts its lifetime again. `rule` is that of the calling job; without one, the caller may update namespaces.
///
/// # Errors
/// Fails if the name is in use for anything else, or the rule or a limit does not allow the preview.
pub fn open(
    state: &State,
    env: &dyn Env,
    name: &Name,
    rule: Option<&CiRule>,
    lifetime: DurationMs,
) -> Result<Transaction, ApiError> {
    let previews = rule.map(|rule| allowed_by(rule, name)).transpose()?;
    let shortest = *Expiry::LIFETIMES.start();
    let longest = previews.map_or(*Expiry::LIFETIMES.end(), |previews| previews.lifetime);
    if !(shortest..=longest).contains(&lifetime) {
        return Err(ApiError::invalid(
            object(name),
            format!("its lifetime must be between {shortest} and {longest}"),
        ));
    }
    let stored = find(state, name, rule)?;
    if policy::is_terminating(state, name.as_str()) {
        return Err(ApiError::conflict(object(name), "is being deleted").hint("try again when it is gone"));
    }
    let mut step = Transaction::new(env.now(), Vec::new()).requiring(unchanged(state, Key::Resource(key(name))));
    let (mut resource, confinement) = match stored {
        Some(stored) => (stored.clone(), None),
        None => {
            check_unused(state, name)?;
            if rule.is_some() {
                check_no_reservation(state, name)?;
            }
            check_count(state, name, rule)?;
            step.require.push(Precondition::NoneWritten {
                kind: Kind::Namespace,
                since: state.revision(),
            });
            let confinement = Confinement::of(state, previews)?;
            let admitted = resources::create(state, env, &confinement.namespace(state, name))?;
            (admitted.resource, Some(confinement))
        }
    };
    let creator = match resource.expiry() {
        Some(expiry) => expiry.rule.clone(),
        None => rule.map(|rule| rule.name.clone()),
    };
    if let Spec::Namespace(settings) = &mut resource.spec {
        settings.expiry = Some(Box::new(Expiry {
            lifetime,
            renewed_at: env.now(),
            rule: creator,
        }));
    }
    step.ops.push(Op::put(resource));
    // The admin who wrote the rule has chosen the quota, which the job may not set.
    let principal = Principal::server("previews");
    let mut write = Write::new(state, env, &principal, &[]);
    write.add(step).map_err(|status| refusal(name, status))?;
    if let Some(confinement) = confinement {
        confinement.add_objects(&mut write, name)?;
    }
    if let Some(rule) = rule {
        bind_jobs(&mut write, name, rule)?;
    }
    Ok(write.finish().0)
}

/// Makes a preview expire now. Nothing is written if it is gone or is being deleted.
///
/// # Errors
/// Fails if the namespace is no preview, or not one of the rule.
pub fn close(state: &State, env: &dyn Env, name: &Name, rule: Option<&CiRule>) -> Result<Transaction, ApiError> {
    rule.map(|rule| allowed_by(rule, name)).transpose()?;
    match find(state, name, rule)? {
        Some(stored) if stored.metadata.deleted_at.is_none() => delete(state, env, name, "the preview was closed"),
        Some(_) | None => Ok(Transaction::new(env.now(), Vec::new())),
    }
}

/// Returns whether the lifetime of a namespace has passed. Only time that this server has seen pass counts, and a restore starts every
/// lifetime again, because it may have lost a renewal or the removal of the expiry.
#[must_use]
pub fn is_due(state: &State, history: &ClockHistory, namespace: &Resource) -> bool {
    let restored_at = state.recovery().map_or(Timestamp::ZERO, |recovery| recovery.at);
    let has_passed = |expiry: &Expiry| history.age(expiry.renewed_at.max(restored_at)) >= expiry.lifetime;
    state.recovery_hold().is_none()
        && namespace.metadata.deleted_at.is_none()
        && namespace.expiry().is_some_and(has_passed)
}

/// Deletes a preview if it [is due](is_due).
///
/// # Errors
/// Fails if another namespace mounts one of its CSI volumes.
pub fn expire(state: &State, env: &dyn Env, history: &ClockHistory, name: &Name) -> Result<Transaction, ApiError> {
    if !state
        .resource(&key(name))
        .is_some_and(|stored| is_due(state, history, stored))
    {
        return Ok(Transaction::new(env.now(), Vec::new()));
    }
    delete(state, env, name, "it has expired")
}

/// Returns whether a namespace is a preview that was deleted [`STOP_TIME_MAX`] ago.
#[must_use]
pub fn is_overdue(history: &ClockHistory, namespace: &Resource) -> bool {
    namespace.expiry().is_some()
        && namespace
            .metadata
            .deleted_at
            .is_some_and(|at| history.age(at) >= STOP_TIME_MAX)
}

/// Returns whether a preview [is overdue](is_overdue) and still waits for the finalizers of its objects.
#[must_use]
pub fn needs_force(history: &ClockHistory, namespace: &Resource) -> bool {
    is_overdue(history, namespace) && !namespaces::is_forced(namespace)
}

/// Forces the deletion of a preview that [needs it](needs_force).
///
/// # Errors
/// Fails if the namespace cannot be stored.
pub fn force(state: &State, env: &dyn Env, history: &ClockHistory, name: &Name) -> Result<Transaction, ApiError> {
    let principal = Principal::server("previews");
    let mut write = Write::new(state, env, &principal, &[]);
    if let Some(stored) = state.resource(&key(name)).filter(|stored| needs_force(history, stored)) {
        namespaces::force(&mut write, stored).map_err(|status| refusal(name, status))?;
        let event = NewEvent::new(
            ObjectRef::new(ObjectKind::Namespace, name),
            EventKind::Deleting,
            format!("the preview remains after {STOP_TIME_MAX}; the finalizers of its objects are removed"),
        );
        write
            .add_ops(vec![Op::Record(event)])
            .map_err(|status| refusal(name, status))?;
    }
    Ok(write.finish().0)
}

fn allowed_by<'a>(rule: &'a CiRule, name: &Name) -> Result<&'a PreviewPolicy, ApiError> {
    let reason = match &rule.previews {
        Some(previews) if name.as_str().starts_with(&previews.prefix) => return Ok(previews),
        Some(previews) => format!(
            "CI rule {} allows only names that start with {}",
            rule.name, previews.prefix
        ),
        None => format!("CI rule {} allows no previews", rule.name),
    };
    Err(ApiError::denied(object(name), reason).hint("an admin can list the rules with `gantry ci ls`"))
}

/// Returns a preview that the caller may change, or `None` if no namespace has the name.
fn find<'a>(state: &'a State, name: &Name, rule: Option<&CiRule>) -> Result<Option<&'a Resource>, ApiError> {
    let stored = state.resource(&key(name));
    let reason = match stored.and_then(Resource::expiry) {
        Some(expiry) if rule.is_none_or(|rule| expiry.rule.as_ref() == Some(&rule.name)) => return Ok(stored),
        Some(_) => "was not created by this CI rule",
        None if namespaces::exists(state, name.as_str()) => "exists without an expiry, and cannot get one",
        None => return Ok(None),
    };
    Err(ApiError::conflict(object(name), reason).hint("choose another name"))
}

/// Checks that a new preview inherits nothing. A project that is down has no namespace, but still has its volumes.
fn check_unused(state: &State, name: &Name) -> Result<(), ApiError> {
    if !is_preview_name(name.as_str()) {
        return Err(ApiError::invalid(
            object(name),
            "must be a DNS label: a-z, 0-9 and inner '-'",
        ));
    }
    let prefix = format!("{name}_");
    let mut volumes = state
        .volumes("")
        .filter(|record| record.deleted_at.is_none() && !record.is_released());
    let volume = volumes.find(|record| record.name.starts_with(&prefix));
    // A restore may have lost the record of a volume that a node still has.
    let nodes = state.nodes().filter(|_| state.recovery().is_some());
    let reported = nodes
        .flat_map(|node| node.facts.volumes.keys())
        .find(|volume| volume.starts_with(&prefix));
    let volume = volume.map(|record| &record.key).or(reported).cloned().map(Key::Volume);
    let Some(left) = volume.or_else(|| leftovers::of(state, name).pop()) else {
        return Ok(());
    };
    Err(ApiError::conflict(object(name), format!("was in use before, and {left} remains")).hint("choose another name"))
}

/// Checks that a job does not get a reserved node by choosing the name of its namespace, which need not exist yet or any longer.
fn check_no_reservation(state: &State, name: &Name) -> Result<(), ApiError> {
    let tenant = Tenant::of(state, name);
    let Some(node) = state.nodes().find(|node| tenant.has_reserved(node)) else {
        return Ok(());
    };
    let reason = format!(
        "cannot be a preview, because node {} is reserved for that name",
        node.name
    );
    Err(ApiError::conflict(object(name), reason).hint("choose another name"))
}

fn check_count(state: &State, name: &Name, rule: Option<&CiRule>) -> Result<(), ApiError> {
    let all: Vec<&Expiry> = state.resources(Kind::Namespace).filter_map(Resource::expiry).collect();
    let limit = if let Some(rule) = rule
        && let Some(previews) = &rule.previews
        && all
            .iter()
            .filter(|expiry| expiry.rule.as_ref() == Some(&rule.name))
            .count()
            >= previews.count_max as usize
    {
        format!(
            "CI rule {} has reached its limit of {} previews",
            rule.name, previews.count_max
        )
    } else if all.len() >= Expiry::NAMESPACES_MAX as usize {
        format!(
            "the cluster has reached its limit of {} previews",
            Expiry::NAMESPACES_MAX
        )
    } else {
        return Ok(());
    };
    Err(ApiError::exhausted(object(name), limit).hint("delete one with `gantry preview down NAME`"))
}

fn bind_jobs(write: &mut Write<'_>, name: &Name, rule: &CiRule) -> Result<(), ApiError> {
    let [binding, role] = [BINDING, "edit"].map(|text| Name::new(text).expect("a valid name"));
    let spec = RoleBindingSpec {
        role: RoleRef::ClusterRole(role),
        subjects: vec![Subject::User(rule.user())],
    };
    let requested = Resource::new(Some(name.clone()), binding, Spec::RoleBinding(spec));
    if write.state().resource(&requested.key()).is_some() {
        return Ok(());
    }
    let admitted = resources::create(write.state(), write.env, &requested)?;
    write.add(admitted.transaction).map_err(|status| refusal(name, status))
}

fn delete(state: &State, env: &dyn Env, name: &Name, why: &str) -> Result<Transaction, ApiError> {
    let principal = Principal::server("previews");
    let mut write = Write::new(state, env, &principal, &[]);
    // A concurrent renewal keeps the namespace.
    write.depend_on(Key::Resource(key(name)));
    let mut step = delete_services_and_volumes(state, env, name)?;
    let message = format!("{why}; its volumes go to the trash");
    step.ops.push(Op::Record(NewEvent::new(
        ObjectRef::new(ObjectKind::Namespace, name),
        EventKind::Deleting,
        message,
    )));
    write.add(step).map_err(|status| refusal(name, status))?;
    for claim in Claim::list(state, |namespace| namespace == name.as_str()) {
        csi_volumes::delete(&mut write, &claim.volume, Removal::Recoverable)?;
    }
    let resource = ResourceType::named(KubeKind::Namespace);
    if let Some(old) = verbs::get(write.state(), resource, &ObjectKey::new("", name.as_str())) {
        verbs::delete(&mut write, resource, &old.value, &DeleteOptions::default())
            .map_err(|status| refusal(name, status))?;
    }
    Ok(write.finish().0)
}

/// Selects the volumes with the namespace's prefix, also those of earlier deployments. One that an admin has mounted under another name
/// stays, and that of a claim follows the claim.
fn delete_services_and_volumes(state: &State, env: &dyn Env, name: &Name) -> Result<Transaction, ApiError> {
    let prefix = format!("{name}_");
    let used = state.volumes("").filter(|record| leftovers::is_left_by(record, name));
    let mut volumes: Vec<String> = used.map(|record| record.name.clone()).collect();
    volumes.retain(|volume| volume.starts_with(&prefix) && claim_of(volume).is_none());
    let scope = DeleteScope::Named(state.services_in(name).map(|service| service.name.clone()).collect());
    let mut step = admission::delete_and_forget_directories(state, env, name, &scope)?.transaction;
    Selection::new(state, name, &scope, (volumes.as_slice(), &[][..])).delete(state, &BTreeMap::new(), &mut step);
    Ok(step)
}

fn refusal(name: &Name, status: Status) -> ApiError {
    ApiError::conflict(object(name), status.message)
}

fn object(name: &Name) -> String {
    format!("namespace {name}")
}

fn key(name: &Name) -> ResourceKey {
    ResourceKey::new(Kind::Namespace, "", name.as_str())
}
