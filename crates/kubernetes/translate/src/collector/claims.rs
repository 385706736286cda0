//! Creates the claims that the pods of StatefulSets lack, and applies their retention policies after a change of scale.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::object::Service;
use gantry_state::{Change, Key, State, Table};
use serde_json::{Value, json};

use super::batch::Batch;
use super::changes::{self, CLAIMS, STATEFUL_SETS};
use super::checks::GARBAGE_COLLECTOR;
use super::controller::{Definition, Reconciler};
use crate::appearance::service_of;
use crate::storage::DELETE;
use crate::storage::stateful_sets::{
    CLAIM, Member, OWNERS, SCALED_WITH, WHEN_DELETED, WHEN_SCALED, members, ordinals, own_templates, prefix,
};
use crate::{DeleteOptions, ObjectKey, Write, document, uid, verbs};

/// A status changes when a replica exits, which may free a claim.
pub(super) const STATEFUL_SET_CLAIMS: Definition =
    Definition::new::<StatefulSetClaims>("stateful-set-claims", |change| {
        changes::is_of_service(change, has_claims)
            || change.key.table() == Table::Status
            || STATEFUL_SETS.contains(&change.key)
            || CLAIMS.contains(&change.key)
    });

#[derive(Default)]
struct StatefulSetClaims;

fn has_claims(service: &Service) -> bool {
    let spec = &service.spec;
    let is_set = spec.stateful.is_some() && spec.behavior.unique_slots && !service.deleting;
    is_set && (spec.has_local_data() || !spec.placement.attached_volumes.is_empty())
}

impl Reconciler for StatefulSetClaims {
    fn list(&mut self, state: &State) -> Vec<Key> {
        changes::services_where(state, has_claims)
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        // The claims of a set can pass to another one with the same names.
        let mut keys = changes::services_near(state, changes, STATEFUL_SETS, has_claims);
        for claim in changes.iter().filter_map(|change| CLAIMS.key(&change.key)) {
            keys.extend(possible_sets(state, &claim.namespace, &claim.name));
        }
        keys
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let state = batch.state;
        let Some(service) = changes::service(state, key).filter(|service| has_claims(service)) else {
            return;
        };
        let namespace = service.namespace.as_str();
        let owner = service.managing_owner();
        let Some(set) =
            owner.and_then(|owner| document::read(state, KubeKind::StatefulSet, namespace, owner.name.as_str()))
        else {
            return;
        };
        let replicas = service.spec.mode.slots().unwrap_or(0);
        create_missing(state, &set, replicas, batch);
        if [WHEN_DELETED, WHEN_SCALED].iter().any(|path| set.text(path) == DELETE) {
            for member in members(state, &set, replicas) {
                if member.is_scaled_in && member.has_pod {
                    batch.wait();
                }
                advance(&member, service, &set, batch);
            }
        }
    }
}

/// Returns the services of the sets that a claim can be named after: `TEMPLATE-SET-ORDINAL`, in which both names may contain dashes.
fn possible_sets(state: &State, namespace: &str, claim: &str) -> Vec<Key> {
    let resource = ResourceType::named(KubeKind::StatefulSet);
    let (stem, _) = claim.rsplit_once('-').unwrap_or_default();
    let names = stem.match_indices('-').map(|(at, _)| &stem[at + 1..]);
    let services = names.filter_map(|name| service_of(state, resource, &ObjectKey::new(namespace, name)));
    services.map(|service| Key::Service(service.id)).collect()
}

/// Deletes the claim if its pod was scaled in, or else updates it.
fn advance(member: &Member, service: &Service, set: &Value, batch: &mut Batch<'_>) {
    let resource = ResourceType::named(CLAIM);
    let is_marked = set.text(WHEN_SCALED) == DELETE && member.claim.at(SCALED_WITH) == set.at("metadata.uid");
    let updated = member.updated(set);
    if updated.is_none() && (member.has_pod || !is_marked) {
        return;
    }
    let step = |write: &mut Write<'_>| {
        write.depend_on(Key::Service(service.id));
        let set_key = document::key_of(ResourceType::named(KubeKind::StatefulSet), &ObjectKey::of(set));
        write.depend_on(Key::Resource(set_key));
        match &updated {
            Some(updated) => document::put(write, resource, updated),
            None => document::delete(write, resource, &member.claim, &DeleteOptions::default()),
        }
    };
    if updated.is_some() {
        batch.add(step);
    } else {
        // In Kubernetes, the garbage collector deletes the claim with its pod.
        let key = Key::Resource(document::key_of(resource, &ObjectKey::of(&member.claim)));
        batch.add_deletion(&key, GARBAGE_COLLECTOR, step);
    }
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
                verbs::put(write, resource, "", None, &claim).map(drop)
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
