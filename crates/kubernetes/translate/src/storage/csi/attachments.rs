//! VolumeAttachments, which ask a driver's attacher to carry out the attachments, and return its results.
//!
//! Suppose that a volume leaves alpha. Its VolumeAttachment is deleted, but remains with the attacher's finalizer until the driver has
//! detached the volume. Only then is alpha's attachment deleted, which lets another node have one.
//!
//! **Invariant:** an attachment outlasts its VolumeAttachment. One that belongs to no attachment is left alone.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::Timestamp;
use gantry_model::csi::{CsiAttachment, CsiFailure, CsiPhase};
use gantry_model::limits::truncate;
use gantry_state::{Key, Op, State};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{DeleteOptions, ObjectKey, Write, document, uid};

const KIND: KubeKind = KubeKind::VolumeAttachment;

/// The annotation from which the attacher takes the node's ID for a detach, if no CSINode has it.
const NODE_ID: &str = "csi.alpha.kubernetes.io/node-id";

/// The annotation of a VolumeAttachment from [`request_detach`].
const DETACH_ONLY: &str = "gantry.io/detach-only";

/// The part of the attacher's error that is kept, as of a node's.
const FAILURE_BYTES_MAX: usize = 512;

/// Takes the next step between an attachment and its VolumeAttachment.
pub(crate) fn sync(write: &mut Write<'_>, attachment: &CsiAttachment) -> Result<(), Status> {
    let is_detaching = attachment.phase == CsiPhase::Detaching;
    if !is_detaching && has_namesake(write.state(), attachment) {
        return Ok(());
    }
    let resource = ResourceType::named(KIND);
    let name = name_of(attachment);
    let key = Key::CsiAttachment(attachment.key());
    write.depend_on(key.clone());
    write.depend_on(Key::Resource(document::key_of(resource, &ObjectKey::new("", &name))));
    let updated = match document::read(write.state(), KIND, "", &name) {
        _ if attachment.is_unverified && !is_detaching => return Ok(()),
        existing if attachment.is_unverified => {
            if existing.is_none() {
                request_detach(write, attachment, &name)?;
            }
            CsiAttachment {
                is_unverified: false,
                ..attachment.clone()
            }
        }
        // The attacher of a driver without `ControllerPublishVolume` marks every request as attached, and removes no finalizer.
        Some(mut request)
            if request.at("metadata.annotations")[DETACH_ONLY] == "true" && request.is_true("status.attached") =>
        {
            request.remove_at("metadata.finalizers");
            return document::put(write, resource, &request);
        }
        None if is_detaching => return write.add_ops(vec![Op::Delete(key)]),
        None => {
            let request = request(attachment, &name, &uid::generate(write.env));
            let Err(status) = document::put(write, resource, &request) else {
                return Ok(());
            };
            let failure = Some(CsiFailure {
                call: "create VolumeAttachment".to_string(),
                message: status.to_string(),
            });
            CsiAttachment {
                failure,
                ..attachment.clone()
            }
        }
        Some(request) if is_detaching && !request.has("metadata.deletionTimestamp") => {
            return document::delete(write, resource, &request, &DeleteOptions::default());
        }
        Some(request) => with_result(attachment, &request, write.env.now()),
    };
    if updated == *attachment {
        return Ok(());
    }
    write.add_ops(vec![Op::put(updated)])
}

/// Creates a VolumeAttachment that is already being deleted, and has the attacher's finalizer. The driver then detaches the volume
/// without having been asked to attach it.
fn request_detach(write: &mut Write<'_>, attachment: &CsiAttachment, name: &str) -> Result<(), Status> {
    let resource = ResourceType::named(KIND);
    let driver = attachment.volume.id.driver.replace(['.', '_'], "-");
    let mut request = request(attachment, name, &uid::generate(write.env));
    request.set("metadata.finalizers", vec![format!("external-attacher/{driver}")]);
    request.at_mut("metadata.annotations")[DETACH_ONLY] = "true".into();
    document::put(write, resource, &request)?;
    document::delete(write, resource, &request, &DeleteOptions::default())
}

/// Returns whether the VolumeAttachment of this name is still that of a removed node, whose name another has taken.
fn has_namesake(state: &State, attachment: &CsiAttachment) -> bool {
    let mut others = state.csi_attachments_of(&attachment.volume.id);
    others.any(|other| other.node != attachment.node && other.node_name == attachment.node_name)
}

/// Returns the name that Kubernetes gives the VolumeAttachment. Some drivers compute it too.
fn name_of(attachment: &CsiAttachment) -> String {
    let id = &attachment.volume.id;
    let digest = Sha256::digest(format!("{}{}{}", id.handle, id.driver, attachment.node_name));
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("csi-{hex}")
}

fn request(attachment: &CsiAttachment, name: &str, uid: &str) -> Value {
    json!({
        "kind": KIND,
        "apiVersion": ResourceType::named(KIND).api_version(),
        "metadata": {"name": name, "uid": uid, "annotations": {NODE_ID: attachment.driver_node_id}},
        "spec": {
            "attacher": attachment.volume.id.driver,
            "source": {"persistentVolumeName": attachment.volume.name},
            "nodeName": attachment.node_name,
        },
        "status": {"attached": false},
    })
}

/// Returns an attachment with the status of its VolumeAttachment. One that is being deleted grants nothing.
fn with_result(attachment: &CsiAttachment, request: &Value, now: Timestamp) -> CsiAttachment {
    let mut updated = attachment.clone();
    if request.has("metadata.deletionTimestamp") {
        updated.failure = failure("ControllerUnpublishVolume", request.at("status.detachError"));
    } else if request.is_true("status.attached") {
        updated.failure = None;
        updated.publish_context = request.string_map("status.attachmentMetadata");
        if attachment.phase == CsiPhase::Attaching {
            updated.phase = CsiPhase::Attached;
            updated.since = now;
        }
    } else {
        updated.failure = failure("ControllerPublishVolume", request.at("status.attachError"));
    }
    updated
}

fn failure(call: &str, error: &Value) -> Option<CsiFailure> {
    error.is_object().then(|| CsiFailure {
        call: call.to_string(),
        message: truncate(error.text("message"), FAILURE_BYTES_MAX).replace(char::is_control, " "),
    })
}
