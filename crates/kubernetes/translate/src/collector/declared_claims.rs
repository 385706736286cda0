//! Creates and expands the claims of the volumes that have a class in a service's spec.
//!
//! **Invariant:** such a claim has no owner, so it outlives its slot and its service.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::ObjectRef;
use gantry_model::claim_volumes::claim_of;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::Service;
use gantry_model::resource::format_amount;
use gantry_model::spec::VolumePolicy;
use gantry_state::{Change, Key, NewEvent, Op, State};
use serde_json::json;

use super::batch::Batch;
use super::changes::{self, CLAIMS, CLASSES, VOLUMES};
use super::controller::{Definition, Reconciler};
use crate::csi_volumes::{REQUEST, new_claim, size_at};
use crate::storage::stateful_sets::CLAIM;
use crate::{ObjectKey, Write, document, uid, verbs};

/// A claim that is missing can wait for its class, or for a volume in the trash.
pub(super) const DECLARED_CLAIMS: Definition = Definition::new::<DeclaredClaims>("declared-claims", |change| {
    changes::is_of_service(change, declares_claims)
        || [CLAIMS, CLASSES, VOLUMES]
            .iter()
            .any(|documents| documents.contains(&change.key))
});

#[derive(Default)]
struct DeclaredClaims;

fn declares_claims(service: &Service) -> bool {
    !service.deleting
        && service.owner.is_none()
        && service.spec.volume_policies.iter().any(|policy| policy.class.is_some())
}

impl Reconciler for DeclaredClaims {
    fn list(&mut self, state: &State) -> Vec<Key> {
        changes::services_where(state, declares_claims)
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        changes::services_near(state, changes, CLAIMS, declares_claims)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        if let Some(service) = changes::service(batch.state, key).filter(|service| declares_claims(service)) {
            for (pattern, policy) in service.spec.class_volumes() {
                manage_volume(batch, service, pattern, policy);
            }
        }
    }
}

/// Adds the missing and the expanded claims of one volume, or the reasons why they are refused.
fn manage_volume(batch: &mut Batch<'_>, service: &Service, pattern: &str, policy: &VolumePolicy) {
    for volume in service.spec.volume_instances(pattern) {
        let own = claim_of(&volume).filter(|(namespace, _)| *namespace == service.namespace.as_str());
        let Some((namespace, name)) = own.filter(|_| !batch.is_full()) else {
            return;
        };
        let key = ObjectKey::new(namespace, name);
        if batch.write.state().static_claim(&volume).is_none()
            && let Some(entry) = batch
                .trash()
                .iter()
                .find(|entry| entry.volume == volume && entry.was_in_use())
        {
            batch.wait();
            batch.add(|write| report(write, service, &key, &entry.explain_wait()));
            continue;
        }
        let mut trial = Write::new(batch.write.state(), batch.write.env, batch.write.principal, &[]);
        trial.depend_on(Key::Service(service.id));
        let stored = store(&mut trial, &key, policy);
        let step = trial.finish().0;
        let refusal = match stored {
            Ok(()) if step.ops.is_empty() => continue,
            Ok(()) => verbs::check_limits(batch.write.state(), &mut step.clone())
                .err()
                .map(|error| error.to_string()),
            Err(status) => Some(status.to_string()),
        };
        if let Some(reason) = refusal {
            batch.wait();
            batch.add(|write| report(write, service, &key, &reason));
            // The claims of the other slots would fail for the same reason.
            return;
        }
        batch.add(|write| write.add(step));
    }
}

/// Creates a claim, or raises the request of a bound one.
fn store(write: &mut Write<'_>, key: &ObjectKey, policy: &VolumePolicy) -> Result<(), Status> {
    let resource = ResourceType::named(CLAIM);
    let Some((class, size)) = policy.class.as_deref().zip(policy.size) else {
        return Ok(());
    };
    let Some(old) = verbs::get(write.state(), resource, key).map(|object| object.value) else {
        let claim = new_claim(write, key, class, size);
        return verbs::put(write, resource, "", None, &claim).map(drop);
    };
    if size_at(&old, REQUEST) >= size || old.text("status.phase") != "Bound" || old.has("metadata.deletionTimestamp") {
        return Ok(());
    }
    let mut claim = old.clone();
    claim.set(REQUEST, format_amount("storage", size.0));
    verbs::put(write, resource, "", Some(&old), &claim).map(drop)
}

/// Records a warning for the claim and for the service. It is not repeated while the claim has that event.
fn report(write: &mut Write<'_>, service: &Service, claim: &ObjectKey, reason: &str) -> Result<(), Status> {
    let message = format!("claim {}: {reason}", claim.name);
    let message = truncate(&message, MESSAGE_BYTES_MAX);
    let name = format!("{}.{}", service.id, uid::of_view(0, reason));
    let events = ResourceType::named(KubeKind::Event);
    if document::stored(
        write.state(),
        events,
        &ObjectKey::new(claim.namespace.as_str(), name.as_str()),
    )
    .is_some()
    {
        return Ok(());
    }
    let now = format_time(write.env.now().0);
    let event = json!({
        "kind": KubeKind::Event, "apiVersion": "v1",
        "metadata": {"name": name, "namespace": claim.namespace, "uid": uid::generate(write.env)},
        "involvedObject": {"kind": CLAIM, "apiVersion": "v1", "namespace": claim.namespace, "name": claim.name},
        "reason": "ProvisioningFailed", "message": message, "type": "Warning",
        "firstTimestamp": now, "lastTimestamp": now, "count": 1,
    });
    verbs::put(write, events, "", None, &event)?;
    let object = ObjectRef::service(&service.namespace, &service.name);
    write.add_ops(vec![Op::Record(NewEvent::new(object, EventKind::Warning, message))])
}
