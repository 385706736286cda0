//! Checks that stored types deny unknown fields. Otherwise an older binary would drop what a newer one has stored.

use crate::sources::Source;

/// The prefixes of the paths that define stored types.
const STORED: &[&str] = &[
    "crates/core/model/src/",
    "crates/cluster/state/src/",
    "crates/node/lifecycle/src/",
    "agent/src/data_dir/mod.rs",
    "agent/src/engine/",
];

/// Types in those files that read the formats of other programs.
const FOREIGN: &[&str] = &["DockerConfig", "Login"];

/// Files that only read such formats. A NetworkPolicy is stored as the JSON document that was submitted.
const FOREIGN_FILES: &[&str] = &["crates/core/model/src/resource/network_policy/document.rs"];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    if !STORED.iter().any(|prefix| path.starts_with(prefix)) || FOREIGN_FILES.contains(&path.as_str()) {
        return Vec::new();
    }
    let lines: Vec<&str> = text.lines().collect();
    let lenient = (0..lines.len()).filter(|index| is_lenient(&lines[*index..]));
    lenient
        .map(|index| {
            format!(
                "{path}:{}: a stored type needs #[serde(deny_unknown_fields)]",
                index + 1
            )
        })
        .collect()
}

/// Returns whether the lines start with a deserialized type that has named fields and ignores unknown ones.
fn is_lenient(lines: &[&str]) -> bool {
    if !lines[0].starts_with("#[derive(") || !lines[0].contains("Deserialize") {
        return false;
    }
    let (attributes, rest) = lines.split_at(lines.iter().take_while(|line| line.starts_with("#[")).count());
    let Some((header, rest)) = rest.split_first().filter(|(header, _)| header.ends_with('{')) else {
        return false;
    };
    let body = || {
        rest.iter()
            .take_while(|line| **line != "}")
            .map(|line| line.trim_start())
    };
    let has_fields =
        header.contains("struct ") || body().any(|line| line.contains('{') && !line.starts_with(['/', '#']));
    // serde passes the unknown fields of such a type to the flattened one.
    let is_flattened = body().any(|line| line == "#[serde(flatten)]");
    let is_foreign = header.split(' ').any(|word| FOREIGN.contains(&word));
    has_fields && !is_flattened && !is_foreign && !attributes.iter().any(|line| line.contains("deny_unknown_fields"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_types_with_named_fields_need_the_attribute() {
        for (item, findings) in [
            ("struct A {\n    a: u8,\n}", 1),
            ("enum A {\n    B { a: u8 },\n}", 1),
            ("#[serde(deny_unknown_fields)]\nstruct A {\n    a: u8,\n}", 0),
            ("enum A {\n    B(u8),\n}", 0),
            ("struct A(u8);", 0),
        ] {
            let path = "agent/src/data_dir/mod.rs".to_string();
            let text = format!("#[derive(Deserialize)]\n{item}\n");
            assert_eq!(check(&Source { path, text }).len(), findings, "{item}");
        }
    }
}
