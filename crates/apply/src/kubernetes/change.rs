//! What an apply or a deletion does to one object.

use gantry_kube_objects::KubeKind;
use gantry_model::ChangeDetail;
use gantry_proto::api::change::Action;
use serde_json::Value;

use super::objects::Object;

/// The fields that the server writes.
const IGNORED: [&str; 4] = [
    "metadata.generation",
    "metadata.managedFields",
    "metadata.resourceVersion",
    "status",
];

/// Maximum number of characters of a value that are shown.
const VALUE_CHARS_MAX: usize = 200;

/// The change of one object.
#[derive(Debug)]
pub struct Change<'a> {
    /// The object.
    pub object: &'a Object,
    /// What happens to it.
    pub action: Action,
    /// One line per changed field.
    pub details: Vec<ChangeDetail>,
}

impl<'a> Change<'a> {
    /// Compares the stored object, if there is one, with the result of the apply.
    pub fn between(object: &'a Object, live: Option<&Value>, new: &Value) -> Self {
        let mut details = Vec::new();
        if let Some(live) = live {
            compare(
                "",
                (live, new),
                object.built_in_kind() == KubeKind::Secret,
                &mut details,
            );
        }
        let action = match live {
            None => Action::Create,
            Some(_) if details.is_empty() => Action::Unchanged,
            Some(_) => Action::Update,
        };
        Self {
            object,
            action,
            details,
        }
    }
}

fn compare(path: &str, (old, new): (&Value, &Value), is_secret: bool, lines: &mut Vec<ChangeDetail>) {
    if old == new || IGNORED.contains(&path) {
        return;
    }
    match (old, new) {
        (Value::Object(before), Value::Object(after)) => {
            let added = after.keys().filter(|key| !before.contains_key(*key));
            for key in before.keys().chain(added) {
                // Every line below a key repeats it.
                let path = format!("{path:.512}{}{key:.320}", if path.is_empty() { "" } else { "." });
                compare(&path, (&old[key], &new[key]), is_secret, lines);
            }
        }
        (Value::Array(before), Value::Array(after)) => {
            for index in 0..before.len().max(after.len()) {
                compare(
                    &format!("{path}[{index}]"),
                    (&old[index], &new[index]),
                    is_secret,
                    lines,
                );
            }
        }
        // Annotations may contain a copy of the data.
        _ if is_secret => lines.push(ChangeDetail::field(path, "(value hidden)")),
        _ => lines.push(ChangeDetail::changed(path, show(old), show(new))),
    }
}

fn show(value: &Value) -> String {
    let text = match value {
        Value::Null => "(none)".to_string(),
        Value::String(text) if !text.is_empty() && !text.contains(char::is_control) => text.clone(),
        other => other.to_string(),
    };
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
