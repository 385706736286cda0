//! Owners and finalizers, with the semantics of Kubernetes, and the garbage collector.
//!
//! **Invariant:** a uid is never reused, so an owner that is gone stays gone and a decision of the collector needs no precondition on it.
//! Out of scope: who may change owners (`gantry-auth`).

use std::collections::BTreeSet;

use gantry_env::Env;
use gantry_model::object::Service;
use gantry_model::resource::{Kind, ObjectMeta, OwnerKind, OwnerReference, ResourceKey};
use gantry_model::{ApiError, ErrorCode, Name, NodeId, ServiceId, Uid};
use gantry_state::{Key, Object, Op, State, Transaction};

use super::{TransactionBuilder, apply, frontends, policy, resources, unchanged};

/// Maximum number of objects that one transaction of a collector changes.
const BATCH_MAX: usize = 64;

/// Maximum size of such a transaction, unless it has only one step. It is a third of what Raft accepts.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of objects that one pass of the collector examines. Each may require a scan of its namespace.
const EXAMINED_MAX: usize = 256;

/// The groups and plurals of the Kubernetes objects that are carried out as settings of a service or a namespace.
const SETTINGS_TYPES: [(&str, &str); 3] = [
    ("autoscaling", "horizontalpodautoscalers"),
    ("policy", "poddisruptionbudgets"),
    ("", "resourcequotas"),
];

/// Where a pass of the collector starts. The default is the beginning.
#[derive(Debug, Clone, Default)]
pub struct Cursor(Option<(Uid, Key)>);

/// The size of a collector's transaction so far. One that Raft rejects would be built again on every pass, and block all namespaces.
#[derive(Debug, Default)]
pub struct BatchSize {
    steps: usize,
    bytes: usize,
}

impl BatchSize {
    /// Counts a step, and returns whether it fits. The first always does; once one does not, the batch is full.
    pub fn add(&mut self, step: &Transaction) -> bool {
        self.steps += 1;
        self.bytes += encoded_size(step);
        self.steps == 1 || (self.steps <= BATCH_MAX && self.bytes <= BATCH_BYTES_MAX)
    }

    /// Returns whether no further step fits.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.steps >= BATCH_MAX || self.bytes >= BATCH_BYTES_MAX
    }
}

/// Returns the size in bytes of a transaction in the Raft log.
#[must_use]
pub fn encoded_size(transaction: &Transaction) -> usize {
    rmp_serde::to_vec_named(transaction).map_or(BATCH_BYTES_MAX, |bytes| bytes.len())
}

/// Checks the owners and finalizers that a write requests for `object`. An owner that does not exist is accepted, and is then collected.
///
/// # Errors
/// Fails if a finalizer is added to a deleted object, or the uid of a new owner is not that of the named object.
pub fn check(state: &State, object: &str, stored: Option<&ObjectMeta>, requested: &ObjectMeta) -> Result<(), ApiError> {
    check_label_keys(object, stored, requested)?;
    let invalid = |field: &str, reason: String| ApiError {
        fields: [(field.to_string(), reason.clone())].into(),
        ..ApiError::new(ErrorCode::Invalid, object, format!("{field}: {reason}"))
    };
    if let Some(stored) = stored.filter(|stored| stored.deleted_at.is_some())
        && requested
            .finalizers
            .iter()
            .any(|finalizer| !stored.finalizers.contains(finalizer))
    {
        return Err(invalid(
            "metadata.finalizers",
            "cannot be added during deletion".to_string(),
        ));
    }
    for owner in &requested.owners {
        let is_known = stored.is_some_and(|stored| stored.owners.contains(owner));
        // The frontend and route of a service are not stored, so they would count as gone.
        if let (OwnerKind::Resource(kind), Some(namespace), false) = (&owner.kind, &requested.namespace, is_known)
            && frontends::reject_owned(state, &ResourceKey::new(*kind, namespace.as_str(), owner.name.as_str()))
                .is_err()
        {
            let reason = format!(
                "{kind} '{}' is part of a service; name that service as the owner",
                owner.name
            );
            return Err(invalid("metadata.owners", reason));
        }
        if !is_known && state.has_uid(owner.uid) && !is_visible(state, requested.namespace.as_ref(), owner) {
            let reason = format!(
                "uid {} is not that of '{}' in this namespace or in none",
                owner.uid, owner.name
            );
            return Err(invalid("metadata.owners", reason));
        }
    }
    Ok(())
}

/// Rejects a new label key that no selector can express. Stored keys, such as those of a Compose file, may stay.
fn check_label_keys(object: &str, stored: Option<&ObjectMeta>, requested: &ObjectMeta) -> Result<(), ApiError> {
    let is_syntax = |character: char| character.is_whitespace() || ",=!()".contains(character);
    for key in requested.labels.keys() {
        if key.contains(is_syntax) && !stored.is_some_and(|stored| stored.labels.contains_key(key)) {
            let reason = format!("invalid label key {key:?}: must not contain whitespace or any of , = ! ( )");
            return Err(ApiError::new(ErrorCode::Invalid, object, reason).hint("use another key, or an annotation"));
        }
    }
    Ok(())
}

/// Gives the service that `requested` names its labels, annotations, owners and finalizers, in addition to what the transaction writes.
///
/// # Errors
/// Fails if the metadata is invalid or has another uid.
pub fn set_service_metadata(
    state: &State,
    requested: &ObjectMeta,
    transaction: &mut Transaction,
) -> Result<(), ApiError> {
    let Some(namespace) = &requested.namespace else {
        return Err(ApiError::new(ErrorCode::Invalid, "metadata.namespace", "is required"));
    };
    let object = format!("service {namespace}/{}", requested.name);
    requested
        .validate()
        .map_err(|violations| violations.into_error(object.as_str()))?;
    let stored = state.service_named(namespace, &requested.name);
    check(state, &object, stored.map(Service::object_meta).as_ref(), requested)?;
    let mut requested = requested.clone();
    if let Some(stored) = stored {
        if ![Uid(0), Uid(stored.id.0)].contains(&requested.uid) {
            let error = ApiError::new(ErrorCode::Conflict, object, "was modified since it was read");
            return Err(error.hint("read it again and retry"));
        }
        // Labels that the caller has read from the previous spec must not override those of the new one.
        requested
            .labels
            .retain(|key, value| stored.spec.labels.get(key) != Some(&*value));
    }
    for op in transaction.ops.iter_mut().rev() {
        if let Op::Put(written) = op
            && let Object::Service(service) = written.as_mut()
            && service.namespace == *namespace
            && service.name == requested.name
        {
            service.set_object_meta(&requested);
            return Ok(());
        }
    }
    if let Some(stored) = stored {
        let mut service = stored.clone();
        service.set_object_meta(&requested);
        if service.metadata != stored.metadata {
            transaction.require.push(unchanged(state, Key::Service(stored.id)));
            transaction.ops.push(Op::put(service));
        }
    }
    Ok(())
}

/// Returns whether the owner exists, and is cluster-scoped or in `namespace`.
fn is_visible(state: &State, namespace: Option<&Name>, owner: &OwnerReference) -> bool {
    let (kind, generic_type) = match &owner.kind {
        OwnerKind::Node => return state.node(NodeId(owner.uid.0)).is_some(),
        OwnerKind::Service => {
            let service = state.service(ServiceId(owner.uid.0));
            return service.is_some_and(|service| Some(&service.namespace) == namespace && service.name == owner.name);
        }
        OwnerKind::Resource(kind) => (*kind, None),
        OwnerKind::Generic(generic_type) => (Kind::Generic, Some(generic_type.clone())),
    };
    [namespace.map_or("", Name::as_str), ""].into_iter().any(|namespace| {
        let key = ResourceKey::new(kind, namespace, owner.name.as_str()).with_type(generic_type.clone());
        state
            .resource(&key)
            .is_some_and(|found| found.metadata.uid == owner.uid)
    })
}

/// Removes `owner` from its dependents, so that they outlive it.
pub fn orphan_dependents(state: &State, owner: Uid, transaction: &mut Transaction) {
    let dependents = state.owned_by(owner).filter_map(|key| state.get(key));
    // An object may list itself, and its deletion must not be undone.
    for stored in dependents.filter(|stored| metadata(&stored.object).is_some_and(|own| own.uid != owner)) {
        transaction.require.push(unchanged(state, stored.object.key()));
        transaction
            .ops
            .push(retain_owners(&stored.object, |reference| reference.uid != owner));
    }
}

/// Returns a transaction that deletes objects whose owners are all gone, and removes such owners from the other objects. An
/// object that cannot be deleted yet, such as a config in use, is left for a later call.
///
/// One call examines a limited number of objects from `cursor` on. It also returns the cursor for the next call, which wraps around.
#[must_use]
pub fn collect_garbage(state: &State, env: &dyn Env, cursor: &Cursor) -> (Transaction, Cursor) {
    let first = cursor.0.clone().unwrap_or((Uid(0), Key::Cluster));
    let mut dependents = state.dependents_of_missing(first);
    let mut seen = BTreeSet::new();
    let steps = dependents
        .by_ref()
        .take(EXAMINED_MAX)
        .map(|(_, key)| key)
        .filter(|key| seen.insert(*key))
        .filter_map(|key| collect(state, env, key))
        .filter_map(|mut step| policy::check_write(state, &mut step, false).is_ok().then_some(step));
    let mut transaction = Transaction::new(env.now(), Vec::new());
    let mut size = BatchSize::default();
    for step in steps {
        if size.add(&step) {
            transaction.require.extend(step.require);
            transaction.ops.extend(step.ops);
        }
        if size.is_full() {
            break;
        }
    }
    (transaction, Cursor(dependents.next().cloned()))
}

/// Returns whether an object is carried out as settings of other objects. Only the collector of the Kubernetes API can reset those, so
/// [`collect_garbage`] leaves the deletion to it.
#[must_use]
pub fn has_settings(key: &ResourceKey) -> bool {
    let generic = key.generic_type.as_ref();
    generic.is_some_and(|resource| SETTINGS_TYPES.contains(&(resource.group.as_str(), resource.kind.as_str())))
}

fn collect(state: &State, env: &dyn Env, key: &Key) -> Option<Transaction> {
    let object: &Object = &state.get(key)?.object;
    let metadata = metadata(object).filter(|metadata| metadata.deleted_at.is_none())?;
    let exists = |owner: &OwnerReference| state.has_uid(owner.uid);
    if metadata.owners.iter().any(exists) {
        let transaction = Transaction::new(env.now(), vec![retain_owners(object, exists)]);
        return Some(transaction.requiring(unchanged(state, key.clone())));
    }
    match object {
        Object::Service(service) => Some(delete_service(state, env, service)),
        Object::Resource(resource) if has_settings(&resource.key()) => None,
        Object::Resource(resource) => Some(resources::delete(state, env, &resource.key(), 0).ok()?.transaction),
        _ => None,
    }
}

fn delete_service(state: &State, env: &dyn Env, service: &Service) -> Transaction {
    let mut builder = TransactionBuilder::new(state, env);
    apply::delete_service(&mut builder, service.clone(), Some("its owners were deleted"));
    builder.finish().transaction
}

fn metadata(object: &Object) -> Option<ObjectMeta> {
    match object {
        Object::Service(service) => Some(service.object_meta()),
        Object::Resource(resource) => Some(resource.metadata.clone()),
        _ => None,
    }
}

fn retain_owners(object: &Object, keep: impl Fn(&OwnerReference) -> bool) -> Op {
    let mut object = object.clone();
    match &mut object {
        Object::Service(service) => service.metadata.owners.retain(keep),
        Object::Resource(resource) => resource.metadata.owners.retain(keep),
        _ => {}
    }
    Op::Put(Box::new(object))
}
