//! The fields of all types, and what a path can lead to if the type that it starts from is unknown.

use std::collections::{BTreeMap, BTreeSet};

/// The types that are not in the generated table.
const OTHER_TYPES: &str = include_str!("types.txt");

/// A type is written as in the generated table: a name, preceded by any of `[]` (list) and `{}` (map).
#[derive(Default)]
pub struct Schema<'a> {
    /// The type of each field, by struct.
    structs: BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>,
    /// The types that a field of this name has in any struct.
    fields: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The names of the built-in kinds.
    pub kinds: BTreeSet<&'a str>,
}

impl<'a> Schema<'a> {
    /// `table` is the text of `schema/table.txt`.
    pub fn parse(table: &'a str) -> Self {
        let mut schema = Self::default();
        for block in table.split("\n\n").skip(1) {
            let (head, rows) = block.split_once('\n').unwrap_or((block, ""));
            let name = head.split(' ').next().unwrap_or_default();
            if head.contains(" version=") {
                schema.kinds.extend(name.rsplit('.').next());
            }
            for row in rows.lines() {
                if let [field, _number, field_type, ..] = *row.split(' ').collect::<Vec<_>>() {
                    schema.add(name, field, field_type.trim_start_matches('*'));
                }
            }
        }
        for line in OTHER_TYPES.lines().filter(|line| !line.starts_with('#')) {
            let (name, fields) = line.split_once(' ').unwrap_or_default();
            for field in fields.split_whitespace() {
                let (field, field_type) = field.split_once(':').unwrap_or((field, "string"));
                schema.add(name, field, field_type);
            }
        }
        schema
    }

    fn add(&mut self, owner: &'a str, field: &'a str, field_type: &'a str) {
        self.structs.entry(owner).or_default().insert(field, field_type);
        self.fields.entry(field).or_default().insert(field_type);
    }

    /// Returns the types that the value at `path` can have; none if no type has this chain of fields. The segment `name[]` stands for
    /// the items of a list.
    pub fn resolve(&self, path: &str) -> BTreeSet<&'a str> {
        let mut types = BTreeSet::new();
        for (position, segment) in path.split('.').enumerate() {
            let name = segment.trim_end_matches("[]");
            types = match position {
                0 => self.fields.get(name).cloned().unwrap_or_default(),
                _ => types.iter().filter_map(|owner| self.field_type(owner, name)).collect(),
            };
            if name != segment {
                types = types.iter().filter_map(|list| list.strip_prefix("[]")).collect();
            }
        }
        types
    }

    fn field_type(&self, owner: &'a str, name: &str) -> Option<&'a str> {
        match owner {
            // Such a map can have any key, but those that the code names are well known.
            "{}Quantity" => self.field_type("ResourceList", name),
            _ if owner.starts_with("{}") => owner.strip_prefix("{}"),
            _ => self.structs.get(owner)?.get(name).copied(),
        }
    }

    /// Returns the most similar valid path that differs in one segment, by at most `edits_max` edits.
    pub fn nearest(&self, path: &str, edits_max: usize) -> Option<String> {
        let segments: Vec<&str> = path.split('.').map(|segment| segment.trim_end_matches("[]")).collect();
        let mut candidates = Vec::new();
        for (position, written) in segments.iter().enumerate() {
            for name in self.fields.keys() {
                if name.len().abs_diff(written.len()) <= edits_max && is_within(written, name, edits_max) {
                    candidates.push((position, *name));
                }
            }
        }
        for edits in 1..=edits_max {
            for &(position, name) in &candidates {
                let corrected = replace_segment(path, position, name);
                if is_within(segments[position], name, edits) && !self.resolve(&corrected).is_empty() {
                    return Some(corrected);
                }
            }
        }
        None
    }
}

fn replace_segment(path: &str, position: usize, name: &str) -> String {
    let mut segments: Vec<String> = path.split('.').map(String::from).collect();
    let suffix = if segments[position].ends_with("[]") { "[]" } else { "" };
    segments[position] = format!("{name}{suffix}");
    segments.join(".")
}

/// Returns whether at most `edits` insertions, deletions, replacements and swaps of adjacent letters make two names equal.
fn is_within(left: &str, right: &str, edits: usize) -> bool {
    fn compare(left: &[u8], right: &[u8], edits: usize) -> bool {
        match (left, right) {
            ([], rest) | (rest, []) => rest.len() <= edits,
            ([a, left @ ..], [b, right @ ..]) if a == b => compare(left, right, edits),
            _ if edits == 0 => false,
            ([a, b, left @ ..], [c, d, right @ ..]) if (a, b) == (d, c) && compare(left, right, edits - 1) => true,
            _ => {
                compare(&left[1..], right, edits - 1)
                    || compare(left, &right[1..], edits - 1)
                    || compare(&left[1..], &right[1..], edits - 1)
            }
        }
    }
    compare(left.as_bytes(), right.as_bytes(), edits)
}
