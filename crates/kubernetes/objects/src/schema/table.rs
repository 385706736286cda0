//! Reads `table.txt`, which `cargo xtask kubernetes-schema` generates. A type is parsed when it is first used.
//!
//! Empty lines separate the types. The first line of each has its name and markers. Every other line is a field: name, protobuf
//! number, type and markers. A type is a leaf or a struct, preceded by any of `*` (pointer), `[]` (list) and `{}` (map).

use std::fmt;
use std::sync::{LazyLock, OnceLock};

use serde_json::Value;

use super::{Field, Kind, Node};

/// A built-in struct.
pub(crate) struct Type {
    /// The end of its name in OpenAPI documents, such as `core.v1.PodSpec`.
    pub(crate) name: &'static str,
    pub(crate) markers: &'static str,
    rows: &'static str,
    fields: OnceLock<Vec<Field>>,
    /// The zero value of a kind, with which each creation is compared.
    pub(crate) zero: OnceLock<Value>,
}

/// Sorted by name.
static TYPES: LazyLock<Vec<Type>> = LazyLock::new(|| {
    let parse = |block: &'static str| {
        let (head, rows) = block.split_once('\n').unwrap_or((block, ""));
        let (name, markers) = head.split_once(' ').unwrap_or((head, ""));
        Type {
            name,
            markers,
            rows,
            fields: OnceLock::new(),
            zero: OnceLock::new(),
        }
    };
    include_str!("table.txt").split("\n\n").skip(1).map(parse).collect()
});

pub(crate) fn named(name: &str) -> Option<&'static Type> {
    let index = TYPES.binary_search_by_key(&name, |entry| entry.name).ok()?;
    Some(&TYPES[index])
}

pub(crate) fn of_kind(api_version: &str, kind: &str) -> Option<&'static Type> {
    if matches!(kind, "DeleteOptions" | "Status") {
        return named(&format!("meta.v1.{kind}"));
    }
    let (group, version) = crate::types::split_api_version(api_version);
    let package = group
        .split('.')
        .next()
        .filter(|label| !label.is_empty())
        .unwrap_or("core");
    named(&format!("{package}.{version}.{kind}")).filter(|found| marker(found.markers, "version") == Some(api_version))
}

/// Returns the value of the marker `name=value`, or an empty string for the marker `name`.
pub(crate) fn marker(markers: &'static str, name: &str) -> Option<&'static str> {
    let mut pairs = markers
        .split(' ')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

impl Type {
    pub(crate) fn short_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or_default()
    }

    pub(crate) fn fields(&self) -> &[Field] {
        self.fields
            .get_or_init(|| self.rows.lines().filter_map(parse_field).collect())
    }

    pub(crate) fn node(&'static self) -> Node {
        Node::of(Kind::BuiltIn(self))
    }
}

/// Only the name, because types are recursive.
impl fmt::Debug for Type {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}

fn parse_field(row: &'static str) -> Option<Field> {
    let mut columns = row.splitn(4, ' ');
    let name = columns.next()?.to_string();
    let numbers = columns
        .next()?
        .split('.')
        .filter_map(|number| number.parse().ok())
        .collect();
    let mut node = parse_type(columns.next()?);
    node.markers = columns.next().unwrap_or_default();
    node.default = node.marker("default").and_then(|json| serde_json::from_str(json).ok());
    let implied = match node.marker("patch") {
        Some(strategy) if strategy.contains("merge") => Some(node.marker("merge-key").map_or("set", |_| "map")),
        _ => None,
    };
    node.topology = node
        .marker("list")
        .or(node.marker("map"))
        .or(implied)
        .unwrap_or_default();
    let keys = node.marker("keys").or(node.marker("merge-key"));
    node.keys = keys.iter().flat_map(|keys| keys.split(',')).map(String::from).collect();
    Some(Field { name, numbers, node })
}

fn parse_type(text: &'static str) -> Node {
    if let Some(target) = text.strip_prefix('*') {
        return Node {
            is_nullable: true,
            ..parse_type(target)
        };
    }
    Node::of(match text.split_at_checked(2) {
        Some(("[]", items)) => Kind::List(Box::new(parse_type(items))),
        Some(("{}", values)) => Kind::Map(Box::new(parse_type(values))),
        _ => named(text).map_or(Kind::Leaf(text), Kind::BuiltIn),
    })
}

#[cfg(test)]
mod tests {
    use crate::{GIT_VERSION, MINOR_VERSION};

    #[test]
    fn the_table_is_that_of_the_announced_version() {
        let heading = include_str!("table.txt").lines().next().unwrap_or_default();
        assert!(heading.ends_with(&format!(" 1.{MINOR_VERSION}.")), "{heading}");
        assert!(GIT_VERSION.starts_with(&format!("v1.{MINOR_VERSION}.")));
    }
}
