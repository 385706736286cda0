//! Completes the deletions that wait for other objects: of namespaces, of CustomResourceDefinitions, of claims and volumes, and in the
//! foreground. An object waits from its deletion until it is gone, so the work follows the deletions in progress.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, strategy};
use gantry_leader::admission::{leftovers, owners, replicas, resources};
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_state::{Change, Key, Object, Op, State, Table};

use super::batch::{Batch, refusal};
use super::changes;
use super::checks::{Check, GARBAGE_COLLECTOR, NAMESPACE_CONTROLLER, Verdict};
use super::controller::{Definition, Reconciler};
use super::deletion::delete;
use crate::csi_volumes::trash;
use crate::document::{FINALIZER_CLEANUP, FINALIZER_FOREGROUND};
use crate::{Write, document, namespaces, network, storage};

pub(super) const FINALIZERS: Definition = Definition::new::<Finalizers>("finalizers", reads);

/// The kinds whose finalizers are those of Kubernetes.
const KINDS: [Kind; 4] = [Kind::Namespace, Kind::Generic, Kind::Config, Kind::Secret];

/// A status changes when a replica exits, which may free a claim.
fn reads(change: &Change) -> bool {
    matches!(
        change.key.table(),
        Table::Resource | Table::Service | Table::Status | Table::Volume | Table::CsiAttachment
    )
}

fn is_deleted(resource: &&Resource) -> bool {
    resource.metadata.deleted_at.is_some() && KINDS.contains(&resource.kind())
}

#[derive(Default)]
struct Finalizers;

impl Reconciler for Finalizers {
    fn list(&mut self, state: &State) -> Vec<Key> {
        let all = KINDS.into_iter().flat_map(|kind| state.resources(kind));
        all.filter(is_deleted).map(changes::key_of).collect()
    }

    fn affected(&mut self, _state: &State, changes: &[Change]) -> Vec<Key> {
        let written = changes
            .iter()
            .filter_map(|change| change.after.as_deref()?.as_resource());
        written.filter(is_deleted).map(changes::key_of).collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let Some(deleted) = changes::resource(batch.state, key).filter(is_deleted) else {
            return;
        };
        batch.wait();
        for finalizer in &deleted.metadata.finalizers {
            advance(batch, deleted, finalizer);
        }
    }
}

/// Deletes what a finalizer waits for, and removes the finalizer once that is gone.
fn advance(batch: &mut Batch<'_>, deleted: &Resource, finalizer: &str) {
    let Some(awaited) = awaited(batch.state, deleted, finalizer) else {
        return;
    };
    let is_of_namespace = finalizer == namespaces::FINALIZER;
    let mut verdict = delete_aggregated(deleted, finalizer, batch.ask);
    let is_forced = is_of_namespace && namespaces::is_forced(deleted);
    let is_held = (verdict != Verdict::Passed && !is_forced) || (is_of_namespace && namespaces::awaits_client(deleted));
    if awaited.is_empty() && remove_leftovers(batch, deleted, finalizer) && !is_held {
        batch.add_or_wait(|write| remove_finalizer(write, deleted, finalizer));
    }
    for key in awaited {
        if is_forced {
            batch.add_or_wait(|write| remove_client_finalizers(write, &key));
        }
        let admission = delete_awaited(batch, deleted, finalizer, &key);
        if admission != Verdict::Passed && !matches!(verdict, Verdict::Failed(_)) {
            verdict = admission;
        }
    }
    match verdict {
        _ if !is_of_namespace => {}
        Verdict::Pending => {}
        Verdict::Passed => _ = batch.add(|write| namespaces::record_failure(write, deleted, None)),
        Verdict::Failed(why) => _ = batch.add(|write| namespaces::record_failure(write, deleted, Some(&why))),
    }
}

/// Deletes one object that a finalizer waits for, or takes it from its owner if it has another. Returns the verdict of its admission.
fn delete_awaited(batch: &mut Batch<'_>, deleted: &Resource, finalizer: &str, key: &Key) -> Verdict {
    let state = batch.state;
    let ask = batch.ask;
    let mut admission = Verdict::Passed;
    batch.add_or_wait(|write| {
        let removal = owners::disown(write.state(), key, deleted.metadata.uid, write.env.now());
        if let Some(removal) = removal.filter(|_| finalizer == FINALIZER_FOREGROUND) {
            return write.add(removal).map(|()| true);
        }
        delete(write, key)?;
        admission = match finalizer {
            _ if write.is_empty() => Verdict::Passed,
            FINALIZER_FOREGROUND => ask(Check::deletion(state, key, GARBAGE_COLLECTOR)),
            namespaces::FINALIZER => ask(Check::deletion(state, key, NAMESPACE_CONTROLLER)),
            // The objects of a definition pass no admission in Kubernetes either.
            _ => Verdict::Passed,
        };
        Ok(admission == Verdict::Passed)
    });
    admission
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
fn remove_leftovers(batch: &mut Batch<'_>, deleted: &Resource, finalizer: &str) -> bool {
    if deleted.kind() != Kind::Namespace || finalizer != namespaces::FINALIZER {
        return true;
    }
    let state = batch.state;
    let namespace = &deleted.metadata.name;
    let keys = leftovers::of(state, namespace);
    for key in &keys {
        batch.add(|write| {
            let step = leftovers::remove(write.state(), write.env.now(), namespace, key);
            step.map_or(Ok(()), |step| write.add(step))
        });
    }
    let mut volumes = trash::entries(state);
    volumes.retain(|entry| entry.namespace() == namespace.as_str() && !entry.is_orphaned());
    let is_done = keys.is_empty() && volumes.is_empty();
    for entry in volumes {
        batch.add(|write| entry.orphan(write));
    }
    is_done
}

/// Removes a finalizer, and with the last one the resource. Returns whether that is possible yet.
fn remove_finalizer(write: &mut Write<'_>, deleted: &Resource, finalizer: &str) -> Result<bool, Status> {
    // An object in a namespace can have a finalizer of that name too.
    let has_pools = finalizer == network::CIDR_FINALIZER && deleted.metadata.namespace.is_none();
    if has_pools && !network::remove_pools(write, deleted)? {
        return Ok(false);
    }
    let Some(mut released) = write.state().resource(&deleted.key()).cloned() else {
        return Ok(false);
    };
    released.metadata.finalizers.retain(|held| held != finalizer);
    let admitted = resources::update(write.state(), write.env, &released, 0).map_err(refusal)?;
    write.add(admitted.transaction)?;
    storage::release_volumes(write, deleted)?;
    Ok(true)
}

/// Removes the finalizers from an object that is being deleted, and from its pods. A client can also have set those of the collector.
/// Returns whether that is possible yet.
fn remove_client_finalizers(write: &mut Write<'_>, key: &Key) -> Result<bool, Status> {
    let state = write.state().clone();
    match state.get(key).map(|stored| stored.object.as_ref()) {
        Some(Object::Resource(resource)) if resource.metadata.deleted_at.is_some() => {
            for finalizer in &resource.metadata.finalizers {
                // A claim stays protected while its volume is mounted or moves.
                let is_kept = finalizer == storage::FINALIZER && resource.kind() == Kind::Generic;
                if !is_kept && !remove_finalizer(write, resource, finalizer)? {
                    return Ok(false);
                }
            }
        }
        Some(Object::Service(service)) if service.deleting => {
            let held = state
                .replicas_of(service.id)
                .filter(|replica| !replica.metadata().finalizers.is_empty());
            for replica in held {
                let mut metadata = replica.metadata().clone();
                metadata.finalizers.clear();
                let decision =
                    replicas::set_metadata(write.state(), write.env, replica, metadata, true).map_err(refusal)?;
                write.add(decision.transaction)?;
            }
            let current = write.state().service(service.id);
            if let Some(mut released) = current
                .filter(|service| !service.metadata.finalizers.is_empty())
                .cloned()
            {
                released.metadata.finalizers.clear();
                write.depend_on(key.clone());
                write.add_ops(vec![Op::put(released)])?;
            }
        }
        _ => {}
    }
    Ok(true)
}
