//! What a claim without a volume waits for, and the events that report it.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::Uid;
use gantry_model::claim_volumes::{released_key, volume_of};
use gantry_model::limits::truncate;
use gantry_model::resource::StaticClaim;
use gantry_model::volume_copy::NAME_BYTES_MAX;
use gantry_state::State;
use serde_json::{Value, json};

use super::{PROVISIONER, class_name, class_of, mounts, set_settings, static_of};
use crate::{ObjectKey, Write, document, uid};

/// The annotation with the node for which a provisioner is to create the volume.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// The annotations that ask an external provisioner for a volume.
const WANTED_PROVISIONER: [&str; 2] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Length of the part of a claim's name in that of an event.
const CLAIM_NAME_LENGTH_MAX: usize = 200;

/// The reason of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    FailedBinding,
    ProvisioningFailed,
    WaitForFirstConsumer,
    ExternalProvisioning,
}

pub(super) fn selected_node(claim: &Value) -> Option<&str> {
    claim.at("metadata.annotations")[SELECTED_NODE].as_str()
}

/// Returns whether a claim gets a free volume only for the node of its first pod.
pub(super) fn is_delayed(class: &Value, claim: &Value) -> bool {
    class.text("volumeBindingMode") == "WaitForFirstConsumer" && claim.text("spec.volumeName").is_empty()
}

/// Returns whether the class can create a volume for the claim.
pub(super) fn can_provision(class: &Value, claim: &Value) -> bool {
    match class.text("provisioner") {
        "" | NO_PROVISIONER => false,
        PROVISIONER => {
            !claim.has("spec.selector") && class.items("mountOptions").is_empty() && mounts::topologies(class).is_some()
        }
        _ => true,
    }
}

/// Returns why the built-in provisioner, if it is that of the class, fails for a claim.
pub(super) fn provisioning_error(class: &Value, claim: &Value) -> Option<String> {
    let key = ObjectKey::of(claim);
    let length = released_key(&volume_of(&key.namespace, &key.name), &uid::format(Uid(0))).len();
    let why = if class.text("provisioner") != PROVISIONER {
        return None;
    } else if claim.text("spec.volumeMode") == "Block" {
        "does not support block volume provisioning: use the volumeMode Filesystem".to_string()
    } else if claim.has("spec.dataSource") || claim.has("spec.dataSourceRef") {
        "does not support data sources: remove that of the claim, or run a volume populator for it".to_string()
    } else if length > NAME_BYTES_MAX {
        let length_max = (key.name.len() + NAME_BYTES_MAX).saturating_sub(length);
        format!("names a directory after the claim: use a name of no more than {length_max} characters")
    } else {
        return None;
    };
    Some(format!("{PROVISIONER} {why}"))
}

/// Returns why a claim has no submitted volume yet, and the remedy.
pub(super) fn explain(state: &State, claim: &Value) -> (Reason, String) {
    const SUBMIT: &str =
        "create a PersistentVolume that has its class, size and access modes, and matches its selector";
    let class = class_of(state, claim);
    let provisioner = class.text("provisioner");
    let volume = claim.text("spec.volumeName");
    let error = provisioning_error(&class, claim);
    let remedy = match provisioner == PROVISIONER && !class.items("mountOptions").is_empty() {
        true => format!("{SUBMIT}; or remove the mountOptions of the class, which {PROVISIONER} does not support"),
        false => SUBMIT.to_string(),
    };
    let has_recovered_data = || {
        let name = volume_of(claim.text("metadata.namespace"), claim.text("metadata.name"));
        gantry_reconcile::copies::unverified(state).any(|located| located.name == name)
    };
    match class_name(claim) {
        _ if !volume.is_empty() && has_recovered_data() => (
            Reason::FailedBinding,
            format!(
                "the recovery of the cluster has lost its binding to volume {volume:?}, but a node has its data: create the claim again without a volumeName"
            ),
        ),
        _ if !volume.is_empty() => (
            Reason::FailedBinding,
            format!(
                "volume {volume:?} does not exist, differs in class, size or access modes, or has the claimRef of another claim"
            ),
        ),
        Some("") => (
            Reason::FailedBinding,
            format!("no persistent volumes available for this claim and no storage class is set: {SUBMIT}"),
        ),
        Some(name) if class.is_null() => (
            Reason::ProvisioningFailed,
            format!(
                "storageclass.storage.k8s.io {name:?} not found: for node-local volumes, create it with the provisioner {PROVISIONER}; or {SUBMIT}"
            ),
        ),
        _ if is_delayed(&class, claim) && selected_node(claim).is_none() => (
            Reason::WaitForFirstConsumer,
            match can_provision(&class, claim) {
                true => {
                    let needs = super::capacity::requirement(state, &class);
                    format!(
                        "waiting for first consumer to be created before binding: its pod must fit on a node{needs}"
                    )
                }
                false => format!(
                    "waiting for first consumer to be created before binding: on a node that fits its pod, {remedy}"
                ),
            },
        ),
        _ if can_provision(&class, claim) && error.is_none() => (
            Reason::ExternalProvisioning,
            format!(
                "waiting for the provisioner {provisioner:?} to create a volume: check that it runs; for node-local volumes, create the class again with the provisioner {PROVISIONER}"
            ),
        ),
        _ => (
            Reason::ProvisioningFailed,
            error.unwrap_or_else(|| format!("its class provisions no volume for it: {remedy}")),
        ),
    }
}

/// Marks a claim as waiting for a submitted volume, or as having lost it.
pub(super) fn show_unbound(state: &State, claim: &mut Value) {
    let mut settings = StaticClaim {
        volume: static_of(claim).and_then(|known| known.volume),
        ..StaticClaim::default()
    };
    claim.set(
        "status.phase",
        if settings.volume.is_some() { "Lost" } else { "Pending" },
    );
    if settings.volume.is_none() {
        let (reason, hint) = explain(state, claim);
        settings.hint = hint;
        settings.provisioner = class_of(state, claim).at("provisioner").as_str().map(String::from);
        settings.awaits_consumer = reason == Reason::WaitForFirstConsumer;
        settings.nodes = selected_node(claim).and_then(mounts::only_node).unwrap_or_default();
        if reason == Reason::ExternalProvisioning {
            let provisioner = class_of(state, claim).at("provisioner").clone();
            for key in WANTED_PROVISIONER {
                claim.at_mut("metadata.annotations")[key] = provisioner.clone();
            }
        }
    }
    set_settings(state, claim, Some(settings));
}

/// Returns the event to create if a claim now waits for something else than its version `old` did.
pub(crate) fn event_of(write: &Write<'_>, old: &Value) -> Option<Value> {
    const SOURCE: &str = "persistentvolume-controller";
    let key = ObjectKey::of(old);
    let claim = document::read(
        write.state(),
        KubeKind::PersistentVolumeClaim,
        &key.namespace,
        &key.name,
    )?;
    let message = static_of(&claim).filter(|settings| settings.volume.is_none())?.hint;
    if message.is_empty() || static_of(old).is_some_and(|known| known.hint == message) {
        return None;
    }
    let (reason, _) = explain(write.state(), &claim);
    let mut event = claim_event(write, &claim, SOURCE, &format!("{reason:?}"), &message);
    if reason == Reason::ProvisioningFailed {
        event.set("type", "Warning");
    }
    Some(event)
}

/// Returns a new event of the type `Normal` about a claim.
pub(super) fn claim_event(write: &Write<'_>, claim: &Value, source: &str, reason: &str, message: &str) -> Value {
    let key = ObjectKey::of(claim);
    let uid = uid::generate(write.env);
    let stem = truncate(&key.name, CLAIM_NAME_LENGTH_MAX).trim_end_matches(['-', '.']);
    let now = format_time(write.env.now().0);
    json!({
        "kind": KubeKind::Event,
        "apiVersion": "v1",
        "metadata": {"name": format!("{stem}.{uid}"), "namespace": key.namespace, "uid": uid},
        "involvedObject": {
            "kind": KubeKind::PersistentVolumeClaim, "apiVersion": "v1",
            "namespace": key.namespace, "name": key.name, "uid": claim.text("metadata.uid"),
        },
        "reason": reason,
        "message": message,
        "source": {"component": source},
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
        "type": "Normal",
        "reportingComponent": source,
    })
}
