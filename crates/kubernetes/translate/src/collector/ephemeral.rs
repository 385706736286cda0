//! Creates the claims of the pods' ephemeral volumes, and deletes them with their pods.
//!
//! **Invariant:** a claim serves one replica. A successor with the same name gets a new one.

use std::collections::BTreeSet;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::claim_volumes::{EphemeralClaim, resource_of, settings_of, volume_of_resource};
use gantry_model::object::{Replica, Service};
use gantry_model::resource::Resource;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ReplicaId};
use gantry_state::{Change, Key, Object, State};
use serde_json::{Value, json};

use super::batch::Batch;
use super::changes::{self, CLAIMS};
use super::checks::GARBAGE_COLLECTOR;
use super::controller::{Definition, Reconciler};
use crate::storage::stateful_sets::CLAIM;
use crate::workloads::{self, pods};
use crate::{DeleteOptions, ObjectKey, Write, document, storage, uid, verbs};

pub(super) const EPHEMERAL_CLAIMS: Definition = Definition::new::<EphemeralClaims>("ephemeral-claims", reads);

/// A replica matters until it is placed, and from when it stops.
fn reads(change: &Change) -> bool {
    let replica = change.after.as_deref().and_then(Object::as_replica);
    let is_running = replica.is_some_and(|replica| replica.is_active() && replica.node.is_some());
    CLAIMS.contains(&change.key) || (matches!(change.key, Key::Replica(_)) && !is_running)
}

/// Examines the services for the claims that their pods lack, and the claims for whether their pods are gone.
#[derive(Default)]
struct EphemeralClaims {
    /// The claims by the replica that they were created for.
    claims: BTreeSet<(ReplicaId, Key)>,
}

/// Returns the entry of a claim in [`EphemeralClaims::claims`].
fn index_entry(claim: &Object) -> Option<(ReplicaId, Key)> {
    let (_, settings) = settings_of(claim.as_resource()?)?;
    Some((settings.replica?, claim.key()))
}

impl Reconciler for EphemeralClaims {
    fn list(&mut self, state: &State) -> Vec<Key> {
        for volume in state.claims_with_settings() {
            self.claims
                .extend(state.claim_owner(volume).zip(resource_of(volume).map(Key::Resource)));
        }
        let services = state.services_with_data().map(|service| Key::Service(service.id));
        self.claims.iter().map(|(_, key)| key.clone()).chain(services).collect()
    }

    fn affected(&mut self, _state: &State, changes: &[Change]) -> Vec<Key> {
        let mut keys = Vec::new();
        for change in changes {
            if let Some(entry) = change.before.as_deref().and_then(index_entry) {
                self.claims.remove(&entry);
            }
            self.claims.extend(change.after.as_deref().and_then(index_entry));
            if let Key::Replica(id) = change.key {
                // `Key::Cluster` is the least key.
                let own = self
                    .claims
                    .range((id, Key::Cluster)..)
                    .take_while(|(replica, _)| *replica == id);
                keys.extend(own.map(|(_, key)| key.clone()));
            }
            keys.push(changes::service_key(change));
        }
        keys
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        if let Some(claim) = CLAIMS
            .get(batch.state, key)
            .filter(|claim| claim.metadata.deleted_at.is_none())
        {
            remove_if_unused(batch, claim);
        }
        if let Some(service) = changes::service(batch.state, key).filter(|service| !service.deleting) {
            create_missing(batch, service);
        }
    }
}

fn create_missing(batch: &mut Batch<'_>, service: &Service) {
    let state = batch.state;
    for revision in state
        .revisions_of(service.id)
        .filter(|revision| revision.spec.has_ephemeral_volumes())
    {
        let replicas = state
            .replicas_of(service.id)
            .filter(|replica| replica.revision == revision.number);
        for replica in replicas.filter(|replica| changes::is_unplaced(replica)) {
            // Its claim may be that of a predecessor, or be deleted before it is placed.
            batch.wait();
            for claim in revision.spec.ephemeral_claims(replica.id, replica.slot) {
                create(batch, replica, &revision.spec, &claim);
            }
        }
    }
}

/// Returns whether a replica is about to run, or is what the name of its pod stands for.
fn is_pod(state: &State, replica: &Replica) -> bool {
    let current = || pods::replica_named(state, replica.namespace.as_str(), &pods::name_of(state, replica));
    replica.is_active() || (pods::is_visible(state, replica) && current().is_some_and(|shown| shown.id == replica.id))
}

/// Deletes a claim whose pod is gone. One that was orphaned becomes an ordinary claim.
fn remove_if_unused(batch: &mut Batch<'_>, stored: &Resource) {
    let state = batch.state;
    let Some(id) = volume_of_resource(&stored.key()).and_then(|volume| state.claim_owner(&volume)) else {
        return;
    };
    if let Some(replica) = state.replica(id).filter(|replica| is_pod(state, replica)) {
        // The pod of a replica that has stopped can end without another change of that replica.
        if !replica.is_active() {
            batch.wait();
        }
        return;
    }
    let resource = ResourceType::named(CLAIM);
    let mut claim = document::value_of(resource, stored);
    if storage::replica_of(&claim).is_none() || claim.items("metadata.ownerReferences").len() > 1 {
        claim.remove_at(storage::REPLICA);
        batch.add(|write| document::put(write, resource, &claim));
    } else {
        let delete = |write: &mut Write<'_>| document::delete(write, resource, &claim, &DeleteOptions::default());
        batch.add_deletion(&changes::key_of(stored), GARBAGE_COLLECTOR, delete);
    }
}

/// Why the claim of an ephemeral volume cannot be created.
#[derive(Debug, thiserror::Error)]
enum ClaimError {
    #[error(transparent)]
    Rejected(Status),
    #[error(transparent)]
    OverLimit(ApiError),
}

/// Adds a missing claim to the batch, or an event with the reason why that fails.
fn create(batch: &mut Batch<'_>, replica: &Replica, spec: &ServiceSpec, claim: &EphemeralClaim<'_>) {
    let state = batch.state;
    let Some(key) = resource_of(&claim.volume).filter(|key| state.resource(key).is_none()) else {
        return;
    };
    let pod = workloads::pod_template(spec).unwrap_or_default();
    let mut volumes = pod.items("spec.volumes").iter();
    let template = volumes.find(|volume| volume.text("name") == claim.name);
    let template = template.map_or(&Value::Null, |volume| volume.at("ephemeral.volumeClaimTemplate"));
    // The collector would configure backups with its own permissions.
    if !template.at("spec").is_object()
        || storage::has_settings(template)
        || key.namespace.as_str() != replica.namespace.as_str()
    {
        return;
    }
    let owner = document::owner_reference(
        KubeKind::Pod,
        &pods::name_of(state, replica),
        &pods::uid_in(state, replica),
    );
    let metadata = json!({
        "name": key.name.as_str(), "namespace": replica.namespace.as_str(), "uid": uid::generate(batch.write.env),
        "ownerReferences": [owner],
    });
    let mut new = json!({"kind": CLAIM, "apiVersion": "v1", "metadata": metadata, "spec": template.at("spec")});
    for path in ["metadata.labels", "metadata.annotations"] {
        new.set_or_omit(path, from_string_map(&template.string_map(path)));
    }
    let mut trial = Write::new(batch.write.state(), batch.write.env, batch.write.principal, &[]);
    let stored = store(&mut trial, replica, &new).map_err(ClaimError::Rejected);
    let step = trial.finish().0;
    let checked = stored.and_then(|()| {
        let limited = verbs::check_limits(batch.write.state(), &mut step.clone());
        limited.map_err(ClaimError::OverLimit)
    });
    batch.add(|write| match checked {
        Ok(()) => write.add(step),
        Err(why) => report(write, &new, &format!("ephemeral volume {}: {why}", claim.name)),
    });
}

fn store(write: &mut Write<'_>, replica: &Replica, new: &Value) -> Result<(), Status> {
    let resource = ResourceType::named(CLAIM);
    verbs::put(write, resource, "", None, new)?;
    // No client can write the settings.
    let key = ObjectKey::of(new);
    let mut stored = document::read(write.state(), CLAIM, &key.namespace, &key.name).unwrap_or_default();
    stored.set(storage::REPLICA, json!(replica.id));
    document::put(write, resource, &stored)
}

/// Creates the event of a pod whose claim is refused, unless it has one.
fn report(write: &mut Write<'_>, claim: &Value, message: &str) -> Result<(), Status> {
    const SOURCE: &str = "ephemeral_volume";
    let namespace = claim.text("metadata.namespace");
    let pod = claim.items("metadata.ownerReferences").first().unwrap_or(&Value::Null);
    let name = format!("{}.{}", pod.text("uid"), uid::of_view(0, claim.text("metadata.name")));
    let events = ResourceType::named(KubeKind::Event);
    if document::stored(write.state(), events, &ObjectKey::new(namespace, name.as_str())).is_some() {
        return Ok(());
    }
    let now = format_time(write.env.now().0);
    let event = json!({
        "kind": KubeKind::Event, "apiVersion": "v1",
        "metadata": {"name": name, "namespace": namespace, "uid": uid::generate(write.env)},
        "involvedObject": {"kind": KubeKind::Pod, "apiVersion": "v1", "namespace": namespace, "name": pod["name"], "uid": pod["uid"]},
        "reason": "FailedBinding", "message": message, "type": "Warning",
        "source": {"component": SOURCE}, "reportingComponent": SOURCE,
        "firstTimestamp": now, "lastTimestamp": now, "count": 1,
    });
    verbs::put(write, events, "", None, &event).map(drop)
}
