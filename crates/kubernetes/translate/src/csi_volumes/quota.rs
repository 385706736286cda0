//! Bounds the trash of a namespace by its quotas. Otherwise an editor could hold any number of disks by deleting their claims.
//!
//! For example, under `persistentvolumeclaims: 2`, both claims can be deleted and created again. With a third volume in the trash, no
//! claim is created until one has expired. A deletion is never refused, and never loses data for this reason.

use gantry_kube_objects::defaults::STORAGE_CLASS;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::ApiError;
use gantry_model::claim_volumes::settings_of;
use gantry_state::{State, Transaction};
use serde_json::Value;

use super::{CLAIM, CLASS, trash};
use crate::document;
use crate::input::amount;

/// Refuses a claim that needs a new volume while the trash of its namespace alone exceeds a quota.
pub(crate) fn check_trash(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    for written in transaction.ops.iter().filter_map(|op| op.object()?.as_resource()) {
        let is_submitted = settings_of(written).is_some_and(|(_, settings)| settings.submitted.is_some());
        if is_submitted && state.resource(&written.key()).is_none() {
            check_claim(state, &document::value_of(ResourceType::named(CLAIM), written))?;
        }
    }
    Ok(())
}

fn check_claim(state: &State, claim: &Value) -> Result<(), ApiError> {
    let namespace = claim.text("metadata.namespace");
    let mut quotas = document::read_all(state, KubeKind::ResourceQuota, Some(namespace));
    quotas.retain(|quota| quota.items("spec.scopes").is_empty() && !quota.has("spec.scopeSelector"));
    if quotas.is_empty() || !claim.text("spec.volumeName").is_empty() {
        return Ok(());
    }
    let annotated = claim.at("metadata.annotations")[STORAGE_CLASS].as_str();
    let class = annotated.unwrap_or_else(|| claim.text(CLASS));
    let mut deleted = trash::entries(state);
    deleted.retain(|entry| entry.namespace() == namespace && !entry.is_orphaned());
    for quota in &quotas {
        for (key, hard) in quota.at("spec.hard").as_object().into_iter().flatten() {
            if amount("storage", hard).is_some_and(|limit| total(&deleted, key, class) > limit) {
                let name = quota.text("metadata.name");
                let reason = format!("its deleted volumes exceed {key} of the quota {name}");
                return Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
                    .hint("wait until they expire, or ask an administrator to run `gantry volume rm --now`"));
            }
        }
    }
    Ok(())
}

/// Returns the number or the bytes for a key of a quota; 0 if that does not limit the claims of `class`.
fn total(deleted: &[trash::Entry], key: &str, class: &str) -> u64 {
    let of_class = key.strip_prefix(format!("{class}.storageclass.storage.k8s.io/").as_str());
    let counted = deleted
        .iter()
        .filter(|entry| of_class.is_none() || entry.class() == class);
    let amounts = counted.map(|entry| match of_class.unwrap_or(key) {
        "requests.storage" => entry.requested_size().0,
        "persistentvolumeclaims" | "count/persistentvolumeclaims" => 1,
        _ => 0,
    });
    amounts.fold(0, u64::saturating_add)
}
