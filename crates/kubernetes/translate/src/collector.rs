//! Completes the deletions that wait for other objects: of namespaces, of CustomResourceDefinitions, of claims, and in the foreground.
//! It also creates and deletes the claims of StatefulSets, which can be scaled without a write through this API.
//! It deletes the ReplicaSets and ControllerRevisions that have left a history, and updates the budgets of services that have adopted pods.
//! It resets the level of a namespace that no longer needs to be privileged, and does the work of the other controllers of Kubernetes
//! that maintain stored objects.
//!
//! **Invariant:** each step has the permissions of an editor, and passes Pod Security and quotas as an editor's write does.
//! Out of scope: the dependents of objects that are gone, which the native garbage collector deletes, unless they have native settings.

pub mod aggregated;
pub mod checks;
mod claims;
pub mod csi;
mod declared_claims;
mod ephemeral;
mod job_history;
mod pods;
mod token_secrets;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::{Json, KubeKind, ResourceType, strategy};
use gantry_leader::admission::{self, DeleteScope, leftovers, owners, policy, replicas, resources};
use gantry_leader::tasks::garbage;
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_model::{ServiceId, Uid};
use gantry_state::{Key, Object, Op, State, Transaction};

use self::checks::{Check, GARBAGE_COLLECTOR, NAMESPACE_CONTROLLER, Verdict};
use crate::csi_volumes::trash;
use crate::document::{FINALIZER_CLEANUP, FINALIZER_FOREGROUND};
use crate::{
    DeleteOptions, ObjectKey, Propagation, Write, certificates, document, namespaces, network, provided, storage,
    verbs, workloads,
};

/// The transaction of one pass.
struct Batch<'a> {
    write: Write<'a>,
    size: garbage::BatchSize,
}

impl Batch<'_> {
    const fn is_full(&self) -> bool {
        self.size.is_full()
    }

    /// Adds all of a step or none of it, and returns whether it did. A step that fails is left for a later pass.
    fn add(&mut self, step: impl FnOnce(&mut Write<'_>) -> Option<()>) -> bool {
        let state = self.write.state();
        let mut trial = Write::new(state, self.write.env, self.write.principal, &[]);
        if self.is_full() || step(&mut trial).is_none() || trial.is_empty() {
            return false;
        }
        let mut step = trial.finish().0;
        let checked = policy::check_write(state, &mut step, false).and_then(|()| verbs::check_limits(state, &mut step));
        checked.is_ok() && self.size.add(&step) && self.write.add(step).is_ok()
    }
}

/// Returns the next step of the deletions in progress; without operations if none can proceed. It visits every stored object.
#[must_use]
pub fn collect(state: &State, env: &dyn Env, ask: &dyn Fn(Check) -> Verdict) -> Transaction {
    let principal = Principal::task(storage::stateful_sets::CLAIM_CREATOR);
    let mut batch = Batch {
        write: Write::new(state, env, &principal, &[]),
        size: garbage::BatchSize::default(),
    };
    let kinds = [Kind::Namespace, Kind::Generic, Kind::Config, Kind::Secret];
    let all = kinds.into_iter().flat_map(|kind| state.resources(kind));
    for deleted in all.filter(|resource| resource.metadata.deleted_at.is_some()) {
        for finalizer in &deleted.metadata.finalizers {
            let Some(awaited) = awaited(state, deleted, finalizer) else {
                continue;
            };
            let mut verdict = delete_aggregated(deleted, finalizer, ask);
            let is_forced = finalizer == namespaces::FINALIZER && namespaces::is_forced(deleted);
            let is_held = (verdict != Verdict::Passed && !is_forced)
                || (finalizer == namespaces::FINALIZER && namespaces::awaits_client(deleted));
            if awaited.is_empty() && remove_leftovers(state, &mut batch, deleted, finalizer) && !is_held {
                batch.add(|write| release(write, deleted, finalizer));
            }
            for key in awaited {
                if is_forced {
                    batch.add(|write| remove_client_finalizers(write, &key));
                }
                batch.add(|write| {
                    let removal = owners::disown(write.state(), &key, deleted.metadata.uid, env.now());
                    if let Some(removal) = removal.filter(|_| finalizer == FINALIZER_FOREGROUND) {
                        return write.add(removal).ok();
                    }
                    delete(write, &key)?;
                    let admission = match finalizer.as_str() {
                        FINALIZER_FOREGROUND => ask(Check::deletion(state, &key, GARBAGE_COLLECTOR)),
                        namespaces::FINALIZER => ask(Check::deletion(state, &key, NAMESPACE_CONTROLLER)),
                        // The objects of a definition pass no admission in Kubernetes either.
                        _ => Verdict::Passed,
                    };
                    if admission == Verdict::Passed {
                        return Some(());
                    }
                    if !matches!(verdict, Verdict::Failed(_)) {
                        verdict = admission;
                    }
                    None
                });
            }
            match verdict {
                _ if finalizer != namespaces::FINALIZER => {}
                Verdict::Pending => {}
                Verdict::Passed => _ = batch.add(|write| namespaces::record_failure(write, deleted, None)),
                Verdict::Failed(why) => _ = batch.add(|write| namespaces::record_failure(write, deleted, Some(&why))),
            }
            if batch.is_full() {
                return batch.write.finish().0;
            }
        }
    }
    for key in workloads::expired_revisions(state) {
        batch.add(|write| delete(write, &key));
    }
    for replica in pods::on_missing_nodes(state, env.now()) {
        let check = || ask(Check::deletion(state, &Key::Replica(replica.id), pods::COLLECTOR));
        batch.add(|write| pods::delete(write, replica).filter(|()| check() == Verdict::Passed));
    }
    for service in state.services().filter(|service| service.metadata.has_stale_budgets) {
        batch.add(|write| update_budgets(write, service.id));
    }
    for key in ownerless_settings(state) {
        batch.add(|write| {
            delete(write, key).filter(|()| ask(Check::deletion(state, key, GARBAGE_COLLECTOR)) == Verdict::Passed)
        });
    }
    for namespace in state
        .resources(Kind::Namespace)
        .filter(|stored| policy::raised_for(stored).is_some())
    {
        batch.add(|write| {
            let current = write.state().resource(&namespace.key())?;
            let step = policy::reset_level(write.state(), write.env, current)?;
            write.add(step).ok()
        });
    }
    trim_job_histories(state, &mut batch, ask);
    reset_quota_statuses(state, &mut batch);
    for stored in provided::outdated_root_cas(state) {
        batch.add(|write| provided::correct_root_ca(write, stored).ok());
    }
    let requests = ResourceType::named(KubeKind::CertificateSigningRequest);
    for request in document::read_all(state, requests.built_in_kind(), None) {
        if certificates::is_expired(&request, env.now()) {
            batch.add(|write| document::delete(write, requests, &request, &DeleteOptions::default()).ok());
        }
    }
    for stored in token_secrets::all(state) {
        batch.add(|write| token_secrets::refresh(write, stored));
    }
    claims::manage(state, &mut batch, ask);
    declared_claims::manage(&mut batch);
    ephemeral::manage(state, &mut batch, ask);
    claims::bind(state, &mut batch);
    batch.write.finish().0
}

fn trim_job_histories(state: &State, batch: &mut Batch<'_>, ask: &dyn Fn(Check) -> Verdict) {
    for job in state
        .services()
        .flat_map(|service| job_history::surplus(state, service))
    {
        let check = || ask(Check::deletion(state, &Key::Service(job.id), job_history::CONTROLLER));
        batch.add(|write| job_history::delete(write, job).filter(|()| check() == Verdict::Passed));
    }
}

/// Removes the statuses that clients have written to ResourceQuotas, so that the computed ones show again.
fn reset_quota_statuses(state: &State, batch: &mut Batch<'_>) {
    for mut quota in document::read_all(state, KubeKind::ResourceQuota, None) {
        if quota.remove_at("status").is_some() {
            batch.add(|write| document::put(write, ResourceType::named(KubeKind::ResourceQuota), &quota).ok());
        }
    }
}

fn update_budgets(write: &mut Write<'_>, id: ServiceId) -> Option<()> {
    crate::policy::reconfigure(write, id).ok()?;
    let mut service = write.state().service(id)?.clone();
    service.metadata.has_stale_budgets = false;
    write.depend_on(Key::Service(id));
    write.add_ops(vec![Op::put(service)]).ok()
}

/// Iterates over the autoscalers, budgets and endpoints whose owners are all gone.
fn ownerless_settings(state: &State) -> impl Iterator<Item = &Key> {
    let is_ownerless = |found: &Resource| !found.metadata.owners.iter().any(|owner| state.has_uid(owner.uid));
    let dependents = state.dependents_of_missing((Uid(0), Key::Cluster)).map(|(_, key)| key);
    dependents.filter(move |key| {
        matches!(key, Key::Resource(key) if garbage::has_settings(key) && state.resource(key).is_some_and(is_ownerless))
    })
}

/// Returns the objects that a finalizer waits for; `None` if it is not one of the collector.
fn awaited(state: &State, deleted: &Resource, finalizer: &str) -> Option<Vec<Key>> {
    let name = &deleted.metadata.name;
    let key = |resource: &Resource| Key::Resource(resource.key());
    match (finalizer, &deleted.spec) {
        (FINALIZER_FOREGROUND, _) => {
            let dependents = state.owned_by(deleted.metadata.uid);
            Some(
                dependents
                    .filter(|dependent| **dependent != key(deleted))
                    .cloned()
                    .collect(),
            )
        }
        (namespaces::FINALIZER, Spec::Namespace(_)) => {
            // Pods go first, so that none runs without its NetworkPolicies or loses what it mounts.
            let services = state.services_in(name).map(|service| Key::Service(service.id));
            let submitted = document::list(state, ResourceType::named(KubeKind::Pod), Some(name.as_str()));
            let pods: Vec<Key> = services
                .chain(submitted.into_iter().map(|entry| entry.source))
                .collect();
            let kinds = namespaces::CONTENTS.into_iter().filter(|_| pods.is_empty());
            let contents = kinds.flat_map(|kind| state.resources_in(kind, name.as_str()));
            Some(contents.map(key).chain(pods.iter().cloned()).collect())
        }
        (network::CIDR_FINALIZER, Spec::Generic(generic)) => {
            let is_cidr = |resource: &&ResourceType| resource.built_in_kind() == KubeKind::ServiceCIDR;
            document::built_in_type(&generic.generic_type)
                .filter(is_cidr)
                .map(|_| Vec::new())
        }
        (storage::FINALIZER, _) => (!storage::is_in_use(state, deleted)).then(Vec::new),
        (storage::VOLUME_FINALIZER, _) => {
            let volume = document::value_of(ResourceType::named(KubeKind::PersistentVolume), deleted);
            (!storage::has_claim(state, &volume) && !storage::csi::has_attachments(state, &volume)).then(Vec::new)
        }
        (strategy::ATTRIBUTES_FINALIZER, Spec::Generic(_)) if deleted.metadata.namespace.is_none() => {
            let kinds = [KubeKind::PersistentVolumeClaim, KubeKind::PersistentVolume].into_iter();
            let mut users = kinds.flat_map(|kind| document::read_all(state, kind, None));
            users
                .all(|user| user.text("spec.volumeAttributesClassName") != name.as_str())
                .then(Vec::new)
        }
        (FINALIZER_CLEANUP, Spec::Generic(generic)) => {
            document::built_in_type(&generic.generic_type)
                .filter(|resource_type| resource_type.built_in_kind() == KubeKind::CustomResourceDefinition)?;
            let (plural, group) = name.as_str().split_once('.')?;
            let is_defined = |resource: &&Resource| {
                matches!(&resource.spec, Spec::Generic(other)
                    if other.generic_type.kind.as_str() == plural
                        && other.generic_type.group.as_str() == group
                        && document::built_in_type(&other.generic_type).is_none())
            };
            Some(state.resources(Kind::Generic).filter(is_defined).map(key).collect())
        }
        _ => None,
    }
}

/// Asks whether the objects of aggregated API servers that a finalizer waits for are gone.
fn delete_aggregated(deleted: &Resource, finalizer: &str, ask: &dyn Fn(Check) -> Verdict) -> Verdict {
    let key = deleted.key();
    match finalizer {
        namespaces::FINALIZER => ask(Check::AggregatedContents(key.name.to_string(), deleted.metadata.uid)),
        FINALIZER_FOREGROUND => ask(Check::AggregatedDependents(
            key.namespace.to_string(),
            deleted.metadata.uid,
        )),
        _ => Verdict::Passed,
    }
}

/// Removes the [`leftovers`] of an emptied namespace. Returns whether the finalizer has none to wait for.
fn remove_leftovers(state: &State, batch: &mut Batch<'_>, deleted: &Resource, finalizer: &str) -> bool {
    if deleted.kind() != Kind::Namespace || finalizer != namespaces::FINALIZER {
        return true;
    }
    let namespace = &deleted.metadata.name;
    let keys = leftovers::of(state, namespace);
    for key in &keys {
        batch.add(|write| {
            let step = leftovers::remove(write.state(), write.env.now(), namespace, key)?;
            write.add(step).ok()
        });
    }
    let mut volumes = trash::entries(state);
    volumes.retain(|entry| entry.namespace() == namespace.as_str() && !entry.is_orphaned());
    let is_done = keys.is_empty() && volumes.is_empty();
    for entry in volumes {
        batch.add(|write| entry.orphan(write).ok());
    }
    is_done
}

/// Removes a finalizer, and with the last one the resource.
fn release(write: &mut Write<'_>, deleted: &Resource, finalizer: &str) -> Option<()> {
    // An object in a namespace can have a finalizer of that name too.
    if finalizer == network::CIDR_FINALIZER && deleted.metadata.namespace.is_none() {
        network::remove_pools(write, deleted)?;
    }
    let mut released = write.state().resource(&deleted.key())?.clone();
    released.metadata.finalizers.retain(|held| held != finalizer);
    let admitted = resources::update(write.state(), write.env, &released, 0).ok()?;
    write.add(admitted.transaction).ok()?;
    storage::release_volumes(write, deleted).ok()
}

/// Removes the finalizers from an object that is being deleted, and from its pods. A client can also have set those of the collector.
fn remove_client_finalizers(write: &mut Write<'_>, key: &Key) -> Option<()> {
    let state = write.state().clone();
    match state.get(key)?.object.as_ref() {
        Object::Resource(resource) if resource.metadata.deleted_at.is_some() => {
            // A claim stays protected while its volume is mounted or moves.
            resource
                .metadata
                .finalizers
                .iter()
                .filter(|held| *held != storage::FINALIZER || resource.kind() != Kind::Generic)
                .try_for_each(|finalizer| release(write, resource, finalizer))
        }
        Object::Service(service) if service.deleting => {
            for replica in state
                .replicas_of(service.id)
                .filter(|replica| !replica.metadata().finalizers.is_empty())
            {
                let mut metadata = replica.metadata().clone();
                metadata.finalizers.clear();
                let decision = replicas::set_metadata(write.state(), write.env, replica, metadata, true).ok()?;
                write.add(decision.transaction).ok()?;
            }
            let mut released = write.state().service(service.id)?.clone();
            if std::mem::take(&mut released.metadata.finalizers).is_empty() {
                return Some(());
            }
            write.depend_on(key.clone());
            write.add_ops(vec![Op::put(released)]).ok()
        }
        _ => None,
    }
}

/// Starts the deletion of an object; `None` if it has started already or is not possible now.
fn delete(write: &mut Write<'_>, key: &Key) -> Option<()> {
    let object = write.state().get(key)?.object.clone();
    match object.as_ref() {
        Object::Service(service) if !service.deleting => {
            let scope = DeleteScope::Named(vec![service.name.clone()]);
            let decision = admission::delete(write.state(), write.env, &service.namespace, &scope).ok()?;
            write.add(decision.transaction).ok()
        }
        Object::Replica(replica) => {
            let service = owners::released_service(write.state(), replica)?.id;
            delete(write, &Key::Service(service))
        }
        Object::Resource(resource) if resource.metadata.deleted_at.is_none() => delete_resource(write, resource),
        _ => None,
    }
}

fn delete_resource(write: &mut Write<'_>, stored: &Resource) -> Option<()> {
    let key = stored.key();
    let with_settings = garbage::has_settings(&key)
        .then(|| document::type_of(write.state(), &key))
        .flatten();
    let built_in = key.generic_type.as_ref().and_then(document::built_in_type);
    if let Some(resource) = built_in.or(with_settings.as_ref())
        && let Some(old) = verbs::get(
            write.state(),
            resource,
            &ObjectKey::new(&*key.namespace, document::shown_name(resource, &key.name)),
        )
    {
        let options = DeleteOptions {
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        // The deletion was authorized with that of its namespace or definition, or when the object got its owners.
        return verbs::handler_of(resource)
            .delete(write, resource, &old.value, &options)
            .ok();
    }
    let admitted = resources::delete(write.state(), write.env, &key, 0).ok()?;
    write.add(admitted.transaction).ok()
}
