//! Carries the ownership of the replica count between an object and its `Scale`.

use serde_json::Value;

use super::entries::{self, Entries, Entry};
use super::set::FieldSet;

const REPLICAS: &str = "spec.replicas";

/// Makes the owners of the field at `path` in `parent` the owners of `spec.replicas` in `scale`.
pub fn to_scale(parent: &Value, path: &str, scale: &mut Value) {
    entries::write(&owners(parent, path, REPLICAS), scale);
}

/// Makes the owners of `spec.replicas` in `scale` the only owners of the field at `path` in `parent`.
///
/// As in kube-apiserver, the entries keep the times that they have in `parent`, and an updater of other fields too loses this one.
pub fn from_scale(scale: &Value, path: &str, parent: &mut Value) {
    let mut entries = entries::read(parent).unwrap_or_default();
    let replicas = FieldSet::of([path]);
    for entry in entries.values_mut() {
        entry.fields.subtract(&replicas);
    }
    for (owner, scaled) in owners(scale, REPLICAS, path) {
        let is_update = owner.updated_version.is_some();
        let entry = entries.entry(owner).or_default();
        if !is_update || entry.fields.is_empty() {
            entry.api_version = scaled.api_version;
            entry.fields.add(&scaled.fields);
        }
    }
    entries::limit_updaters(&mut entries);
    entries::write(&entries, parent);
}

/// Returns the entries that own the field at `from`, changed to own only the one at `to`.
fn owners(object: &Value, from: &str, to: &str) -> Entries {
    let from = FieldSet::of([from]);
    let to = FieldSet::of([to]);
    let entries = entries::read(object).unwrap_or_default().into_iter();
    let owning = entries.filter(|(_, entry)| !from.intersection(&entry.fields).is_empty());
    let moved = |entry| Entry {
        fields: to.clone(),
        ..entry
    };
    owning.map(|(owner, entry)| (owner, moved(entry))).collect()
}
