//! The claims of a StatefulSet: their names, and its `persistentVolumeClaimRetentionPolicy`.
//!
//! **Invariant:** as in Kubernetes, a policy deletes only claims that have had a pod while it applied.
//! **Invariant:** the name of a claim belongs to one set, also if those of several sets and their templates yield it.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_state::State;
use serde_json::Value;

use super::is_in_use;
use super::reclaim::DELETE;
use crate::{ObjectKey, Write, document};

pub(crate) const CLAIM: &str = "PersistentVolumeClaim";
pub(crate) const OWNERS: &str = "metadata.ownerReferences";
const TEMPLATES: &str = "spec.volumeClaimTemplates";
pub(crate) const WHEN_DELETED: &str = "spec.persistentVolumeClaimRetentionPolicy.whenDeleted";
pub(crate) const WHEN_SCALED: &str = "spec.persistentVolumeClaimRetentionPolicy.whenScaled";

/// The field of a claim's document with the uid of the set whose scale-in deletes it.
pub(crate) const SCALED_WITH: &str = "status.scaledWith";

/// A stored claim that is named after a template of a set.
pub(crate) struct Member {
    pub claim: Value,
    /// Whether the set wants its pod, or that is still running.
    pub has_pod: bool,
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
            owners.push(document::owner_reference("StatefulSet", set.text("metadata.name"), uid));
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
    let resource = ResourceType::named("StatefulSet");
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

pub(crate) fn members(state: &State, set: &Value, replicas: u32) -> Vec<Member> {
    let resource = ResourceType::named(CLAIM);
    let mut members = Vec::new();
    for template in own_templates(state, set) {
        let prefix = prefix(set, template);
        let first = document::key_of(
            resource,
            &ObjectKey::new(set.text("metadata.namespace"), prefix.as_str()),
        );
        let named = state.resources_from(first.clone()).take_while(|(key, _)| {
            (key.kind, &key.namespace, &key.generic_type) == (first.kind, &first.namespace, &first.generic_type)
                && key.name.starts_with(prefix.as_str())
        });
        let named = named.filter_map(|(key, _)| Some((key, state.resource(key)?)));
        for (key, stored) in named.filter(|(_, stored)| stored.metadata.deleted_at.is_none()) {
            let digits = &key.name.as_str()[prefix.len()..];
            let ordinal = digits
                .parse::<u32>()
                .ok()
                .filter(|ordinal| ordinal.to_string() == digits);
            members.extend(ordinal.map(|ordinal| Member {
                claim: document::value_of(resource, stored),
                has_pod: ordinal < replicas || is_in_use(state, stored),
            }));
        }
    }
    members
}
