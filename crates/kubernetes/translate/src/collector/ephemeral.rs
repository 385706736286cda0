//! Creates the claims of the pods' ephemeral volumes, and deletes them with their pods.
//!
//! **Invariant:** a claim serves one replica. A successor with the same name gets a new one.

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::ApiError;
use gantry_model::claim_volumes::{EphemeralClaim, resource_of, volume_of_resource};
use gantry_model::object::Replica;
use gantry_model::resource::{Kind, Resource, Spec};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Key, State};
use serde_json::{Value, json};

use super::Batch;
use super::checks::{Check, GARBAGE_COLLECTOR, Verdict};
use crate::storage::stateful_sets::CLAIM;
use crate::workloads::{self, pods};
use crate::{DeleteOptions, ObjectKey, Write, document, storage, uid, verbs};

/// Fills the batch with the claims that pods lack, and with the deletions of those whose pods are gone.
pub(super) fn manage(state: &State, batch: &mut Batch<'_>, ask: &dyn Fn(Check) -> Verdict) {
    for stored in state
        .resources(Kind::Generic)
        .filter(|stored| stored.metadata.deleted_at.is_none())
    {
        if is_claim(stored)
            && let Some(id) = volume_of_resource(&stored.key()).and_then(|volume| state.claim_owner(&volume))
        {
            let has_pod = state.replica(id).is_some_and(|replica| is_pod(state, replica));
            if !has_pod {
                batch.add(|write| remove(write, stored, ask));
            }
        }
    }
    for service in state.services_with_data().filter(|service| !service.deleting) {
        for revision in state
            .revisions_of(service.id)
            .filter(|revision| revision.spec.has_ephemeral_volumes())
        {
            let replicas = state
                .replicas_of(service.id)
                .filter(|replica| replica.revision == revision.number);
            for replica in replicas.filter(|replica| replica.is_active() && replica.node.is_none()) {
                for claim in revision.spec.ephemeral_claims(replica.id, replica.slot) {
                    create(state, batch, (replica, &revision.spec), &claim);
                }
            }
        }
    }
}

fn is_claim(stored: &Resource) -> bool {
    matches!(&stored.spec, Spec::Generic(generic) if generic.generic_type.kind.as_str() == "persistentvolumeclaims")
}

/// Returns whether a replica is about to run, or is what the name of its pod stands for.
fn is_pod(state: &State, replica: &Replica) -> bool {
    let current = || pods::replica_named(state, replica.namespace.as_str(), &pods::name_of(state, replica));
    replica.is_active() || (pods::is_visible(state, replica) && current().is_some_and(|shown| shown.id == replica.id))
}

/// Deletes a claim whose pod is gone. One that was orphaned becomes an ordinary claim.
fn remove(write: &mut Write<'_>, stored: &Resource, ask: &dyn Fn(Check) -> Verdict) -> Option<()> {
    let resource = ResourceType::named(CLAIM);
    let mut claim = document::value_of(resource, stored);
    if storage::replica_of(&claim).is_none() || claim.items("metadata.ownerReferences").len() > 1 {
        claim.remove_at(storage::REPLICA);
        return document::put(write, resource, &claim).ok();
    }
    let check = Check::deletion(write.state(), &Key::Resource(stored.key()), GARBAGE_COLLECTOR);
    (ask(check) == Verdict::Passed).then_some(())?;
    document::delete(write, resource, &claim, &DeleteOptions::default()).ok()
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
fn create(state: &State, batch: &mut Batch<'_>, (replica, spec): (&Replica, &ServiceSpec), claim: &EphemeralClaim<'_>) {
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
        Ok(()) => write.add(step).ok(),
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

/// Creates the event of a pod whose claim is refused. Fails while it has one.
fn report(write: &mut Write<'_>, claim: &Value, message: &str) -> Option<()> {
    const SOURCE: &str = "ephemeral_volume";
    let namespace = claim.text("metadata.namespace");
    let pod = claim.items("metadata.ownerReferences").first()?;
    let name = format!("{}.{}", pod.text("uid"), uid::of_view(0, claim.text("metadata.name")));
    let now = format_time(write.env.now().0);
    let event = json!({
        "kind": KubeKind::Event, "apiVersion": "v1",
        "metadata": {"name": name, "namespace": namespace, "uid": uid::generate(write.env)},
        "involvedObject": {"kind": KubeKind::Pod, "apiVersion": "v1", "namespace": namespace, "name": pod["name"], "uid": pod["uid"]},
        "reason": "FailedBinding", "message": message, "type": "Warning",
        "source": {"component": SOURCE}, "reportingComponent": SOURCE,
        "firstTimestamp": now, "lastTimestamp": now, "count": 1,
    });
    verbs::put(write, ResourceType::named(KubeKind::Event), "", None, &event)
        .ok()
        .map(drop)
}
