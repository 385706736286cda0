//! Shows and writes the metadata and conditions that the replica of a pod has of its own.

use std::collections::BTreeSet;

use gantry_kube_objects::json::{format_time, from_string_map, parse_time};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::replicas;
use gantry_model::object::{MapDiff, Replica, ReplicaCondition, ReplicaMetadata};
use gantry_model::{Bytes64, Timestamp};
use gantry_state::State;
use serde_json::{Value, json};

use super::{add_ordinal, prototype_of, replica_named, spec_without_changes};
use crate::pod::COMPUTED_CONDITIONS;
use crate::{ObjectKey, Write, document, status_of, uid};

/// The fields of a status, besides the conditions, that clients can write.
const STATUS_TEXTS: [&str; 3] = ["status.reason", "status.message", "status.nominatedNodeName"];

/// Whether a condition follows from the status of a replica. Another scheduler reports why it has not bound a pod.
fn is_computed(kind: &str, awaits_scheduler: bool) -> bool {
    COMPUTED_CONDITIONS.contains(&kind) && !(awaits_scheduler && kind == "PodScheduled")
}

fn document_of(metadata: &ReplicaMetadata) -> Value {
    serde_json::from_slice(&metadata.document.0).unwrap_or_default()
}

/// Sets fields in the document of a replica, and removes those whose values are empty.
fn set_fields(metadata: &mut ReplicaMetadata, fields: impl IntoIterator<Item = (&'static str, Value)>) {
    let mut document = document_of(metadata);
    for (path, value) in fields {
        document.set_or_omit(path, value);
    }
    metadata.document = match document.as_object() {
        Some(fields) if !fields.is_empty() => Bytes64(document.to_string().into_bytes()),
        Some(_) | None => Bytes64::default(),
    };
}

/// Adds the metadata of a replica to a pod that has that of its template.
pub(super) fn show(pod: &mut Value, replica: &Replica) {
    if replica.extra.is_default() {
        return;
    }
    let own = replica.metadata();
    let metadata = pod.at_mut("metadata");
    for (field, diff) in [("labels", &own.labels), ("annotations", &own.annotations)] {
        let template = metadata.string_map(field);
        metadata.set_or_omit(field, from_string_map(&diff.apply(&template)));
    }
    metadata.set_or_omit("finalizers", own.finalizers.clone());
    let document = document_of(own);
    metadata.set_or_omit("managedFields", document.at("managedFields").clone());
    // The garbage collector removes owners that are gone, and so does orphaning.
    let is_kept = |owner: &&Value| {
        uid::parse(owner.text("uid")).is_none_or(|uid| own.owners.iter().any(|tracked| tracked.uid == uid))
    };
    let mut owners = metadata.items("ownerReferences").to_vec();
    owners.extend(document.items("ownerReferences").iter().filter(is_kept).cloned());
    metadata.set_or_omit("ownerReferences", owners);
}

/// Adds what clients have written to a pod that has its computed status. The reason and message of a failure take precedence.
pub(super) fn show_status(pod: &mut Value, replica: &Replica, awaits_scheduler: bool) {
    if !replica.metadata().document.is_empty() && !pod.has("status.message") {
        let document = document_of(replica.metadata());
        for path in STATUS_TEXTS {
            pod.set_or_omit(path, document.at(path).clone());
        }
        if replica.node.is_some() {
            pod.remove_at("status.nominatedNodeName");
        }
    }
    let own = &replica.metadata().conditions;
    if own.is_empty() {
        return;
    }
    let mut conditions = pod.items("status.conditions").to_vec();
    for condition in own
        .iter()
        .filter(|condition| !is_computed(&condition.kind, awaits_scheduler))
    {
        let status = match condition.status {
            Some(true) => "True",
            Some(false) => "False",
            None => "Unknown",
        };
        let since = condition.since.map(|since| format_time(since.0));
        let mut shown =
            json!({"type": condition.kind, "status": status, "lastProbeTime": null, "lastTransitionTime": since});
        shown.set_or_omit("reason", condition.reason.as_str());
        shown.set_or_omit("message", condition.message.as_str());
        conditions.push(shown);
    }
    pod.set("status.conditions", conditions);
}

/// A valid update of a pod.
pub(super) struct Update<'a> {
    pub(super) resource: &'a ResourceType,
    pub(super) old: &'a Value,
    pub(super) new: &'a Value,
    /// The pod was submitted, so its document and its service have been written already.
    pub(super) is_stored: bool,
    /// It is an update of the `status` subresource.
    pub(super) is_status: bool,
}

impl Update<'_> {
    /// Writes the metadata of the pod's replica.
    pub(super) fn apply(&self, write: &mut Write<'_>) -> Result<(), Status> {
        let state = write.state().clone();
        let key = ObjectKey::of(self.new);
        let Some(replica) = replica_named(&state, &key.namespace, &key.name) else {
            if self.is_status && !self.new.has("metadata.deletionTimestamp") {
                return Err(Status::new(503, "ServiceUnavailable", "the pod has no status yet"));
            }
            return Ok(());
        };
        let mut requested = replica.metadata().clone();
        let mut has_controller = false;
        if self.is_stored {
            let service = state.service(replica.service);
            let current = service.filter(|service| service.revision == replica.revision);
            if let Some(single) = current.and_then(|service| service.metadata.single_replica.as_ref()) {
                requested.labels.clone_from(&single.labels);
                requested.annotations.clone_from(&single.annotations);
            }
        } else {
            has_controller = self.read_metadata(&state, replica, &mut requested)?;
        }
        if self.is_status {
            let is_unbound = state
                .effective_spec(replica)
                .is_some_and(|spec| replica.awaits_scheduler(&spec));
            requested.conditions = self.read_conditions(write, is_unbound);
            let changed = STATUS_TEXTS
                .into_iter()
                .filter(|path| self.old.at(path) != self.new.at(path));
            set_fields(&mut requested, changed.map(|path| (path, self.new.at(path).clone())));
        }
        let decision = replicas::set_metadata(&state, write.env, replica, requested, has_controller);
        write.add_decision(decision.map_err(|error| status_of(self.resource, &key.name, &error))?)?;
        if self.old.at("metadata.labels") != self.new.at("metadata.labels") {
            crate::policy::reconfigure(write, replica.service)?;
        }
        Ok(())
    }

    /// Sets how a pod that is not stored differs from its template. Returns whether it has a controller of its own.
    fn read_metadata(&self, state: &State, replica: &Replica, own: &mut ReplicaMetadata) -> Result<bool, Status> {
        let name = self.new.text("metadata.name");
        let source = state.service(replica.service).zip(spec_without_changes(state, replica));
        let (service, spec) = source.ok_or_else(|| Status::not_found(self.resource, name))?;
        let mut template = prototype_of(service, spec);
        add_ordinal(&mut template, state, replica, name);
        let diff = |path| MapDiff::between(&template.string_map(path), &self.new.string_map(path));
        own.labels = diff("metadata.labels");
        own.annotations = diff("metadata.annotations");
        own.finalizers = self.new.strings("metadata.finalizers");
        own.removed_gates = super::scheduling::removed_gates(self.new, spec);

        // The selector decides whether the workload controls the pod, so the reference to it is not stored.
        let workload = template.items("metadata.ownerReferences").first();
        let mut owners = self.new.items("metadata.ownerReferences").to_vec();
        owners.retain(|owner| workload.is_none_or(|workload| workload.at("uid") != owner.at("uid")));
        let has_controller = owners.iter().any(|owner| owner.is_true("controller"));
        if has_controller && workload.is_some() {
            let why = "its workload still controls it: first change its labels so that the selector does not match";
            return Err(Status::forbidden(self.resource, name, why));
        }
        let track = |owner| document::track_owner(state, Some(&replica.namespace), owner);
        own.owners = owners.iter().filter_map(track).collect();
        let managed_fields = self.new.at("metadata.managedFields").clone();
        set_fields(
            own,
            [("ownerReferences", owners.into()), ("managedFields", managed_fields)],
        );
        Ok(has_controller)
    }

    /// Returns the conditions that are not computed, and warns of other changes of the status.
    fn read_conditions(&self, write: &mut Write<'_>, awaits_scheduler: bool) -> Vec<ReplicaCondition> {
        let is_computed = |condition: &Value| is_computed(condition.text("type"), awaits_scheduler);
        let [old, new] = [self.old, self.new].map(|pod| {
            let conditions = pod
                .items("status.conditions")
                .iter()
                .filter(|condition| is_computed(condition));
            let statuses = conditions.map(|condition| (condition.text("type"), condition.text("status")));
            (pod.text("status.phase"), statuses.collect::<BTreeSet<_>>())
        });
        if old != new {
            write.warn(
                "status: the node reports the phase and the standard conditions, and overwrites this change at once",
            );
        }
        let conditions = self.new.items("status.conditions").iter();
        let read = |condition: &Value| ReplicaCondition {
            kind: condition.text("type").to_string(),
            status: match condition.text("status") {
                "True" => Some(true),
                "False" => Some(false),
                _ => None,
            },
            reason: condition.text("reason").to_string(),
            message: condition.text("message").to_string(),
            since: parse_time(condition.text("lastTransitionTime")).map(Timestamp),
        };
        conditions
            .filter(|condition| !is_computed(condition))
            .map(read)
            .collect()
    }
}
