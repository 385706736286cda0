//! Writes of a replica's metadata, for both APIs.
//!
//! **Invariant:** a write conflicts only with other writes of that metadata, never with a status report or the scheduler.
//! Out of scope: who may write (`gantry-auth`), and adoption (`gantry-reconcile`).

use std::collections::BTreeSet;

use gantry_env::{Env, FreshIds};
use gantry_model::limits::REPLICA_METADATA_BYTES_MAX;
use gantry_model::object::{Replica, ReplicaMetadata, Service, SingleReplica, TemplateChanges};
use gantry_model::resource::{LABEL_SERVICE, ObjectMeta};
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ByteSize, Timestamp};
use gantry_reconcile::{release_replica, replica_release_obstacle, selects_replica};
use gantry_state::{Key, Op, Precondition, State, StoredForm, Transaction};

use super::owners;
use crate::admission::{Decision, unchanged};

/// Maximum total size of the metadata of a namespace's replicas. No quota counts the stopped ones that finalizers keep.
const NAMESPACE_BYTES_MAX: usize = 64 << 20;

/// What each label, annotation, owner, finalizer and condition counts for besides its text.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// What the record of a replica counts for if finalizers can keep it.
const RECORD_BYTES: usize = 1024;

/// Replaces the metadata of a replica. `requested.version` is the version that the caller has read. `has_controller` is whether
/// the caller has given the replica a controller of its own, so that no workload adopts it.
///
/// A service with a selector releases the replica in the same transaction if its labels stop matching.
///
/// # Errors
/// Fails if the metadata is invalid, too large or outdated, or the cluster has no room for the successor of a released replica.
pub fn set_metadata(
    state: &State,
    env: &dyn Env,
    replica: &Replica,
    mut requested: ReplicaMetadata,
    has_controller: bool,
) -> Result<Decision, ApiError> {
    let service = state.service(replica.service);
    let Some((service, revision)) = service.zip(state.revision_without_changes(replica)) else {
        return Err(ApiError::not_found(replica.object(), "not found"));
    };
    let stored = replica.metadata();
    requested.origin.clone_from(&stored.origin);
    requested.changes.clone_from(&stored.changes);
    requested.stop_timeout = stored.stop_timeout;
    check(state, replica, &revision.spec, &requested)?;
    check_capacity(state, replica, &requested)?;
    let mut decision = Decision::from(Transaction::new(env.now(), Vec::new()));
    let single = SingleReplica {
        labels: requested.labels.clone(),
        annotations: requested.annotations.clone(),
        is_adoptable: !has_controller,
        ..SingleReplica::default()
    };
    if requested != *stored {
        decision.transaction.require.push(Precondition::MetadataUnchanged {
            replica: replica.id,
            version: stored.version,
        });
        decision.transaction.ops.push(Op::SetMetadata {
            replica: replica.id,
            metadata: Box::new(requested),
        });
    }
    if owners::has_released_replica(service) && replica.is_active() && replica.revision == service.revision {
        let name = (&service.namespace, &service.name);
        owners::edit_metadata(state, name, &mut decision.transaction, |service| {
            service.metadata.single_replica = Some(single);
        });
    } else if single.labels != stored.labels && replica.is_active() && !service.deleting {
        release_unless_selected(state, env, replica, (service, &revision.spec), single, &mut decision)?;
    }
    Ok(decision)
}

fn check(state: &State, replica: &Replica, spec: &ServiceSpec, requested: &ReplicaMetadata) -> Result<(), ApiError> {
    let object = replica.object();
    let invalid = |reason: String| Err(ApiError::invalid(object.as_str(), reason));
    if requested.version != replica.metadata().version {
        let error = ApiError::conflict(object.as_str(), "was modified since it was read");
        return Err(error.hint("read it again and retry"));
    }
    let bytes = requested.stored_size().unwrap_or(usize::MAX);
    if bytes > REPLICA_METADATA_BYTES_MAX {
        return invalid(format!(
            "metadata: has {bytes} bytes besides its template; the limit is {REPLICA_METADATA_BYTES_MAX}"
        ));
    }
    if requested.labels.set.contains_key(LABEL_SERVICE) || requested.labels.removed.contains(LABEL_SERVICE) {
        return invalid(format!(
            "metadata.labels: {LABEL_SERVICE} is the name of its service, and cannot be changed"
        ));
    }
    let mut kinds = BTreeSet::new();
    let mut conditions = requested.conditions.iter();
    if let Some(condition) = conditions.find(|condition| condition.kind.is_empty() || !kinds.insert(&condition.kind)) {
        return invalid(format!(
            "conditions: the type {:?} is empty or not unique",
            condition.kind
        ));
    }
    let mut updated = replica.clone();
    updated.extra.metadata.clone_from(requested);
    // Annotations have only the limit above, since those of Kubernetes may be larger than native ones.
    let [before, after] = [replica, &updated].map(|version| ObjectMeta {
        annotations: Default::default(),
        ..version.object_meta(&spec.template.labels)
    });
    after
        .validate()
        .map_err(|violations| violations.into_error(object.as_str()))?;
    owners::check(state, &object, Some(&before), &after)
}

/// Returns the transaction that replaces how a replica differs from its template.
pub(crate) fn replace_changes(now: Timestamp, replica: &Replica, changes: TemplateChanges) -> Transaction {
    let mut metadata = Box::new(replica.metadata().clone());
    metadata.changes = changes.into();
    let replica = replica.id;
    let version = metadata.version;
    Transaction::new(now, vec![Op::SetMetadata { replica, metadata }])
        .requiring(Precondition::MetadataUnchanged { replica, version })
}

/// Checks the size of a replica's metadata with other changes.
pub(crate) fn check_changes(
    state: &State,
    replica: &Replica,
    spec: &ServiceSpec,
    changes: &TemplateChanges,
) -> Result<(), ApiError> {
    let requested = ReplicaMetadata {
        changes: changes.clone().into(),
        ..replica.metadata().clone()
    };
    check(state, replica, spec, &requested)?;
    check_capacity(state, replica, &requested)
}

/// Fails if the metadata grows, and that of the namespace's replicas would then exceed its limit.
fn check_capacity(state: &State, replica: &Replica, requested: &ReplicaMetadata) -> Result<(), ApiError> {
    let growth = size(requested).saturating_sub(size(replica.metadata()));
    if growth == 0 {
        return Ok(());
    }
    let services = state.services_in(&replica.namespace);
    let replicas = services.flat_map(|service| state.replicas_of(service.id));
    let total: usize = replicas.map(|other| size(other.metadata())).sum();
    if total + growth <= NAMESPACE_BYTES_MAX {
        return Ok(());
    }
    let limit = ByteSize(NAMESPACE_BYTES_MAX as u64);
    let reason = format!("the metadata of its replicas would exceed {limit}");
    Err(ApiError::exhausted(format!("namespace {}", replica.namespace), reason)
        .hint("remove large annotations, or the finalizers of stopped replicas"))
}

/// Estimates the memory that the metadata takes.
fn size(metadata: &ReplicaMetadata) -> usize {
    let diffs = [&metadata.labels, &metadata.annotations];
    let set = diffs.into_iter().flat_map(|diff| &diff.set);
    let removed = diffs.into_iter().flat_map(|diff| &diff.removed);
    let conditions = metadata.conditions.iter();
    let lengths = set
        .map(|(key, value)| key.len() + value.len())
        .chain(removed.chain(&metadata.finalizers).map(String::len))
        .chain(metadata.owners.iter().map(|owner| owner.name.as_str().len()))
        .chain(conditions.map(|condition| condition.kind.len() + condition.reason.len() + condition.message.len()));
    let entries: usize = lengths.map(|length| length + ENTRY_OVERHEAD_BYTES).sum();
    let record = if metadata.finalizers.is_empty() {
        0
    } else {
        RECORD_BYTES
    };
    let changes = match metadata.changes.is_default() {
        true => 0,
        false => metadata.changes.stored_size().unwrap_or(0),
    };
    entries + record + changes + metadata.document.0.len()
}

/// Adds the release of a replica whose new labels do not match the selector of its service, or a warning if it has to stay.
fn release_unless_selected(
    state: &State,
    env: &dyn Env,
    replica: &Replica,
    (service, spec): (&Service, &ServiceSpec),
    single: SingleReplica,
    decision: &mut Decision,
) -> Result<(), ApiError> {
    let labels = single.labels.apply(&spec.template.labels);
    if selects_replica(service, spec, &labels) {
        return Ok(());
    }
    if let Some(obstacle) = replica_release_obstacle(service, spec) {
        let warning = format!("the labels no longer match the selector, but the replica is not released: {obstacle}");
        decision.warn(&service.name, warning);
        return Ok(());
    }
    if state.counts().replicas_available() == 0 {
        let reason = "cannot be released, because the cluster has no room for its successor";
        let error = ApiError::exhausted(replica.object(), reason);
        return Err(error.hint("scale in or delete a service first"));
    }
    let transaction = &mut decision.transaction;
    // A replica that starts to drain meanwhile must not be replaced by a service of its own.
    let read = [Key::Service(service.id), Key::Replica(replica.id)];
    transaction.require.extend(read.map(|key| unchanged(state, key)));
    let ops = release_replica(replica, (service, spec), single, env.service_id(), env.now());
    transaction.ops.extend(ops);
    Ok(())
}
