//! The `additionalPrinterColumns` of custom resources.
//!
//! The supported JSONPath steps are `.field`, `['field']`, `[N]`, `[*]` and the filters `[?(@.path)]`, `[?(@.path == VALUE)]` and
//! `[?(@.path != VALUE)]`. The cell of any other path is null.

use std::sync::LazyLock;

use serde_json::{Value, json};

use super::{Row, column, plain};
use crate::json::parse_time;
use crate::{Json, ResourceType};

static AGE: LazyLock<[Value; 1]> =
    LazyLock::new(|| [json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"})]);

fn declared(resource: &ResourceType) -> &[Value] {
    let mut versions = resource
        .definition
        .iter()
        .flat_map(|definition| definition.items("spec.versions"));
    let version = versions.find(|version| version["name"] == resource.version);
    let columns = version.map(|version| version.items("additionalPrinterColumns"));
    columns.filter(|columns| !columns.is_empty()).unwrap_or(&*AGE)
}

pub(super) fn columns(resource: &ResourceType) -> Vec<Value> {
    let declared = declared(resource).iter().map(|column| {
        json!({
            "name": column.text("name"),
            "type": column.text("type"),
            "format": column.text("format"),
            "description": column.text("description"),
            "priority": column.integer("priority").unwrap_or_default(),
        })
    });
    [column("Name")].into_iter().chain(declared).collect()
}

pub(super) fn cells(resource: &ResourceType, row: &Row<'_>) -> Vec<Value> {
    let declared = declared(resource).iter().map(|column| {
        let value = find(row.object, column.text("jsonPath")).unwrap_or(&Value::Null);
        match (column.text("type"), value) {
            (_, Value::Null) => Value::Null,
            ("string", _) => plain(value, "").into(),
            ("integer", Value::Number(number)) => number
                .to_string()
                .split('.')
                .next()
                .and_then(|whole| whole.parse::<i64>().ok())
                .into(),
            ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("date", Value::String(time)) if time.is_empty() || parse_time(time).is_some() => row.since(time).into(),
            ("date", Value::String(_)) => "<invalid>".into(),
            _ => Value::Null,
        }
    });
    [row.name().into()].into_iter().chain(declared).collect()
}

/// Returns the first value that a path selects.
fn find<'a>(root: &'a Value, mut path: &str) -> Option<&'a Value> {
    let mut values = vec![root];
    while !path.is_empty() && !values.is_empty() {
        if let Some(rest) = path.strip_prefix('[') {
            let (subscript, rest) = rest.split_once(']')?;
            values = values.into_iter().flat_map(|value| select(value, subscript)).collect();
            path = rest;
        } else {
            let (name, rest) = field_name(path.strip_prefix('.')?);
            if !name.is_empty() {
                values = values.into_iter().filter_map(|value| value.get(&name)).collect();
            }
            path = rest;
        }
    }
    values.first().copied()
}

/// Splits a path after a field name, in which a backslash escapes the next character.
fn field_name(path: &str) -> (String, &str) {
    let mut name = String::new();
    let mut characters = path.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '.' | '[' => return (name, &path[index..]),
            '\\' => name.extend(characters.next().map(|(_, escaped)| escaped)),
            _ => name.push(character),
        }
    }
    (name, "")
}

fn select<'a>(value: &'a Value, subscript: &str) -> Vec<&'a Value> {
    let items = value.items("");
    if let Some(filter) = subscript.strip_prefix("?(").and_then(|rest| rest.strip_suffix(')')) {
        return items.iter().filter(|item| passes(item, filter)).collect();
    }
    let found = match subscript.parse::<isize>() {
        _ if matches!(subscript, "*" | ":") => return items.iter().collect(),
        Ok(index @ 0..) => items.get(index.unsigned_abs()),
        Ok(index) => items.len().checked_add_signed(index).and_then(|index| items.get(index)),
        Err(_) => value.get(unquote(subscript).replace('\\', "")),
    };
    found.into_iter().collect()
}

/// Evaluates a filter. It contains no `]`, so the recursion ends at its own path.
fn passes(item: &Value, filter: &str) -> bool {
    let operand = |path: &str| find(item, path.trim().strip_prefix('@')?).map(|value| plain(value, ""));
    match (filter.split_once("=="), filter.split_once("!=")) {
        (Some((path, expected)), _) => operand(path).is_some_and(|actual| actual == unquote(expected)),
        (_, Some((path, excluded))) => operand(path).is_some_and(|actual| actual != unquote(excluded)),
        _ => operand(filter).is_some(),
    }
}

fn unquote(text: &str) -> &str {
    text.trim().trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_select_by_field_index_and_filter() {
        let object = json!({"a.b": 1, "list": [{"type": "Synced", "n": 2}, {"type": "Ready", "n": 3, "x": 0}]});
        for (path, expected) in [
            (r".a\.b", Some(1)),
            (".list[*].n", Some(2)),
            (".list[-1].n", Some(3)),
            (r#".list[?(@.type=="Ready")].n"#, Some(3)),
            (".list[?(@.type != 'Synced')].n", Some(3)),
            (".list[?(@.x)].n", Some(3)),
            (".list[2].n", None),
            (".list[", None),
        ] {
            assert_eq!(find(&object, path).and_then(Value::as_i64), expected, "{path}");
        }
    }
}
