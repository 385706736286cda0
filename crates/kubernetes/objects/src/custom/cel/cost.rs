//! The worst-case sizes of values and costs of calls. The figures are those of kube-apiserver, so that both accept the same rules.

use cel::common::ast::operators;
use serde_json::Value as JsonValue;

use super::Outcome;
use super::types::Type;
use crate::Json;
use crate::custom::budget::Budget;

/// Maximum size of a request, which bounds what a schema does not.
const REQUEST_BYTES: u64 = 3 << 20;

/// The cost of creating a list, and a map.
pub(super) const LIST_COST: u64 = 10;
pub(super) const MAP_COST: u64 = 30;

/// What is known about an expression.
#[derive(Clone)]
pub(super) struct Estimate<'a> {
    pub(super) kind: Type<'a>,
    pub(super) cost: u64,
    /// The maximum length or number of items.
    pub(super) size: u64,
    /// The maximum size of the items, if the expression creates them.
    pub(super) item_size: Option<u64>,
    /// The length of a string literal, or the value of an integer literal.
    pub(super) literal: Option<u64>,
    pub(super) origin: Origin<'a>,
}

/// Where the size of a value is from.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// It is computed.
    Computed,
    /// It is at a path with this schema.
    Schema(&'a JsonValue),
    /// It is at a path that the schema does not have.
    Unknown,
}

impl<'a> Estimate<'a> {
    /// Returns a computed value of any size that its type allows.
    pub(super) fn new(kind: Type<'a>, cost: u64) -> Self {
        let is_scalar = matches!(
            kind.name(),
            "bool" | "double" | "duration" | "int" | "null" | "timestamp" | "uint"
        );
        Self {
            kind,
            cost,
            size: if is_scalar { 1 } else { u64::MAX },
            item_size: None,
            literal: None,
            origin: Origin::Computed,
        }
    }

    /// Returns a value at a path.
    pub(super) fn at(kind: Type<'a>, cost: u64, origin: Origin<'a>, budget: &mut Budget) -> Outcome<Self> {
        let mut estimate = Self::new(kind, cost);
        estimate.origin = origin;
        if let Origin::Schema(schema) = origin {
            estimate.size = size_max(schema, budget)?;
        }
        Ok(estimate)
    }
}

/// Returns how many values of a schema fit in a request.
pub(crate) fn occurrences_max(schema: &JsonValue, budget: &mut Budget) -> Outcome<u64> {
    Ok(REQUEST_BYTES / (bytes_min(schema, budget)? + 1))
}

/// Returns the cost of a call without that of its arguments, and the size of its result if that is known. A target is the first argument.
pub(super) fn of_call(
    name: &str,
    is_member: bool,
    arguments: &[Estimate<'_>],
    budget: &mut Budget,
) -> Outcome<(u64, Option<u64>)> {
    let size = |index: usize| arguments.get(index).map_or(0, |argument| argument.size);
    let literal = |index: usize| arguments.get(index).and_then(|argument| argument.literal);
    let first = arguments.first().map_or("", |argument| argument.kind.name());
    let second = arguments.get(1).map_or("", |argument| argument.kind.name());
    let is_text = |kind: &str| matches!(kind, "string" | "bytes" | "dyn");
    let are_texts = is_text(first) && is_text(second);
    let sum = size(0).saturating_add(size(1));
    let search = scan(size(0).saturating_add(1)).saturating_mul(size(1).div_ceil(4));
    let twice = scan(size(0).saturating_mul(2));
    let parsed = if second == "string" { scan(size(1)) } else { 0 };
    Ok(match name {
        operators::EQUALS | operators::NOT_EQUALS if matches!(first, "quantity" | "ip" | "cidr" | "semver") => {
            (1, None)
        }
        operators::EQUALS | operators::NOT_EQUALS => (scan(size(0).min(size(1))), None),
        operators::LESS | operators::LESS_EQUALS | operators::GREATER | operators::GREATER_EQUALS if are_texts => {
            (scan(size(0).min(size(1))), None)
        }
        operators::ADD if are_texts => (scan(sum), Some(sum)),
        operators::ADD if first == "list" || second == "list" => (1, Some(sum)),
        operators::IN if second != "map" => (size(1), None),
        "startsWith" | "endsWith" => (scan(size(1)), None),
        "contains" => (scan(size(0)).saturating_mul(scan(size(1))), None),
        "matches" if is_member => (search, None),
        "find" | "findAll" => (search, Some(size(0))),
        "dyn" => (1, Some(size(0))),
        "lowerAscii" | "upperAscii" | "substring" | "trim" | "url" => (scan(size(0)), Some(size(0))),
        "string" if matches!(first, "bytes" | "dyn") => (scan(size(0)), Some(size(0))),
        "bytes" if first != "bytes" => (scan(size(0)), Some(size(0).saturating_mul(4))),
        "strings.quote" => (scan(size(0)), Some(size(0).saturating_mul(2).saturating_add(2))),
        "split" => (twice, Some(literal(2).unwrap_or(size(0)))),
        "replace" => {
            let result = match literal(1).unwrap_or(0) {
                0 => size(0)
                    .saturating_add(1)
                    .saturating_mul(size(2))
                    .saturating_add(size(0)),
                length if size(2) <= length => size(0),
                length => size(0).div_ceil(length).saturating_mul(size(2)),
            };
            (twice, Some(result))
        }
        "join" if first == "list" => {
            let separators = size(1).saturating_mul(size(0).saturating_sub(1));
            let result = size(0)
                .saturating_mul(item_size(&arguments[0], budget)?)
                .saturating_add(separators);
            (scan(result), Some(result))
        }
        "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" if first == "list" => {
            let has_texts = matches!(arguments[0].kind.item().name(), "string" | "bytes");
            let comparison = if has_texts {
                scan(item_size(&arguments[0], budget)?)
            } else {
                0
            };
            (size(0).saturating_mul(comparison + 1), None)
        }
        "ip" if first == "cidr" => (1, None),
        "indexOf" | "lastIndexOf" | "format" | "quantity" | "isQuantity" | "ip" | "isIP" | "cidr" | "isCIDR"
        | "semver" | "isSemver" => (scan(size(0)), None),
        "ip.isCanonical" => (twice, None),
        "containsIP" => (4 + parsed, None),
        "containsCIDR" => (7 + parsed, None),
        "validate" => (scan(size(1)).saturating_mul(32), None),
        "sets.contains" | "sets.intersects" => (size(0).saturating_mul(size(1)).saturating_add(1), None),
        "sets.equivalent" => (
            size(0).saturating_mul(size(1)).saturating_mul(2).saturating_add(1),
            None,
        ),
        _ => (1, None),
    })
}

/// Returns the cost of reading a string.
const fn scan(size: u64) -> u64 {
    size.div_ceil(10)
}

fn item_size(list: &Estimate<'_>, budget: &mut Budget) -> Outcome<u64> {
    match list.origin {
        Origin::Schema(schema) if schema.has("items") => size_max(&schema["items"], budget),
        _ => Ok(u64::MAX),
    }
}

/// Returns the maximum length in bytes or number of items of a value; 0 for one that has neither.
fn size_max(schema: &JsonValue, budget: &mut Budget) -> Outcome<u64> {
    let limit = |keyword: &str| schema[keyword].as_u64();
    let content = REQUEST_BYTES - 2;
    let values = &schema["additionalProperties"];
    let kind = if schema.is_true("x-kubernetes-int-or-string") {
        "string"
    } else {
        schema.text("type")
    };
    Ok(match (kind, schema.text("format")) {
        ("string", "byte") => limit("maxLength").unwrap_or(content),
        ("string", "date") => 12,
        ("string", "date-time" | "duration") => 32,
        ("string", _) if let Some(characters) = limit("maxLength") => characters.saturating_mul(4),
        ("string", _) => {
            budget.charge(schema.items("enum").len())?;
            let lengths = schema.items("enum").iter().map(|value| value.text("").len() as u64);
            lengths.max().unwrap_or(content)
        }
        ("array", _) if let Some(count) = limit("maxItems") => count,
        ("array", _) => content / (bytes_min(&schema["items"], budget)? + 1),
        ("object", _) if !values.is_object() => 0,
        ("object", _) if let Some(count) = limit("maxProperties") => count,
        ("object", _) => content / (bytes_min(values, budget)? + 6),
        _ => 0,
    })
}

/// Returns the length of the shortest JSON that is valid for a schema.
fn bytes_min(schema: &JsonValue, budget: &mut Budget) -> Outcome<u64> {
    budget.charge(1 + schema.items("required").len())?;
    Ok(match (schema.text("type"), schema.text("format")) {
        ("string", "duration") => 3,
        ("string", "date") => 12,
        ("string", "date-time") => 21,
        ("string" | "array", _) => 2,
        ("boolean", _) => 4,
        ("object", _) => {
            let mut bytes = 2;
            for name in schema.items("required").iter().filter_map(JsonValue::as_str) {
                let property = &schema["properties"][name];
                if !property.has("default") && Type::of_custom(property).is_some() {
                    bytes += name.len() as u64 + 4 + bytes_min(property, budget)?;
                }
            }
            bytes
        }
        _ => 1,
    })
}
