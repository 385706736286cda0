//! PersistentVolumeClaims: documents whose status shows their volume.

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::claim_volumes::{claim_of, volume_of};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{FIELD_SETTINGS, Kind, StaticClaim};
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::provisioned::record_named;
use super::{
    PROVISIONER, binding, class_name, class_of, default_class_name, entry, is_in_use, pending, policies, reclaim,
    records, set_settings, stateful_sets, static_of,
};
use crate::input::Input;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, policy};

/// Keeps a deleted claim while it is in use.
pub(crate) const FINALIZER: &str = "kubernetes.io/pvc-protection";

/// The part of the status that clients can write.
const CONDITIONS: &str = "status.conditions";

/// The further parts that a resizer writes for a submitted volume.
const RESIZER_STATUS: [&str; 5] = [
    "status.capacity",
    "status.allocatedResources",
    "status.allocatedResourceStatuses",
    "status.currentVolumeAttributesClassName",
    "status.modifyVolumeStatus",
];

pub(crate) struct Claims;

impl Handler for Claims {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic), Source::Table(Table::Volume)]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let is_static = static_of(&object.value).is_some();
        object.value.remove_at(FIELD_SETTINGS);
        if is_static {
            object.value.remove_at(reclaim::POLICY);
            object.value.remove_at(stateful_sets::SCALED_WITH);
            return Some(object);
        }
        let conditions = object.value.at(CONDITIONS).clone();
        let volume = volume_of(&entry.key.namespace, &entry.key.name);
        let Some(record) = records(state, &volume).find(|record| record.deleted_at.is_none()) else {
            object.value.set("status", json!({"phase": "Pending"}));
            object.value.set_or_omit(CONDITIONS, conditions);
            return Some(object);
        };
        let claim = &mut object.value;
        let status = json!({
            "phase": if record.lost.is_some() { "Lost" } else { "Bound" },
            "accessModes": claim.at("spec.accessModes"),
            "capacity": {"storage": claim.at("spec.resources.requests.storage")},
        });
        claim.set("spec.volumeName", reclaim::volume_name(state, record));
        // kube-scheduler takes a claim without this for unbound.
        claim.at_mut("metadata.annotations")[binding::BIND_COMPLETED] = "yes".into();
        claim.set("status", status);
        claim.set_or_omit(CONDITIONS, conditions);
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

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let key = ObjectKey::of(new);
        let mut stored = new.clone();
        let existing = document::stored(write.state(), resource, &key).cloned();
        let known = existing.as_ref().map(|existing| document::value_of(resource, existing));
        let known = known.unwrap_or_default();
        for field in ["status", FIELD_SETTINGS] {
            stored.remove_at(field);
            stored.set_or_omit(field, known.at(field).clone());
        }
        if subresource == "status" {
            let is_submitted = static_of(&known).is_some();
            for field in RESIZER_STATUS.into_iter().filter(|_| is_submitted).chain([CONDITIONS]) {
                stored.set_or_omit(field, new.at(field).clone());
            }
        }
        if class_name(new).is_none() {
            stored.set("spec.storageClassName", default_class_name(write.state()));
        }
        let mut finalizers = stored.strings("metadata.finalizers");
        if !stored.has("metadata.deletionTimestamp") && finalizers.iter().all(|finalizer| finalizer != FINALIZER) {
            finalizers.push(FINALIZER.to_string());
            stored.set("metadata.finalizers", finalizers);
        }
        if old.is_none() {
            policies::inherit(write.state(), &mut stored);
            reclaim::inherit(write.state(), &mut stored);
        }
        let is_static = choose_volume(write, resource, &known, &mut stored)?;
        if old.is_none_or(|old| old.at("spec") != new.at("spec")) {
            check(write, resource, &key, ("spec", new), is_static)?;
        }
        document::put(write, resource, &stored)?;
        if let Some(existing) = &existing {
            reclaim::release_volumes(write, existing)?;
        }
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
        if let Some(stored) = document::stored(write.state(), resource, &key).cloned() {
            if is_in_use(write.state(), &stored) {
                write.warn(format!("claim {:?} remains until its pods have exited", key.name));
            }
            reclaim::warn_of_claim(write, &document::value_of(resource, &stored));
        }
        document::delete(write, resource, old, options)
    }
}

/// Decides whether a claim that is about to be stored is one for a submitted volume. `known` is its stored document, or null.
fn choose_volume(
    write: &mut Write<'_>,
    resource: &ResourceType,
    known: &Value,
    claim: &mut Value,
) -> Result<bool, Status> {
    let key = ObjectKey::of(claim);
    let name = claim.text("spec.volumeName").to_string();
    let state = write.state().clone();
    let volume = volume_of(&key.namespace, &key.name);
    let own: Vec<&VolumeRecord> = records(&state, &volume).collect();
    // The name of a provisioned volume follows from its record.
    if !known.has("spec.volumeName") && !own.is_empty() && !name.is_empty() {
        if own.iter().all(|record| reclaim::volume_name(&state, record) != name) {
            let error = FieldError::forbidden("spec.volumeName", "the data of a claim of this name has another volume");
            return Err(Status::invalid(resource, &key.name, &[error]));
        }
        claim.remove_at("spec.volumeName");
        if known.is_null() {
            claim.set(reclaim::VOLUME_ID, name);
        }
    }
    let volumes = binding::offered_volumes(write.state());
    if !binding::is_static(write.state(), &volumes, claim) {
        set_settings(write.state(), claim, None);
        return Ok(false);
    }
    if has_idle_settings(write.state(), claim) && !has_idle_settings(write.state(), known) {
        return Err(Status::invalid(
            resource,
            &key.name,
            &[settings_error("metadata.annotations")],
        ));
    }
    let is_resized = !known.is_null() && policies::size_of_claim(known) != policies::size_of_claim(claim);
    if is_resized && !class_of(write.state(), claim).is_true("allowVolumeExpansion") {
        let why = "only a claim whose class allows volume expansion can be resized";
        return Err(Status::forbidden(resource, &key.name, why));
    }
    // The collector finds out what it waits for, and reports that.
    if static_of(claim).is_none() {
        claim.set("status.phase", "Pending");
        set_settings(write.state(), claim, Some(StaticClaim::default()));
        warn_if_stuck(write, &volumes, claim);
    }
    Ok(true)
}

/// Returns whether a claim that waits for a volume has settings, and can get only a submitted one.
fn has_idle_settings(state: &State, claim: &Value) -> bool {
    let is_provisioned = || match claim.text("spec.volumeName") {
        "" => class_of(state, claim).text("provisioner") == PROVISIONER,
        name => record_named(state, name).is_some(),
    };
    let is_csi = || match claim.text("spec.volumeName") {
        "" => state.is_csi_driver(class_of(state, claim).text("provisioner")),
        name => {
            document::read(state, KubeKind::PersistentVolume, "", name).is_some_and(|volume| volume.has("spec.csi"))
        }
    };
    let are_applied = || is_provisioned() || (policies::suits_csi(claim) && is_csi());
    policies::has_settings(claim) && !are_applied()
}

fn settings_error(path: &str) -> FieldError {
    let why = "gantry.io/ settings apply only to a volume of a class with the provisioner gantry.io/local, \
               and those of backups also to a file system of an installed CSI driver";
    FieldError::forbidden(path, why)
}

/// Warns of a claim that neither a volume nor a provisioner is there for.
fn warn_if_stuck(write: &mut Write<'_>, volumes: &[Value], claim: &Value) {
    let (mut reason, mut message) = pending::explain(write.state(), claim);
    if reason == pending::Reason::WaitForFirstConsumer
        && let Some(error) = pending::provisioning_error(&class_of(write.state(), claim), claim)
    {
        reason = pending::Reason::ProvisioningFailed;
        message = error;
    }
    let is_stuck = matches!(
        reason,
        pending::Reason::FailedBinding | pending::Reason::ProvisioningFailed
    );
    if is_stuck && binding::candidates(volumes, claim).next().is_none() {
        write.warn(format!("claim {:?} is Pending: {message}", claim.text("metadata.name")));
    }
}

/// Checks the claim templates of a StatefulSet, and those of ephemeral volumes.
pub(crate) fn check_templates(write: &mut Write<'_>, input: &Input<'_>) -> Result<(), Status> {
    let key = ObjectKey::new(input.namespace.as_str(), input.name);
    for (index, volume) in input.template.items("spec.volumes").iter().enumerate() {
        let template = volume.at("ephemeral.volumeClaimTemplate");
        let path = format!("{}.volumes[{index}].ephemeral.volumeClaimTemplate", input.path);
        if policies::has_settings(template) {
            let why = "gantry.io/ settings do not apply to an ephemeral volume";
            let error = FieldError::forbidden(format!("{path}.metadata.annotations"), why);
            return Err(Status::invalid(input.resource, input.name, &[error]));
        }
        if !template.is_null()
            && policies::initial_settings(write.state(), template)
                .entries()
                .next()
                .is_some()
        {
            write.warn(format!(
                "{path}: the gantry.io/ parameters of its class do not apply to an ephemeral volume"
            ));
        }
    }
    for (index, template) in input.claim_templates.iter().enumerate() {
        if let Some(owner) = stateful_sets::other_owner(write.state(), &key, template) {
            let path = format!("spec.volumeClaimTemplates[{index}].metadata.name");
            let why = format!("its claims would have the names of those of StatefulSet {owner:?}: rename the template");
            let error = FieldError::invalid(path, template.at("metadata.name"), why);
            return Err(Status::invalid(input.resource, input.name, &[error]));
        }
        let volumes = binding::offered_volumes(write.state());
        let is_static = binding::is_static(write.state(), &volumes, template);
        if is_static && !stateful_sets::has_claims(write.state(), &key, template) {
            if has_idle_settings(write.state(), template) {
                let error = settings_error(&format!("spec.volumeClaimTemplates[{index}].metadata.annotations"));
                return Err(Status::invalid(input.resource, input.name, &[error]));
            }
            warn_if_stuck(write, &volumes, template);
        }
        policies::check_template(write.state(), index, template)
            .map_err(|error| Status::invalid(input.resource, input.name, &[error]))?;
        check(
            write,
            input.resource,
            &key,
            (&format!("spec.volumeClaimTemplates[{index}].spec"), template),
            is_static,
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
    is_static: bool,
) -> Result<(), Status> {
    for mode in claim.strings("spec.accessModes") {
        if !is_static && matches!(mode.as_str(), "ReadWriteMany" | "ReadOnlyMany") {
            write.warn(format!(
                "{path}.accessModes: the volume is on one node, so all pods that share it run there in spite of {mode}"
            ));
        }
    }
    policy::limit_claim(write.state(), &key.namespace, claim).map_err(|why| Status::forbidden(resource, &key.name, why))
}
