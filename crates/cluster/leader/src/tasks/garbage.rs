//! The garbage collector: deletes the objects whose owners are gone.
//!
//! **Invariant:** a uid is never reused, so an owner that is gone stays gone and a decision of the collector needs no precondition on it.

use std::collections::BTreeSet;

use gantry_env::Env;
use gantry_model::Uid;
use gantry_model::object::Service;
use gantry_model::resource::{OwnerReference, ResourceKey};
use gantry_state::{Key, Object, State, StoredForm, Transaction};

use crate::admission::owners::{metadata, retain_owners, service_of_released_replica};
use crate::admission::{TransactionBuilder, deletion, policy, resources, unchanged};

/// Maximum number of objects that one transaction of a collector changes.
const BATCH_MAX: usize = 64;

/// Maximum size of such a transaction, unless it has only one step. It is a third of what Raft accepts.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of objects that one pass of the collector examines. Each may require a scan of its namespace.
const EXAMINED_MAX: usize = 256;

/// The groups and plurals of the Kubernetes objects that are carried out as settings of a service or a frontend.
const SETTINGS_TYPES: [(&str, &str); 6] = [
    ("", "endpoints"),
    ("discovery.k8s.io", "endpointslices"),
    ("autoscaling", "horizontalpodautoscalers"),
    ("policy", "poddisruptionbudgets"),
    ("traefik.io", "middlewares"),
    ("traefik.io", "serverstransports"),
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
    transaction.stored_size().unwrap_or(BATCH_BYTES_MAX)
}

/// Returns a transaction that deletes objects whose owners are all gone, and removes such owners from the other objects. An
/// object that cannot be deleted yet, such as a config in use or one that `may_delete` keeps, is left for a later call.
///
/// One call examines a limited number of objects from `cursor` on. It also returns the cursor for the next call, which wraps around.
#[must_use]
pub fn collect_garbage(
    state: &State,
    env: &dyn Env,
    cursor: &Cursor,
    may_delete: &dyn Fn(&Key) -> bool,
) -> (Transaction, Cursor) {
    let first = cursor.0.clone().unwrap_or((Uid(0), Key::Cluster));
    let mut dependents = state.dependents_of_missing(first);
    let mut seen = BTreeSet::new();
    let steps = dependents
        .by_ref()
        .take(EXAMINED_MAX)
        .map(|(_, key)| key)
        .filter(|key| seen.insert(*key))
        .filter_map(|key| collect(state, env, key, may_delete))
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

fn collect(state: &State, env: &dyn Env, key: &Key, may_delete: &dyn Fn(&Key) -> bool) -> Option<Transaction> {
    let object: &Object = &state.get(key)?.object;
    let exists = |owner: &OwnerReference| state.has_uid(owner.uid);
    let is_kept = if let Object::Replica(replica) = object {
        match service_of_released_replica(state, replica).filter(|_| !replica.metadata().owners.iter().any(exists)) {
            Some(service) => {
                return (!service.deleting && may_delete(key))
                    .then(|| delete_service(state, env, service).requiring(unchanged(state, key.clone())));
            }
            None => true,
        }
    } else {
        let metadata = metadata(object).filter(|metadata| metadata.deleted_at.is_none())?;
        metadata.owners.iter().any(exists)
    };
    if is_kept {
        let transaction = Transaction::new(env.now(), vec![retain_owners(object, exists)]);
        return Some(transaction.requiring(unchanged(state, key.clone())));
    }
    match object {
        Object::Resource(resource) if has_settings(&resource.key()) => None,
        Object::Service(_) | Object::Resource(_) if !may_delete(key) => None,
        Object::Service(service) => Some(delete_service(state, env, service)),
        Object::Resource(resource) => Some(resources::delete(state, env, &resource.key(), 0).ok()?.transaction),
        _ => None,
    }
}

fn delete_service(state: &State, env: &dyn Env, service: &Service) -> Transaction {
    let mut builder = TransactionBuilder::new(state, env);
    deletion::delete_service(&mut builder, service.clone(), Some("its owners were deleted"));
    builder.finish().transaction
}
