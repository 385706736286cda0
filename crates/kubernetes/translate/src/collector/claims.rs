//! Creates the claims that the pods of StatefulSets lack, and applies their retention policies after a change of scale.
//! Binds claims to submitted PersistentVolumes.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::object::Service;
use gantry_model::resource::ResourceKey;
use gantry_state::{Key, State};
use serde_json::{Value, json};

use super::Batch;
use super::checks::{Check, GARBAGE_COLLECTOR, Verdict};
use crate::storage::DELETE;
use crate::storage::stateful_sets::{
    CLAIM, Member, OWNERS, SCALED_WITH, WHEN_DELETED, WHEN_SCALED, members, ordinals, own_templates, prefix,
};
use crate::{DeleteOptions, ObjectKey, document, storage, uid, verbs};

/// Fills the batch with the claims that the pods of StatefulSets lack, and with what their retention policies require.
pub(super) fn manage(state: &State, batch: &mut Batch<'_>, ask: &dyn Fn(Check) -> Verdict) {
    let sets = state
        .services_with_data()
        .filter(|service| service.spec.stateful.is_some() && service.spec.behavior.unique_slots && !service.deleting)
        .filter(|service| service.spec.has_local_data() || !service.spec.placement.attached_volumes.is_empty());
    for service in sets {
        let namespace = service.namespace.as_str();
        let owner = service.managing_owner();
        let Some(set) =
            owner.and_then(|owner| document::read(state, KubeKind::StatefulSet, namespace, owner.name.as_str()))
        else {
            continue;
        };
        let replicas = service.spec.mode.slots().unwrap_or(0);
        create_missing(state, &set, replicas, batch);
        if [WHEN_DELETED, WHEN_SCALED].iter().any(|path| set.text(path) == DELETE) {
            for member in members(state, &set, replicas) {
                advance(&member, service, &set, batch, ask);
            }
        }
    }
}

/// Fills the batch with the bindings and phases of submitted volumes and their claims.
pub(super) fn bind(state: &State, batch: &mut Batch<'_>) {
    for record in storage::reassigned(state) {
        batch.add(|write| storage::take_from_claim(write, record));
    }
    let volumes = storage::offered_volumes(state);
    let mut claims = document::read_all(state, CLAIM, None);
    claims.retain(|claim| storage::static_of(claim).is_some() || storage::is_static(state, &volumes, claim));
    for claim in &claims {
        batch.add(|write| storage::sync_claim(write, &volumes, &ObjectKey::of(claim)).ok());
    }
    let awaits_consumer = |claim: &Value| storage::static_of(claim).is_some_and(|settings| settings.awaits_consumer);
    if claims.iter().any(awaits_consumer) {
        let offers = |keys: &[ResourceKey]| storage::offers(state, &volumes, keys);
        for (keys, node) in gantry_reconcile::select_nodes(state, batch.write.env.now(), &offers) {
            batch.add(|write| storage::bind_on_node(write, &keys, node));
        }
    }
    for claim in claims.iter().filter(|claim| claim.text("status.phase") != "Bound") {
        batch.add(|write| {
            let event = storage::event_of(write, claim)?;
            verbs::put(write, ResourceType::named(KubeKind::Event), "", None, &event)
                .ok()
                .map(drop)
        });
    }
    for service in state
        .services_with_data()
        .filter(|service| storage::has_outdated_shares(state, service))
    {
        batch.add(|write| storage::update_shares(write, service).ok());
    }
    for volume in &volumes {
        batch.add(|write| storage::sync_volume(write, volume.text("metadata.name")).ok());
    }
}

/// Deletes the claim if its pod was scaled in, or else updates it.
fn advance(member: &Member, service: &Service, set: &Value, batch: &mut Batch<'_>, ask: &dyn Fn(Check) -> Verdict) {
    let resource = ResourceType::named(CLAIM);
    let is_marked = set.text(WHEN_SCALED) == DELETE && member.claim.at(SCALED_WITH) == set.at("metadata.uid");
    let updated = member.updated(set);
    if updated.is_none() && (member.has_pod || !is_marked) {
        return;
    }
    // In Kubernetes, the garbage collector deletes the claim with its pod.
    let key = Key::Resource(document::key_of(resource, &ObjectKey::of(&member.claim)));
    if updated.is_none() && ask(Check::deletion(batch.write.state(), &key, GARBAGE_COLLECTOR)) != Verdict::Passed {
        return;
    }
    batch.add(|write| {
        write.depend_on(Key::Service(service.id));
        let set_key = document::key_of(ResourceType::named(KubeKind::StatefulSet), &ObjectKey::of(set));
        write.depend_on(Key::Resource(set_key));
        match &updated {
            Some(updated) => document::put(write, resource, updated).ok(),
            None => document::delete(write, resource, &member.claim, &DeleteOptions::default()).ok(),
        }
    });
}

fn create_missing(state: &State, set: &Value, replicas: u32, batch: &mut Batch<'_>) {
    let resource = ResourceType::named(CLAIM);
    let namespace = set.text("metadata.namespace");
    for template in own_templates(state, set) {
        let prefix = prefix(set, template);
        let keys = ordinals(set, replicas).map(|ordinal| ObjectKey::new(namespace, format!("{prefix}{ordinal}")));
        for key in keys.filter(|key| document::stored(state, resource, key).is_none()) {
            let is_added = batch.add(|write| {
                let claim = from_template(set, template, &key, &uid::generate(write.env));
                verbs::put(write, resource, "", None, &claim).ok().map(drop)
            });
            // Its other claims would fail for the same reason.
            if !is_added {
                break;
            }
        }
    }
}

fn from_template(set: &Value, template: &Value, key: &ObjectKey, uid: &str) -> Value {
    let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": uid});
    let mut claim = json!({"kind": KubeKind::PersistentVolumeClaim, "apiVersion": "v1", "metadata": metadata, "spec": template.at("spec")});
    let mut labels = template.string_map("metadata.labels");
    labels.extend(set.string_map("spec.selector.matchLabels"));
    claim.set_or_omit("metadata.labels", from_string_map(&labels));
    claim.set_or_omit("metadata.annotations", template.at("metadata.annotations").clone());
    if set.text(WHEN_DELETED) == DELETE {
        let owner = document::owner_reference(
            KubeKind::StatefulSet,
            set.text("metadata.name"),
            set.text("metadata.uid"),
        );
        claim.set(OWNERS, vec![owner]);
    }
    claim
}
