//! The claims of a StatefulSet: their names, and its `persistentVolumeClaimRetentionPolicy`.
//!
//! **Invariant:** as in Kubernetes, a policy deletes only claims that have had a pod while it applied.
//! **Invariant:** the name of a claim belongs to one set, also if those of several sets and their templates yield it.

use std::ops::Range;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::resource::{Resource, ResourceKey};
use gantry_state::State;
use serde_json::Value;

use super::is_in_use;
use super::reclaim::DELETE;
use crate::{ObjectKey, Write, document};

pub(crate) const CLAIM: KubeKind = KubeKind::PersistentVolumeClaim;
pub(crate) const OWNERS: &str = "metadata.ownerReferences";
const TEMPLATES: &str = "spec.volumeClaimTemplates";
pub(crate) const WHEN_DELETED: &str = "spec.persistentVolumeClaimRetentionPolicy.whenDeleted";
pub(crate) const WHEN_SCALED: &str = "spec.persistentVolumeClaimRetentionPolicy.whenScaled";

/// The task that creates the claims of templates.
pub(crate) const CLAIM_CREATOR: &str = "garbage-collector";

/// The field of a claim's document with the uid of the set whose scale-in deletes it.
pub(crate) const SCALED_WITH: &str = "status.scaledWith";

/// A stored claim that is named after a template of a set.
pub(crate) struct Member {
    pub claim: Value,
    /// Whether the set wants its pod, or that is still running.
    pub has_pod: bool,
    /// Whether the set no longer wants its pod.
    pub is_scaled_in: bool,
}

/// Updates the claims of a set in the write that stores it, so that a deletion right after a change of the policy follows the new one.
pub(crate) fn apply_retention_policy(write: &mut Write<'_>, set: &Value, replicas: u32) -> Result<(), Status> {
    for member in members(write.state(), set, replicas) {
        if let Some(updated) = member.updated(set) {
            document::put(write, ResourceType::named(CLAIM), &updated)?;
        }
    }
    Ok(())
}

impl Member {
    /// Returns the claim with the owner and the mark that the set's policy requires; `None` if it has them.
    pub(crate) fn updated(&self, set: &Value) -> Option<Value> {
        let mut claim = self.claim.clone();
        let uid = set.text("metadata.uid");
        let mut owners = claim.items(OWNERS).to_vec();
        let is_controlled = |owner: &Value| owner.is_true("controller") || owner.text("uid") == uid;
        if set.text(WHEN_DELETED) != DELETE {
            owners.retain(|owner| owner.text("uid") != uid || !owner.is_true("controller"));
        } else if self.has_pod && !owners.iter().any(is_controlled) {
            owners.push(document::owner_reference(
                KubeKind::StatefulSet,
                set.text("metadata.name"),
                uid,
            ));
        }
        claim.set_or_omit(OWNERS, owners);
        if set.text(WHEN_SCALED) != DELETE {
            claim.remove_at(SCALED_WITH);
        } else if self.has_pod {
            claim.set(SCALED_WITH, uid);
        }
        let differs = [OWNERS, SCALED_WITH]
            .iter()
            .any(|path| claim.at(path) != self.claim.at(path));
        differs.then_some(claim)
    }
}

/// Returns what precedes the ordinal in the names of a template's claims.
pub(crate) fn prefix(set: &Value, template: &Value) -> String {
    format!("{}-{}-", template.text("metadata.name"), set.text("metadata.name"))
}

/// Returns the name of an older set whose claims have the same names as those of a template: `data` of `node-tool` and `data-node`
/// of `tool` both yield `data-node-tool-0`.
pub(super) fn other_owner(state: &State, set: &ObjectKey, template: &Value) -> Option<String> {
    let resource = ResourceType::named(KubeKind::StatefulSet);
    let created_at = document::stored(state, resource, set).map(|stored| stored.metadata.created_at);
    let stem = format!("{}-{}", template.text("metadata.name"), set.name);
    let mut splits = stem.match_indices('-').map(|(at, _)| (&stem[..at], &stem[at + 1..]));
    let (_, owner) = splits.find(|&(other_template, other_set)| {
        let key = ObjectKey::new(set.namespace.as_str(), other_set);
        let Some(stored) = document::stored(state, resource, &key).filter(|_| other_set != set.name) else {
            return false;
        };
        let is_older = created_at.is_none_or(|own| (stored.metadata.created_at, other_set) < (own, set.name.as_str()));
        let other = document::value_of(resource, stored);
        let mut templates = other.items(TEMPLATES).iter();
        is_older && templates.any(|template| template.text("metadata.name") == other_template)
    })?;
    Some(owner.to_string())
}

/// Returns the templates whose claims belong to the set. That is all of them, unless two sets were created concurrently.
pub(crate) fn own_templates<'a>(state: &State, set: &'a Value) -> Vec<&'a Value> {
    let key = ObjectKey::of(set);
    let templates = set.items(TEMPLATES).iter();
    templates
        .filter(|template| other_owner(state, &key, template).is_none())
        .collect()
}

/// Returns the ordinals of the pods that a set wants.
pub(crate) fn ordinals(set: &Value, replicas: u32) -> Range<u32> {
    let start = set
        .integer("spec.ordinals.start")
        .and_then(|start| u32::try_from(start).ok());
    let start = start.unwrap_or(0);
    start..start.saturating_add(replicas)
}

/// Iterates over the stored claims whose names are the prefix and an ordinal.
fn numbered<'a>(
    state: &'a State,
    namespace: &str,
    prefix: &str,
) -> impl Iterator<Item = (u32, &'a Resource)> + use<'a> {
    let first = document::key_of(ResourceType::named(CLAIM), &ObjectKey::new(namespace, prefix));
    let length = prefix.len();
    let keys = state.resources_from(first.clone()).map(|(key, _)| key);
    let has_prefix = move |key: &&ResourceKey| {
        (key.kind, &key.namespace, &key.generic_type) == (first.kind, &first.namespace, &first.generic_type)
            && key.name.starts_with(first.name.as_str())
    };
    keys.take_while(has_prefix).filter_map(move |key| {
        let digits = &key.name.as_str()[length..];
        let ordinal = digits
            .parse::<u32>()
            .ok()
            .filter(|ordinal| ordinal.to_string() == digits)?;
        Some((ordinal, state.resource(key)?))
    })
}

/// Returns whether any claim of a set's template exists.
pub(super) fn has_claims(state: &State, set: &ObjectKey, template: &Value) -> bool {
    let prefix = format!("{}-{}-", template.text("metadata.name"), set.name);
    numbered(state, &set.namespace, &prefix).next().is_some()
}

pub(crate) fn members(state: &State, set: &Value, replicas: u32) -> Vec<Member> {
    let wanted = ordinals(set, replicas);
    let mut members = Vec::new();
    for template in own_templates(state, set) {
        let claims = numbered(state, set.text("metadata.namespace"), &prefix(set, template));
        for (ordinal, stored) in claims.filter(|(_, stored)| stored.metadata.deleted_at.is_none()) {
            members.push(Member {
                claim: document::value_of(ResourceType::named(CLAIM), stored),
                has_pod: wanted.contains(&ordinal) || is_in_use(state, stored),
                is_scaled_in: !wanted.contains(&ordinal),
            });
        }
    }
    members
}
