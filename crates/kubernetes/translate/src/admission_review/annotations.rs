//! Shows webhooks and policies the native settings that Kubernetes has no field for.
//!
//! Each number or text is one annotation, because an expression cannot parse JSON. `ulimits: {nofile: {soft: 1, hard: 2}}` of the
//! container `web` includes `native.gantry.io/containers.web.ulimits.nofile.hard: "2"`.
//!
//! **Invariant:** a setting is shown through its serialization, so a new field in it appears without a change here.

use gantry_kube_objects::Json;
use serde_json::{Map, Value};

const PREFIX: &str = "native.gantry.io/";

/// Settings by the name of their field.
pub(super) type Settings = Map<String, Value>;

/// Returns the [`Settings`] of those of the named references whose values are not the default.
macro_rules! settings {
    ($($field:ident)+) => {{
        let mut settings = $crate::admission_review::annotations::Settings::new();
        $(if !$crate::admission_review::annotations::is_default($field) {
            settings.insert(stringify!($field).to_string(), serde_json::json!($field));
        })+
        settings
    }};
}

pub(super) use settings;

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Annotates an object with the settings of its part at `path`, such as `["containers", "web"]`.
pub(super) fn add(object: &mut Value, path: &[&str], settings: &Settings) {
    let parent = String::from_iter(path.iter().map(|segment| escape(segment) + "."));
    for (name, value) in settings {
        add_value(object, &format!("{PREFIX}{parent}{name}"), value);
    }
}

fn add_value(object: &mut Value, key: &str, value: &Value) {
    match value {
        Value::Null => {}
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                add_value(object, &format!("{key}.{index}"), item);
            }
        }
        Value::Object(fields) if !fields.is_empty() => {
            for (name, field) in fields {
                add_value(object, &format!("{key}.{}", escape(name)), field);
            }
        }
        Value::String(text) => object.at_mut("metadata.annotations")[key] = text.as_str().into(),
        // An empty list can differ from none: as a network policy, it allows nothing.
        Value::Array(_) | Value::Object(_) | Value::Bool(_) | Value::Number(_) => {
            object.at_mut("metadata.annotations")[key] = value.to_string().into();
        }
    }
}

/// Keeps a name that a user has chosen from posing as the path of another setting.
fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('.', "%2E")
}
