//! PersistentVolumeClaims: documents whose status shows the volume of their name.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::strategy::STORAGE_CLASS;
use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::object::Service;
use gantry_model::resource::{Kind, Resource};
use gantry_model::spec::{PodNaming, VOLUME_SLOT};
use gantry_reconcile::pod_claims::{claim_of, slot_volumes, volume_of, volume_of_resource};
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::{CLASS, PROVISIONER, entry, policies, records, volume_name};
use crate::collector::Batch;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Source, Write, document, operations, pod, policy, uid};

/// Keeps a deleted claim while it is in use.
pub(crate) const FINALIZER: &str = "kubernetes.io/pvc-protection";

pub(crate) struct Claims;

impl Handler for Claims {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic), Source::Table(Table::Volume)]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let volume = volume_of(&entry.key.namespace, &entry.key.name);
        let Some(record) = records(state, &volume).find(|one| one.deleted_at.is_none()) else {
            object.value.set("status", json!({"phase": "Pending"}));
            return Some(object);
        };
        let claim = &mut object.value;
        let status = json!({
            "phase": if record.lost.is_some() { "Lost" } else { "Bound" },
            "accessModes": claim.at("spec.accessModes"),
            "capacity": {"storage": claim.at("spec.resources.requests.storage")},
        });
        claim.set("spec.volumeName", volume_name(&record.key));
        claim.set("status", status);
        object.version = object.version.max(state.modified(&Key::Volume(record.key.clone())));
        Some(object)
    }

    fn affected(&self, _: &State, _: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let found = match change.after.as_deref().or(change.before.as_deref()) {
            Some(Record::Volume(record)) => {
                claim_of(&record.name).map(|(namespace, name)| entry(resource, ObjectKey::new(namespace, name)))
            }
            _ => document::entry_of(resource, &change.key),
        };
        found.into_iter().collect()
    }

    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        subresource: &str,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let (key, mut stored) = (ObjectKey::of(new), new.clone());
        if subresource == "status" {
            return Err(Status::forbidden(
                resource,
                &key.name,
                "Gantry computes its status, which cannot be written",
            ));
        }
        let volume = volume_of(&key.namespace, &key.name);
        if old.is_none_or(|old| old.at("spec") != new.at("spec")) {
            check(write, resource, &key, ("spec", new))?;
        }
        let bound = old.map_or("", |old| old.text("spec.volumeName"));
        if !["", bound, volume_name(&volume).as_str()].contains(&new.text("spec.volumeName")) {
            let why = "Gantry does not bind a claim to a submitted volume: use hostPath or nfs in the pod";
            return Err(Status::invalid(
                resource,
                &key.name,
                &[FieldError::forbidden("spec.volumeName", why)],
            ));
        }
        if old.is_none() {
            check_not_deleted(write.state(), &volume).map_err(|why| Status::forbidden(resource, &key.name, why))?;
        }
        if old.is_none() && records(write.state(), &volume).any(|one| one.lost.is_none() && one.deleted_at.is_none()) {
            write.warn("the claim gets the retained data of an earlier claim of this name");
        }
        stored.remove_at("status");
        stored.remove_at("spec.volumeName");
        if new.at("metadata.annotations").get(STORAGE_CLASS).is_none() {
            stored.set_default("spec.storageClassName", CLASS);
        }
        let mut finalizers = stored.strings("metadata.finalizers");
        if !stored.has("metadata.deletionTimestamp") && finalizers.iter().all(|one| one != FINALIZER) {
            finalizers.push(FINALIZER.to_string());
            stored.set("metadata.finalizers", finalizers);
        }
        if old.is_none() {
            policies::inherit(write.state(), &mut stored);
        }
        document::put(write, resource, &stored)?;
        policies::carry_out(write, resource, old, &stored)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        if document::stored(write.state(), resource, &key).is_some_and(|stored| is_in_use(write.state(), stored)) {
            write.warn(format!(
                "claim {:?} remains until its workloads are deleted or scaled down",
                key.name
            ));
        }
        if old.text("status.phase") == "Bound" {
            let (name, volume) = (&key.name, old.text("spec.volumeName"));
            write.warn(format!("the data of claim {name:?} is retained for a new claim of that name: `kubectl delete pv {volume}` removes it"));
        }
        document::delete(write, resource, old, options)
    }
}

/// Fails while the data of a volume, or of any slot of a per-slot volume, waits for its removal. A new user would cancel that.
pub(crate) fn check_not_deleted(state: &State, volume: &str) -> Result<(), String> {
    let of_slots = volume.strip_suffix(VOLUME_SLOT).and_then(|base| base.strip_suffix('.'));
    let is_meant = |name: &str| name == volume || name.rsplit_once('.').is_some_and(|(base, _)| Some(base) == of_slots);
    let mut deleted = state.deleted_volumes().filter(|record| is_meant(&record.name));
    let Some((record, (_, claim))) = deleted.find_map(|record| Some((record, claim_of(&record.name)?))) else {
        return Ok(());
    };
    let node = state.node(record.node).map_or("", |node| node.name.as_str());
    Err(format!(
        "the volume {} of an earlier claim {claim:?} is being deleted: retry when node {node} has removed its data",
        volume_name(&record.key)
    ))
}

/// Checks the `volumeClaimTemplates` of a StatefulSet.
pub(crate) fn check_templates(write: &mut Write<'_>, input: &pod::Input<'_>) -> Result<(), Status> {
    let key = ObjectKey::new(input.namespace.as_str(), input.name);
    if !input.claim_templates.is_empty() && matches!(input.naming, PodNaming::Ordinal { start: 1.., .. }) {
        let error = FieldError::forbidden(
            "spec.ordinals.start",
            "must be 0 in Gantry if there are volumeClaimTemplates",
        );
        return Err(Status::invalid(input.resource, input.name, &[error]));
    }
    for (index, template) in input.claim_templates.iter().enumerate() {
        policies::check_template(write.state(), index, template)
            .map_err(|error| Status::invalid(input.resource, input.name, &[error]))?;
        check(
            write,
            input.resource,
            &key,
            (&format!("spec.volumeClaimTemplates[{index}].spec"), template),
        )?;
    }
    Ok(())
}

/// Checks a claim whose spec is at `path` in the object `key`.
fn check(
    write: &mut Write<'_>,
    resource: &ResourceType,
    key: &ObjectKey,
    (path, claim): (&str, &Value),
) -> Result<(), Status> {
    for mode in claim.strings("spec.accessModes") {
        match mode.as_str() {
            "ReadWriteOncePod" => {
                let error = FieldError::forbidden(
                    format!("{path}.accessModes"),
                    "Gantry does not enforce ReadWriteOncePod",
                );
                return Err(Status::invalid(resource, &key.name, &[error]));
            }
            "ReadWriteOnce" => {}
            _ => write.warn(format!(
                "{path}.accessModes: the volume is on one node, so all pods that share it run there in spite of {mode}"
            )),
        }
    }
    let annotated = claim.at("metadata.annotations")[STORAGE_CLASS].as_str();
    let class = annotated.or(claim.at("spec.storageClassName").as_str());
    if let Some(class) = class.filter(|class| *class != CLASS) {
        write.warn(format!(
            "{path}.storageClassName: {class:?} is treated like {CLASS:?}: {PROVISIONER} provides a volume on one node"
        ));
    }
    policy::limit_claim(write.state(), &key.namespace, claim).map_err(|why| Status::forbidden(resource, &key.name, why))
}

/// Returns whether a replica has the volume of a claim mounted, or a service wants one that does.
pub(crate) fn is_in_use(state: &State, claim: &Resource) -> bool {
    let key = claim.key();
    let Some(volume) = volume_of_resource(&key) else {
        return false;
    };
    let wants_replicas = |service: &Service| service.spec.cron.is_none() && service.spec.mode.slots() != Some(0);
    let has_slot = |(base, ordinal): (&str, &str)| {
        let ordinal = ordinal.parse::<u32>().unwrap_or(u32::MAX);
        let mut users = state.volume_users(&slot_volumes(&key.namespace, base));
        users.any(|service| service.spec.mode.slots().is_some_and(|slots| ordinal < slots))
    };
    state.volume_users(&volume).any(wants_replicas)
        || key.name.rsplit_once('-').is_some_and(has_slot)
        || records(state, &volume).any(|record| state.is_mounted(record))
}

/// Fills the batch with the claims that the pods of StatefulSets lack.
pub(crate) fn create_claims(state: &State, batch: &mut Batch<'_>) {
    let resource = ResourceType::named("PersistentVolumeClaim");
    let sets = state
        .services()
        .filter(|one| one.spec.stateful.is_some() && !one.deleting && one.spec.has_local_data());
    for service in sets {
        let (namespace, owner) = (service.namespace.as_str(), service.kubernetes_owner());
        let Some(set) = owner.and_then(|owner| document::read(state, "StatefulSet", namespace, owner.name.as_str()))
        else {
            continue;
        };
        for template in set.items("spec.volumeClaimTemplates") {
            let base = format!("{}-{}", template.text("metadata.name"), set.text("metadata.name"));
            let keys = (0..service.spec.mode.slots().unwrap_or(0))
                .map(|ordinal| ObjectKey::new(namespace, format!("{base}-{ordinal}")));
            for key in keys.filter(|key| document::stored(state, resource, key).is_none()) {
                let is_added = batch.add(|write| {
                    let claim = from_template(&set, template, &key, &uid::generate(write.env));
                    operations::put(write, resource, "", None, &claim).ok().map(drop)
                });
                // Its other claims would fail for the same reason, and the pods do not wait for them.
                if !is_added {
                    break;
                }
            }
        }
    }
}

fn from_template(set: &Value, template: &Value, key: &ObjectKey, uid: &str) -> Value {
    let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": uid});
    let mut claim =
        json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1", "metadata": metadata, "spec": template.at("spec")});
    let mut labels = template.string_map("metadata.labels");
    labels.extend(set.string_map("spec.selector.matchLabels"));
    claim.set_or_omit("metadata.labels", from_string_map(&labels));
    claim.set_or_omit("metadata.annotations", template.at("metadata.annotations").clone());
    claim
}
