//! Checks that the top-level modules of some crates have no import cycles, so that they can be read in order.
//!
//! An import is any `crate::` path outside a comment, including those in tests.

use std::collections::{BTreeMap, BTreeSet};

use crate::sources::Source;

/// The source directories of the checked crates.
const ACYCLIC: &[&str] = &["control-plane/src/", "crates/cluster/reconcile/src/"];

/// The imports of each top-level module.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Returns findings as `path: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let finding = |dir: &&str| {
        let graph = graph(sources, dir);
        if graph.is_empty() {
            return Some(format!("{dir}: no modules found; update the list in cycles.rs"));
        }
        let cycle = find_cycle(graph)?;
        Some(format!("{dir}: import cycle {}", cycle.join(" -> ")))
    };
    ACYCLIC.iter().filter_map(finding).collect()
}

fn graph<'a>(sources: &'a [Source], dir: &str) -> Graph<'a> {
    let mut graph = Graph::new();
    let mut exporters = BTreeMap::<String, String>::new();
    for Source { path, text } in sources {
        let Some(file) = path.strip_prefix(dir).and_then(|file| file.strip_suffix(".rs")) else {
            continue;
        };
        let lines = text.lines().filter_map(|line| line.split("//").next());
        let code = lines.collect::<Vec<_>>().join("\n");
        if file == "lib" {
            for tree in code.split("use ").skip(1) {
                let mut names = identifiers(tree.split(';').next().unwrap_or_default());
                let module = names.next().unwrap_or_default();
                exporters.extend(names.map(|name| (name.to_string(), module.to_string())));
            }
        } else {
            let module = file.split('/').next().unwrap_or(file);
            let imports = code.split("crate::").skip(1).flat_map(first_segments);
            graph.entry(module).or_default().extend(imports.map(String::from));
        }
    }
    exporters.retain(|name, _| !graph.contains_key(name.as_str()));
    for (module, imports) in &mut graph {
        let resolved = imports.iter().map(|name| exporters.get(name).unwrap_or(name));
        *imports = resolved.filter(|name| name.as_str() != *module).cloned().collect();
    }
    graph
}

fn identifiers(code: &str) -> impl Iterator<Item = &str> {
    let words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

/// Returns the first segments of the path or use tree at the start of `code`: `a` and `d` for `{a::{b, c}, d}`.
fn first_segments(code: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    let mut depth = 0;
    for (at, c) in code.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if at == 0 || (depth == 1 && c == ',' && !code[at + 1..].trim_start().starts_with('}')) {
            segments.extend(identifiers(&code[at..]).next());
        }
        if depth <= 0 {
            break;
        }
    }
    segments
}

/// Returns a cycle, with its first module repeated at the end.
fn find_cycle(mut graph: Graph<'_>) -> Option<Vec<&str>> {
    while let Some(leaf) = graph
        .keys()
        .copied()
        .find(|module| first_import(&graph, module).is_none())
    {
        graph.remove(leaf);
    }
    // Every remaining module imports another remaining one, so any walk ends in a cycle.
    let mut path = Vec::new();
    let mut module = *graph.keys().next()?;
    while !path.contains(&module) {
        path.push(module);
        module = first_import(&graph, module)?;
    }
    let cycle = path.into_iter().skip_while(|other| *other != module);
    Some(cycle.chain([module]).collect())
}

/// Returns the first import of `module` that is in the graph.
fn first_import<'a>(graph: &Graph<'a>, module: &str) -> Option<&'a str> {
    let imports = graph.get(module)?;
    graph.keys().copied().find(|other| imports.contains(*other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycles_are_found_through_use_trees_submodules_and_reexports() {
        let cases = [
            ("use crate::c::Own; // crate::b", None),
            ("use crate::{d::{self, b}, c,}; b();", None),
            ("use crate::{d::{self, X}, b};", Some("b -> c -> b")),
            ("fn f() { crate::Exported::new(); }", Some("a -> b -> c -> a")),
        ];
        for (text, expected) in cases {
            let files = [
                ("src/lib.rs", "mod a;\npub use a::{Exported, Other};"),
                ("src/a.rs", "use crate::b::B;"),
                ("src/b.rs", "use crate::{c, d};"),
                ("src/c/inner.rs", text),
                ("src/d.rs", ""),
            ];
            let sources = files.map(|(path, text)| Source {
                path: path.to_string(),
                text: text.to_string(),
            });
            let cycle = find_cycle(graph(&sources, "src/")).map(|cycle| cycle.join(" -> "));
            assert_eq!(cycle.as_deref(), expected, "{text}");
        }
    }
}
