//! Which fields the cluster carries out. A field that is set and not listed produces a warning, so none is ignored silently.
//!
//! A line of a table is `Type.field[,field…] STATUS [note]`, or `Kind STATUS [note]` for a whole kind. `Type` is a short schema name.
//! Metadata and statuses are not checked.
//!
//! | Status | Meaning |
//! |---|---|
//! | `yes` | Carried out; its own fields are checked |
//! | `all` | Carried out with all its fields |
//! | `partly` | Like `yes`; the translation reports the values that the note excludes |
//! | `no`, `no=VALUE` | Stored, with a warning unless it is empty or has that value |
//! | `never`, `never=VALUE` | Rejected unless it has that value, because ignoring it would be unsafe |

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::LazyLock;

use gantry_kube_objects::schema::{Schema, Schemas, Shape};
use gantry_kube_objects::{FieldError, ResourceType, Status};
use serde_json::Value;

/// The tables, with their headings in the manual.
const TABLES: &[(&str, &str)] = &[
    ("Configuration and access", include_str!("support/core.txt")),
    ("Workloads", include_str!("support/workloads.txt")),
    ("Pods", include_str!("support/pod.txt")),
    ("Storage and policies", include_str!("support/storage.txt")),
    ("Networking", include_str!("support/network.txt")),
];

/// The kinds of Kubernetes that are not served. A line has an API group, kinds, and what to do instead.
const ABSENT: &str = include_str!("support/absent.txt");

static RULES: LazyLock<BTreeMap<(&str, &str), Rule>> = LazyLock::new(|| {
    let rules = TABLES.iter().flat_map(|(_, table)| parse(table));
    rules
        .flat_map(|rule| rule.fields.split(',').map(move |field| ((rule.owner, field), rule)))
        .collect()
});

/// One line of a table.
#[derive(Debug, Clone, Copy)]
struct Rule {
    owner: &'static str,
    /// Empty for a whole kind.
    fields: &'static str,
    status: &'static str,
    accepted: Option<&'static str>,
    note: &'static str,
}

#[derive(Default)]
struct Findings {
    warnings: Vec<String>,
    errors: Vec<FieldError>,
}

/// Returns a warning for each field of a normalized object that is stored but not carried out.
///
/// # Errors
/// Fails with 422 if ignoring one of those fields would be unsafe.
pub fn check(resource: &ResourceType, object: &Value) -> Result<Vec<String>, Status> {
    let kind = resource.built_in_kind().as_str();
    let mut findings = Findings::default();
    let schemas = Schemas::of_kind(object["apiVersion"].as_str().unwrap_or_default(), kind);
    let Some(schemas) = schemas.filter(|_| !kind.is_empty()) else {
        return Ok(Vec::new());
    };
    match RULES.get(&(kind, "")) {
        Some(rule) => findings.apply(rule, schemas.root(), object, kind),
        None => findings.visit(schemas.root(), object, ""),
    }
    match findings.errors.as_slice() {
        [] => Ok(findings.warnings),
        errors => Err(Status::invalid(resource, &crate::ObjectKey::of(object).name, errors)),
    }
}

/// Returns what to do instead, if Kubernetes has a kind that is not served.
#[must_use]
pub fn absent_kind(group: &str, kind: &str) -> Option<&'static str> {
    let found = absent().find(|[own, kinds, _]| *own == group && kinds.split(',').any(|own| own == kind));
    found.map(|[_, _, remedy]| remedy)
}

fn absent() -> impl Iterator<Item = [&'static str; 3]> {
    ABSENT.lines().filter_map(|line| {
        let mut columns = line.splitn(3, ' ');
        Some([columns.next()?, columns.next()?, columns.next()?])
    })
}

/// Returns the tables as Markdown, for the manual.
#[must_use]
pub fn reference() -> String {
    let mut text = String::new();
    for (heading, table) in TABLES {
        let _ = writeln!(
            text,
            "\n## {heading}\n\n| Type | Fields | Support | Notes |\n|---|---|---|---|"
        );
        for rule in parse(table) {
            let fields: Vec<String> = rule
                .fields
                .split_terminator(',')
                .map(|field| format!("`{field}`"))
                .collect();
            let support = match rule.status {
                "yes" | "all" => "Yes",
                "partly" => "Partly",
                "no" => "Warning",
                _ => "Rejected",
            };
            let unless = rule
                .accepted
                .map(|value| format!(", unless `{value}`"))
                .unwrap_or_default();
            let owner = rule.owner;
            let fields = fields.join(", ");
            let note = rule.note.replace('|', "\\|");
            let _ = writeln!(text, "| {owner} | {fields} | {support}{unless} | {note} |");
        }
    }
    text += "\n## Absent APIs\n\n| Group | Kinds | Instead |\n|---|---|---|\n";
    for [group, kinds, remedy] in absent() {
        let _ = writeln!(text, "| `{group}` | {} | {remedy} |", kinds.replace(',', ", "));
    }
    text
}

fn parse(table: &'static str) -> impl Iterator<Item = Rule> {
    let word = |text: &'static str| {
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        (word, rest.trim())
    };
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(move |line| {
        let (subject, rest) = word(line);
        let (owner, fields) = subject.split_once('.').unwrap_or((subject, ""));
        let (status, note) = word(rest);
        let (status, accepted) = status
            .split_once('=')
            .map_or((status, None), |(word, value)| (word, Some(value)));
        Rule {
            owner,
            fields,
            status,
            accepted,
            note,
        }
    })
}

/// Returns whether a value asks for nothing, like the `seLinuxOptions: {}` of many charts. `false` and 0 may override a default.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(_) | Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_blank),
        Value::Object(fields) => fields.values().all(is_blank),
    }
}

impl Findings {
    fn visit(&mut self, schema: Schema<'_>, value: &Value, path: &str) {
        if let (Some(schema), Value::Array(items)) = (schema.items(), value) {
            for (index, item) in items.iter().enumerate() {
                self.visit(schema, item, &format!("{path}[{index}]"));
            }
        }
        let (Shape::Object, Value::Object(fields)) = (schema.shape(), value) else {
            return;
        };
        for (name, value) in fields {
            let is_envelope = matches!(name.as_str(), "metadata" | "status")
                || (path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind"));
            let is_unset = value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty);
            let Some(field) = schema.field(name).filter(|_| !is_envelope && !is_unset) else {
                continue;
            };
            let path = format!("{path}{}{name}", if path.is_empty() { "" } else { "." });
            match RULES.get(&(schema.type_name(), name.as_str())) {
                Some(rule) if rule.status == "no" && is_blank(value) => {}
                Some(rule) => self.apply(rule, field, value, &path),
                None if is_blank(value) => {}
                None => self
                    .warnings
                    .push(format!("{path} is stored, but Gantry does not implement it")),
            }
        }
    }

    fn apply(&mut self, rule: &Rule, schema: Schema<'_>, value: &Value, path: &str) {
        let text = || value.as_str().map_or_else(|| value.to_string(), String::from);
        if rule.status == "all" || rule.accepted.is_some_and(|accepted| accepted == text()) {
            return;
        }
        let note = format!("{}{}", if rule.note.is_empty() { "" } else { ": " }, rule.note);
        match rule.status {
            "yes" | "partly" => self.visit(schema, value, if rule.fields.is_empty() { "" } else { path }),
            "no" => self
                .warnings
                .push(format!("{path} is stored, but Gantry does not implement it{note}")),
            _ => self.errors.push(FieldError::forbidden(
                path,
                format!("Gantry does not implement it{note}"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gantry_kube_objects::KubeKind;
    use serde_json::json;

    use super::*;

    /// Returns every named type that is reachable from a served kind.
    fn collect<'a>(schema: Schema<'a>, types: &mut BTreeMap<String, Vec<Schema<'a>>>, seen: &mut BTreeSet<String>) {
        if let Some(items) = schema.items() {
            return collect(items, types, seen);
        }
        let name = schema.type_name();
        if !seen.insert(name.to_string()) {
            return;
        }
        types.entry(name.to_string()).or_default().push(schema);
        for ((_, field), _) in RULES.iter().filter(|((owner, _), _)| *owner == name) {
            if let Some(field) = schema.field(field) {
                collect(field, types, seen);
            }
        }
    }

    #[test]
    fn every_rule_names_a_field_that_the_check_can_reach() {
        let all: Vec<Schemas> = ResourceType::built_in().iter().map(Schemas::of).collect();
        let mut types = BTreeMap::new();
        for schemas in &all {
            collect(schemas.root(), &mut types, &mut BTreeSet::new());
        }
        let is_wrong = |((owner, field), rule): &(&(&str, &str), &Rule)| {
            let has_field = |schema: &Schema<'_>| field.is_empty() || schema.field(field).is_some();
            !types.get(*owner).is_some_and(|schemas| schemas.iter().any(has_field))
                || !["yes", "all", "partly", "no", "never"].contains(&rule.status)
        };
        let wrong: Vec<_> = RULES.iter().filter(is_wrong).map(|(key, _)| key).collect();
        assert!(wrong.is_empty(), "{wrong:?}");
    }

    #[test]
    fn no_absent_kind_is_served() {
        for resource in ResourceType::built_in() {
            assert_eq!(absent_kind(&resource.group, &resource.kind), None);
        }
    }

    #[test]
    fn a_field_without_effect_is_reported_with_its_path() {
        let containers = json!([{"name": "a"}, {"name": "b", "securityContext": {"seLinuxOptions": {"level": "s0"}}}]);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": containers}});
        let warnings = check(ResourceType::named(KubeKind::Pod), &pod).expect("the pod is accepted");
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("spec.containers[1].securityContext.seLinuxOptions is stored, but"));
    }
}
