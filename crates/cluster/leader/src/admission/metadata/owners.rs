//! Owners and finalizers, with the semantics of Kubernetes.
//!
//! Out of scope: who may change owners (`gantry-auth`).

use gantry_model::object::{Replica, Service};
use gantry_model::resource::{Kind, ObjectMeta, OwnerKind, OwnerReference, Resource, ResourceKey};
use gantry_model::{ApiError, Name, NodeId, ServiceId, Timestamp, Uid};
use gantry_state::{Key, Object, Op, State, Transaction};

use crate::admission::networking::frontends;
use crate::admission::unchanged;

/// Checks the owners and finalizers that a write requests for `object`. An owner that does not exist is accepted, and is then collected.
///
/// # Errors
/// Fails if a finalizer is added to a deleted object, or the uid of a new owner is not that of the named object.
pub fn check(state: &State, object: &str, stored: Option<&ObjectMeta>, requested: &ObjectMeta) -> Result<(), ApiError> {
    check_label_keys(object, stored, requested)?;
    let invalid = |field: &str, reason: String| {
        ApiError::invalid(object, format!("{field}: {reason}")).fields([(field.to_string(), reason)])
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
            return Err(ApiError::invalid(object, reason).hint("use another key, or an annotation"));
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
        return Err(ApiError::invalid("metadata.namespace", "is required"));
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
            let error = ApiError::conflict(object, "was modified since it was read");
            return Err(error.hint("read it again and retry"));
        }
        // Labels that the caller has read from the previous spec must not override those of the new one.
        requested
            .labels
            .retain(|key, value| stored.spec.labels.get(key) != Some(&*value));
    }
    edit_metadata(state, (namespace, &requested.name), transaction, |service| {
        service.set_object_meta(&requested);
    });
    Ok(())
}

/// Edits the metadata of a service: of the record that the transaction writes, or else of the stored one, if that changes it.
pub fn edit_metadata(
    state: &State,
    (namespace, name): (&Name, &Name),
    transaction: &mut Transaction,
    edit: impl FnOnce(&mut Service),
) {
    for op in transaction.ops.iter_mut().rev() {
        if let Some(service) = op.service_mut()
            && service.namespace == *namespace
            && service.name == *name
        {
            return edit(service);
        }
    }
    if let Some(stored) = state.service_named(namespace, name) {
        let mut service = stored.clone();
        edit(&mut service);
        if service.metadata != stored.metadata {
            transaction.require.push(unchanged(state, Key::Service(stored.id)));
            transaction.ops.push(Op::put(service));
        }
    }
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

/// Removes `owner` from its dependents, so that they outlive it. A derived resource does not, because no grant would limit its references.
pub fn orphan_dependents(state: &State, owner: Uid, transaction: &mut Transaction) {
    let dependents = state.owned_by(owner).filter_map(|key| state.get(key));
    let dependents = dependents.filter(|stored| !stored.object.as_resource().is_some_and(Resource::is_derived));
    // An object may list itself, and its deletion must not be undone.
    for stored in dependents.filter(|stored| metadata(&stored.object).is_none_or(|own| own.uid != owner)) {
        transaction.require.push(unchanged(state, stored.object.key()));
        transaction
            .ops
            .push(retain_owners(&stored.object, |reference| reference.uid != owner));
    }
}

/// Returns the removal of `owner` from a dependent that another owner keeps; `None` if it has no other.
#[must_use]
pub fn disown(state: &State, dependent: &Key, owner: Uid, now: Timestamp) -> Option<Transaction> {
    let object: &Object = &state.get(dependent)?.object;
    let remains = |reference: &OwnerReference| reference.uid != owner && state.has_uid(reference.uid);
    let is_kept = match object {
        Object::Replica(replica) => {
            service_of_released_replica(state, replica).is_none() || replica.metadata().owners.iter().any(remains)
        }
        _ => metadata(object)?.owners.iter().any(remains),
    };
    let removal = || Transaction::new(now, vec![retain_owners(object, remains)]);
    is_kept.then(|| removal().requiring(unchanged(state, dependent.clone())))
}

/// Whether the service is that of a released replica. The labels of any other single replica are those of its stored object.
#[must_use]
pub fn has_released_replica(service: &Service) -> bool {
    service.metadata.single_replica.is_some() && service.managing_owner().is_none()
}

/// Returns the service that stands for a released replica, and so is deleted with the last owner of the replica.
#[must_use]
pub fn service_of_released_replica<'a>(state: &'a State, replica: &Replica) -> Option<&'a Service> {
    let service = state.service(replica.service)?;
    (has_released_replica(service) && (replica.is_active() || service.deleting)).then_some(service)
}

pub(crate) fn metadata(object: &Object) -> Option<ObjectMeta> {
    match object {
        Object::Service(service) => Some(service.object_meta()),
        Object::Resource(resource) => Some(resource.metadata.clone()),
        _ => None,
    }
}

pub(crate) fn retain_owners(object: &Object, keep: impl Fn(&OwnerReference) -> bool) -> Op {
    let mut object = object.clone();
    match &mut object {
        Object::Service(service) => {
            service.metadata.owners.retain(keep);
            // The selector was that of the workload.
            if service.metadata.owners.is_empty() {
                service.metadata.selector = None;
            }
        }
        Object::Resource(resource) => resource.metadata.owners.retain(keep),
        Object::Replica(replica) => {
            let mut metadata = Box::new(replica.metadata().clone());
            metadata.owners.retain(keep);
            let replica = replica.id;
            return Op::SetMetadata { replica, metadata };
        }
        _ => {}
    }
    Op::Put(Box::new(object))
}
