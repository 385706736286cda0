//! Conflicts of an apply, and their exception: kubectl's change from client-side to server-side apply.

use serde_json::{Value, json};

use super::entries::{Entries, Owner};
use super::set::FieldSet;
use super::{Manager, typed};
use crate::schema::Schema;
use crate::{Json, Status};

/// The manager of `kubectl apply --server-side`.
const KUBECTL: &str = "kubectl";

/// The annotation in which client-side apply records its configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Maximum size of all annotations of an object, as in kube-apiserver.
const ANNOTATIONS_BYTES_MAX: usize = 256 << 10;

/// Maximum number of conflicts that an error lists, which bounds its size.
const LISTED_MAX: usize = 1000;

/// Checks that no `written` field has an owner in `entries`.
///
/// # Errors
/// 409 with one cause per conflict.
pub(super) fn check(entries: &Entries, written: &FieldSet) -> Result<(), Status> {
    let mut count = 0;
    let mut causes = Vec::new();
    let mut lines = Vec::new();
    for (owner, entry) in entries {
        let contested = entry.fields.intersection(written);
        let mut paths = Vec::new();
        count += contested.count();
        contested.describe("", &mut paths, LISTED_MAX - causes.len());
        let owner = describe(owner);
        lines.extend(paths.first().map(|_| format!("conflicts with {owner}:")));
        for path in paths {
            lines.push(format!("- {path}"));
            causes.push(
                json!({"reason": "FieldManagerConflict", "message": format!("conflict with {owner}"), "field": path}),
            );
        }
    }
    let message = match causes.as_slice() {
        [] => return Ok(()),
        [only] => format!(
            "Apply failed with 1 conflict: {}: {}",
            only.text("message"),
            only.text("field")
        ),
        _ => format!("Apply failed with {count} conflicts: {}", lines.join("\n")),
    };
    let mut status = Status::new(409, "Conflict", message);
    status.details.set("causes", causes);
    Err(status)
}

fn describe(owner: &Owner) -> String {
    let subresource = Some(&owner.subresource).filter(|name| !name.is_empty());
    let subresource = subresource.map(|name| format!(" with subresource \"{name:.256}\""));
    let version = owner
        .updated_version
        .as_ref()
        .map(|version| format!(" using {version:.320}"));
    format!(
        "\"{:.128}\"{}{}",
        owner.name,
        subresource.unwrap_or_default(),
        version.unwrap_or_default()
    )
}

/// Returns the fields that kubectl may take without a conflict: those that still have the value of its last client-side apply.
pub(super) fn transferable(schema: Schema<'_>, live: &Value, manager: &Manager) -> FieldSet {
    let annotation = live.at("metadata.annotations")[LAST_APPLIED].as_str();
    let last = annotation
        .filter(|_| manager.name == KUBECTL)
        .and_then(|text| serde_json::from_str::<Value>(text).ok());
    let is_usable = |last: &Value| last.text("apiVersion") == manager.api_version && typed::check(schema, last).is_ok();
    let Some(last) = last.filter(is_usable) else {
        return FieldSet::default();
    };
    let changes = typed::compare(Some(schema), Some(&last), Some(live));
    let mut fields = typed::fields_of(Some(schema), &last);
    fields.subtract(&changes.written);
    fields.subtract(&changes.removed);
    fields
}

/// Keeps an existing annotation of client-side apply current, so that kubectl can return to it. Removes it if it is too large.
pub(super) fn refresh_last_applied(object: &mut Value, config: &Value, manager: &Manager) {
    let Some(Value::Object(annotations)) = object.existing_mut("metadata.annotations") else {
        return;
    };
    if manager.name != KUBECTL
        || annotations
            .get(LAST_APPLIED)
            .is_none_or(|last| last.text("").is_empty())
    {
        return;
    }
    let mut config = config.clone();
    if let Some(Value::Object(annotations)) = config.existing_mut("metadata.annotations") {
        annotations.shift_remove(LAST_APPLIED);
    }
    config.sort_all_objects();
    annotations.insert(LAST_APPLIED.into(), format!("{config}\n").into());
    let size_bytes: usize = annotations
        .iter()
        .map(|(key, value)| key.len() + value.text("").len())
        .sum();
    if size_bytes > ANNOTATIONS_BYTES_MAX {
        annotations.shift_remove(LAST_APPLIED);
    }
}
