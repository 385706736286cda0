//! Field ownership (`metadata.managedFields`) and server-side apply.
//!
//! An update takes the fields that it changes from their owners. An apply claims every field that it specifies, fails if it would
//! change one of another owner, and removes those that it no longer specifies and that have no other owner.
//! Paths are not converted between API versions.

mod conflicts;
mod entries;
mod scale;
mod set;
mod typed;

use std::sync::LazyLock;

use serde_json::{Value, json};

pub use scale::{from_scale, to_scale};

use self::entries::{Entries, Entry, Owner};
use self::set::FieldSet;
use self::typed::Changes;
use crate::kind::KubeKind;
use crate::normalize::normalize;
use crate::schema::{Kind, Schema};
use crate::{Json, ResourceType, Status};

/// The fields that identify an object or that the server maintains. They have no owner.
static UNOWNED: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::of([
        "apiVersion",
        "kind",
        "metadata.name",
        "metadata.namespace",
        "metadata.creationTimestamp",
        "metadata.deletionTimestamp",
        "metadata.selfLink",
        "metadata.uid",
        "metadata.generation",
        "metadata.managedFields",
        "metadata.resourceVersion",
    ])
});

/// The author of a write.
#[derive(Debug, Clone)]
pub struct Manager {
    name: String,
    subresource: String,
    api_version: String,
    /// The `apiVersion` and `kind` of the request body.
    body_type: (String, String),
    time_ms: u64,
    /// The fields that this kind of write cannot change.
    ignored: FieldSet,
}

impl Manager {
    /// Describes a write to `resource`, or to its `subresource` unless that is empty. `time_ms` counts from the Unix epoch.
    #[must_use]
    pub fn new(resource: &ResourceType, name: &str, subresource: &str, time_ms: u64) -> Self {
        let ignored: &[&str] = match (subresource, resource.built_in_kind()) {
            ("", _) if resource.has_subresource("status") => &["status"],
            ("status", KubeKind::Deployment) => &["spec", "metadata.labels"],
            ("status", KubeKind::Pod) => &["spec", "metadata.ownerReferences"],
            ("status", _) => &["spec"],
            _ => &[],
        };
        let ignored = FieldSet::of(ignored.iter().copied());
        Self {
            name: name.into(),
            subresource: subresource.into(),
            api_version: resource.api_version(),
            body_type: match subresource {
                "scale" => ("autoscaling/v1".into(), "Scale".into()),
                _ => (resource.api_version(), resource.kind.clone()),
            },
            time_ms,
            ignored,
        }
    }

    fn owner(&self, updated_version: Option<String>) -> Owner {
        Owner {
            name: self.name.clone(),
            updated_version,
            subresource: self.subresource.clone(),
        }
    }

    /// Removes the fields that this write cannot own.
    fn restrict(&self, fields: &mut FieldSet) {
        static METADATA: LazyLock<FieldSet> = LazyLock::new(|| FieldSet::of(["metadata"]));
        fields.is_member = false;
        fields.subtract_trees(&self.ignored);
        fields.subtract_trees(&UNOWNED);
        fields.subtract(&METADATA);
    }

    fn changes(&self, schema: Schema<'_>, old: &Value, new: &Value) -> Changes {
        let mut changes = typed::compare(Some(schema), Some(old), Some(new));
        self.restrict(&mut changes.written);
        self.restrict(&mut changes.removed);
        changes
    }

    /// Records an update in `entries`.
    fn record(&self, changes: &Changes, entries: &mut Entries) {
        disown(entries, changes);
        if !changes.written.is_empty() {
            let entry = entries.entry(self.owner(Some(self.api_version.clone()))).or_default();
            entry.api_version.clone_from(&self.api_version);
            entry.time_s = Some(self.time_ms / 1000);
            entry.fields.add(&changes.written);
        }
        entries::limit_updaters(entries);
    }
}

/// Takes the changed fields from their owners.
fn disown(entries: &mut Entries, changes: &Changes) {
    for entry in entries.values_mut() {
        entry.fields.subtract(&changes.written);
        entry.fields.subtract(&changes.removed);
    }
}

/// Returns what a created object is compared with: the zero value of a built-in type.
fn zero_value(schema: Schema<'_>) -> &'static Value {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| json!({"metadata": {}}));
    let Kind::BuiltIn(built_in) = schema.0.kind else {
        return &EMPTY;
    };
    built_in.zero.get_or_init(|| {
        let mut zero = Value::clone(&EMPTY);
        normalize(schema, &mut zero).map_or(Value::Null, |_| zero)
    })
}

/// Sets the managed fields of `new` for any write other than an apply. `live` is `None` for a creation.
///
/// Valid entries in `new` replace those of `live`, and `[{}]` clears them. An object without entries gets none until it is applied.
pub fn update(schema: Schema<'_>, live: Option<&Value>, new: &mut Value, manager: &Manager) {
    let may_replace = manager.subresource.is_empty();
    let is_cleared = may_replace && new.has(entries::PATH) && *new.at(entries::PATH) == json!([{}]);
    let submitted = may_replace.then(|| entries::read(new)).flatten();
    let submitted = submitted.filter(|entries| !entries.is_empty());
    let stored = || entries::read(live.filter(|_| !is_cleared)?);
    let mut entries = submitted.or_else(stored).unwrap_or_default();
    match live {
        None => manager.record(&manager.changes(schema, zero_value(schema), new), &mut entries),
        Some(_) if entries.is_empty() => {}
        Some(live) => manager.record(&manager.changes(schema, live, new), &mut entries),
    }
    entries::write(&entries, new);
}

/// Takes the fields that `old` has and `new` lacks from their owners in `new`, for a change that no client has made.
pub fn release_removed(schema: Schema<'_>, old: &Value, new: &mut Value) {
    let mut entries = entries::read(new).unwrap_or_default();
    let removed = typed::compare(Some(schema), Some(old), Some(new)).removed;
    for entry in entries.values_mut() {
        entry.fields.subtract(&removed);
    }
    entries::write(&entries, new);
}

/// Applies a configuration as submitted, without defaults. Returns the new object with its managed fields, which still needs to be
/// normalized and defaulted.
///
/// # Errors
/// 400 if the configuration has the wrong type or managed fields, 409 for a conflict unless `force` is set, and, as in
/// kube-apiserver, 500 if it does not fit the schema.
pub fn apply(
    schema: Schema<'_>,
    live: Option<&Value>,
    config: &Value,
    manager: &Manager,
    force: bool,
) -> Result<Value, Status> {
    check_config(schema, config, manager)?;
    let mut entries = live
        .map(|live| entries_before_apply(schema, live, manager))
        .unwrap_or_default();
    let live = live.unwrap_or(zero_value(schema));
    let owner = manager.owner(None);
    let previous = entries.remove(&owner).unwrap_or_default();
    let mut fields = typed::fields_of(Some(schema), config);
    manager.restrict(&mut fields);

    let mut new = typed::merge(Some(schema), live, config);
    if !previous.fields.is_empty() && previous.fields != fields {
        let mut owned = fields.clone();
        entries.values().for_each(|entry| owned.add(&entry.fields));
        // Without this, the metadata goes as a whole, with the name.
        if config.has("metadata.name") {
            owned.add(&UNOWNED);
        }
        new = prune(schema, &new, previous.fields, owned);
    }
    let changes = manager.changes(schema, live, &new);
    if !force {
        let mut contested = changes.written.clone();
        contested.subtract(&conflicts::transferable(schema, live, manager));
        conflicts::check(&entries, &contested)?;
    }
    disown(&mut entries, &changes);
    let entry = Entry {
        api_version: manager.api_version.clone(),
        time_s: if new == *live {
            previous.time_s
        } else {
            Some(manager.time_ms / 1000)
        },
        fields,
    };
    entries.insert(owner, entry);
    entries::write(&entries, &mut new);
    conflicts::refresh_last_applied(&mut new, config, manager);
    Ok(new)
}

fn check_config(schema: Schema<'_>, config: &Value, manager: &Manager) -> Result<(), Status> {
    let (api_version, kind) = &manager.body_type;
    let given = (config.text("apiVersion"), config.text("kind"));
    if given != (api_version.as_str(), kind.as_str()) {
        let expected = format!("expected {api_version}, Kind={kind}");
        return Err(Status::bad_request(format!(
            "invalid object type: {:.256}, Kind={:.256}: {expected}",
            given.0, given.1
        )));
    }
    if config.has(entries::PATH) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    typed::check(schema, config).map_err(|error| {
        let namespace = config.text("metadata.namespace");
        let name = config.text("metadata.name");
        let (group, version) = crate::types::split_api_version(api_version);
        let object = format!("{namespace:.256}/{name:.256}; {group}/{version}, Kind={kind}");
        Status::new(
            500,
            "",
            format!("failed to create typed patch object ({object}): {error}"),
        )
    })
}

/// Returns the entries of `live`. If it has none, all its fields belong to `before-first-apply`.
fn entries_before_apply(schema: Schema<'_>, live: &Value, manager: &Manager) -> Entries {
    let mut entries = entries::read(live).unwrap_or_default();
    if entries.is_empty() {
        let unknown = Manager {
            name: "before-first-apply".into(),
            ..manager.clone()
        };
        unknown.record(&unknown.changes(schema, zero_value(schema), live), &mut entries);
    }
    entries
}

/// Removes what was applied `previously` and is no longer `owned`. A struct or item goes as a whole, with its defaults.
fn prune(schema: Schema<'_>, merged: &Value, previously: FieldSet, owned: FieldSet) -> Value {
    let schema = Some(schema);
    let all_fields = |value: &Value| typed::with_structs(schema, typed::fields_of(schema, value));
    let missing_after = |removal: &FieldSet, mut fields: FieldSet| {
        fields.subtract(&all_fields(&typed::without(schema, merged, removal)));
        fields
    };
    let previously = typed::with_structs(schema, previously);
    let mut abandoned = missing_after(&previously, all_fields(merged));
    abandoned.subtract(&typed::with_structs(schema, owned));
    typed::without(schema, merged, &abandoned.intersection(&previously))
}

/// Restores the timestamps of the managed fields if they are all that distinguishes `new` from `live`, so that a repeated apply
/// is not a write.
pub fn keep_timestamps(live: &Value, new: &mut Value) {
    let timeless = |object: &Value| {
        let mut entries = entries::read(object)?;
        entries.values_mut().for_each(|entry| entry.time_s = None);
        Some(entries)
    };
    if !live.has(entries::PATH) || live.at(entries::PATH) == new.at(entries::PATH) || timeless(live) != timeless(new) {
        return;
    }
    let current = std::mem::replace(new.at_mut(entries::PATH), live.at(entries::PATH).clone());
    if new != live {
        new.set(entries::PATH, current);
    }
}
