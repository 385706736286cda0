//! Reads the tables of defaults and of validation rules, whose format `rules.rs` of `gantry-kube-objects` describes.
//!
//! Their sections are named after kinds or freely, so the code that extends a section matches its name as a string.

use std::collections::BTreeSet;

use super::schema::Schema;
use super::sites::{Expected, Site, Usage};
use crate::sources::Source;
use crate::tokens;

/// Each directory has its own sections.
pub const DIRECTORIES: [&str; 2] = [
    "crates/kubernetes/objects/src/defaults/",
    "crates/kubernetes/objects/src/validate/",
];

/// Returns the paths in a table that are invalid or may be.
pub fn sites(schema: &Schema<'_>, table: &str) -> Vec<Site> {
    let mut sites = Vec::new();
    for (line, pattern, words) in rules(table) {
        let mut paths = unusable_paths(schema, pattern);
        for word in words.split(' ') {
            if let Some(("one" | "unique", fields)) = word.split_once(':') {
                paths.extend(fields.split(',').filter(|field| !field.is_empty()).map(String::from));
            }
        }
        let usage = Usage::Path(Expected::Any);
        sites.extend(paths.into_iter().map(|path| Site { line, path, usage }));
    }
    sites
}

/// Returns the line number, the path and the rest of each rule.
fn rules(table: &str) -> impl Iterator<Item = (usize, &str, &str)> {
    let lines = (1..)
        .zip(table.lines())
        .filter(|(_, line)| !line.starts_with(['#', '[']));
    lines.filter_map(|(number, line)| line.split_once(' ').map(|(path, words)| (number, path, words)))
}

/// Returns the invalid paths of a pattern that have a segment which none of its valid paths has. `spec|status.hard|used` has no such
/// path although `spec.used` is invalid, because both `spec` and `used` occur in valid ones.
fn unusable_paths(schema: &Schema<'_>, pattern: &str) -> Vec<String> {
    let (valid, mut invalid): (Vec<_>, Vec<_>) = expand(pattern)
        .into_iter()
        .partition(|path| !schema.resolve(path).is_empty());
    let used: BTreeSet<(usize, &str)> = valid.iter().flat_map(|path| path.split('.').enumerate()).collect();
    invalid.retain(|path| path.split('.').enumerate().any(|segment| !used.contains(&segment)));
    invalid
}

/// Returns the paths that a pattern such as `spec.a|b` selects.
fn expand(pattern: &str) -> Vec<String> {
    match pattern.split_once('.') {
        _ if pattern == "." => Vec::new(),
        None => pattern.split('|').map(String::from).collect(),
        Some((first, rest)) => {
            let mut paths = Vec::new();
            for name in first.split('|') {
                paths.extend(expand(rest).iter().map(|rest| format!("{name}.{rest}")));
            }
            paths
        }
    }
}

/// The name of a section at one place.
struct Section<'a> {
    file: &'a str,
    line: usize,
    name: &'a str,
    is_definition: bool,
}

/// Reports the sections of one directory that are never applied, and those that are applied but not defined. A kind's section is
/// applied implicitly.
pub fn check_sections(sources: &[&Source], kinds: &BTreeSet<&str>) -> Vec<String> {
    let mut all = Vec::new();
    for Source { path, text } in sources {
        let found = if path.ends_with(".rs") {
            sections_in_code(text)
        } else {
            sections_in_table(text)
        };
        for (line, name, is_definition) in found {
            all.push(Section {
                file: path,
                line,
                name,
                is_definition,
            });
        }
    }
    let mut findings = Vec::new();
    for &Section {
        file,
        line,
        name,
        is_definition,
    } in &all
    {
        let has_counterpart = all
            .iter()
            .any(|other| other.name == name && other.is_definition != is_definition);
        if !has_counterpart && !is_definition {
            findings.push(format!("{file}:{line}: the section `{name}` is not defined"));
        } else if !has_counterpart && !kinds.contains(name) {
            findings.push(format!(
                "{file}:{line}: the section `{name}` is not a kind, and no rule applies it"
            ));
        }
    }
    findings
}

/// Returns the line and name of each section, and whether it is defined there.
fn sections_in_table(table: &str) -> Vec<(usize, &str, bool)> {
    let mut found = Vec::new();
    for (number, line) in (1..).zip(table.lines()).filter(|(_, line)| line.starts_with('[')) {
        found.push((number, line.trim_matches(['[', ']']), true));
    }
    for (number, _, words) in rules(table) {
        let names = words.split(' ').filter(|word| word.starts_with(char::is_uppercase));
        found.extend(names.map(|name| (number, name, false)));
    }
    found
}

/// Like [`sections_in_table`]. The arms of `match name` define sections, and calls of `section` apply them.
fn sections_in_code(code: &str) -> Vec<(usize, &str, bool)> {
    let tokens = tokens::split(code);
    let mut found = Vec::new();
    // The depth of brackets, if inside of `match name`.
    let mut depth = None;
    for window in tokens.windows(4) {
        let texts = [window[0].text, window[1].text, window[2].text, window[3].text];
        depth = match (texts, depth) {
            (["match", "name", "{", _], _) => Some(1),
            ([_, _, "(" | "[" | "{", _], Some(depth)) => Some(depth + 1),
            ([_, _, ")" | "]" | "}", _], Some(depth)) => (depth > 1).then(|| depth - 1),
            _ => depth,
        };
        let Some(name) = window[2].string() else { continue };
        match texts {
            ["section", "(", ..] => found.push((window[2].line, name, false)),
            [_, "{" | "}" | "," | "|", ..] if depth == Some(1) => found.push((window[2].line, name, true)),
            _ => {}
        }
    }
    found
}
