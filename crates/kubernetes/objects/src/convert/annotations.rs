//! The forms that the fields of `autoscaling/v2` have in the annotations of `autoscaling/v1`.

use serde_json::{Value, json};

use crate::Json;

/// The fields of the rules for one direction of scaling, in the order of the annotation.
const RULE_FIELDS: [&str; 4] = ["stabilizationWindowSeconds", "selectPolicy", "policies", "tolerance"];

const SOURCES: [&str; 5] = ["object", "pods", "resource", "containerResource", "external"];

/// Converts the value at `path` of an autoscaler to the content of its annotation.
pub(super) fn encode(path: &str, mut value: Value) -> Value {
    if path == "spec.behavior" {
        let rules = |direction: &str| {
            RULE_FIELDS
                .iter()
                .map(|field| (*field, value[direction][field].clone()))
                .collect::<Value>()
        };
        let behavior = json!({"scaleUp": rules("scaleUp"), "scaleDown": rules("scaleDown")});
        return with_initials(&behavior, char::to_ascii_uppercase);
    }
    convert_sources(path, &mut value, |source, part, fields| {
        let mut flat = json!({});
        for (nested, name) in names(source, part) {
            // Go encodes these even if they are not set.
            let is_required = match (source, name.as_str()) {
                ("object", "targetValue" | "currentValue") | ("external", "currentValue") => true,
                (_, name) => name == "currentAverageValue" && source != "external",
            };
            match fields.at(&nested) {
                Value::Null if is_required => flat.set(&name, "0"),
                Value::Null => {}
                field => flat.set(&name, field.clone()),
            }
        }
        flat
    });
    value
}

/// The inverse of [`encode`], for any JSON.
pub(super) fn decode(path: &str, mut value: Value) -> Value {
    if path == "spec.behavior" {
        let mut behavior = with_initials(&value, char::to_ascii_lowercase);
        for rules in behavior
            .as_object_mut()
            .into_iter()
            .flat_map(|directions| directions.values_mut())
        {
            rules
                .as_object_mut()
                .into_iter()
                .for_each(|fields| fields.retain(|_, field| !field.is_null()));
        }
        return behavior;
    }
    convert_sources(path, &mut value, |source, part, flat| {
        let mut fields = json!({});
        for (nested, name) in names(source, part).into_iter().filter(|(_, name)| flat.has(name)) {
            fields.set(&nested, flat.at(&name).clone());
        }
        let amounts = fields.at_mut(part);
        if amounts.has("averageValue") && amounts.text("value") == "0" {
            amounts.remove_at("value");
        }
        let kind = match (amounts.has("averageUtilization"), amounts.has("averageValue")) {
            (true, _) => "Utilization",
            (false, true) => "AverageValue",
            (false, false) => "Value",
        };
        if part == "target" {
            amounts.set("type", kind);
        }
        fields
    });
    value
}

/// Replaces the source of each metric if `path` is that of a list of metrics. `convert` gets its name, that of its amounts, and its fields.
fn convert_sources(path: &str, metrics: &mut Value, convert: impl Fn(&str, &str, &Value) -> Value) {
    let part = match path {
        "spec.metrics" => "target",
        "status.currentMetrics" => "current",
        _ => return,
    };
    for metric in metrics.items_mut("") {
        for source in SOURCES {
            if let Some(fields) = metric.existing_mut(source) {
                *fields = convert(source, part, fields);
            }
        }
    }
}

/// Returns the path of each field of a source in `autoscaling/v2`, with its name in `autoscaling/v1`.
fn names(source: &str, part: &str) -> Vec<(String, String)> {
    let selector = if source == "external" {
        "metricSelector"
    } else {
        "selector"
    };
    let average = if source == "object" {
        "averageValue".to_string()
    } else {
        format!("{part}AverageValue")
    };
    vec![
        ("describedObject".into(), "target".into()),
        ("name".into(), "name".into()),
        ("metric.name".into(), "metricName".into()),
        (format!("{part}.value"), format!("{part}Value")),
        (
            format!("{part}.averageUtilization"),
            format!("{part}AverageUtilization"),
        ),
        (format!("{part}.averageValue"), average),
        ("metric.selector".into(), selector.into()),
        ("container".into(), "container".into()),
    ]
}

/// Returns a value with the first letter of every key converted.
fn with_initials(value: &Value, convert: fn(&char) -> char) -> Value {
    let key = |key: &str| {
        let mut letters = key.chars();
        letters
            .next()
            .as_ref()
            .map(convert)
            .into_iter()
            .chain(letters)
            .collect::<String>()
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| (key(name), with_initials(field, convert)))
            .collect(),
        Value::Array(items) => items.iter().map(|item| with_initials(item, convert)).collect(),
        other => other.clone(),
    }
}
