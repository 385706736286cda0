//! Checks that sibling modules do not import each other in a cycle, in any crate and at any depth, so that they can be read in order.
//!
//! An import is a `crate::` or `super::` path outside comments and tests. It counts for the modules that contain the importer and the
//! imported item. A module and its own submodules may use each other, as a type and the files that implement it do.

use std::collections::BTreeMap;

use crate::sources::Source;

/// The source directory of a crate, followed by the names of modules and possibly of an item.
type ItemPath<'a> = Vec<&'a str>;

/// For each submodule of one module, the siblings that it imports, each with a file that does.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

/// Sibling modules of which neither may import the other, with the module that has what they share.
const SEPARATE: &[(&str, [&str; 2], &str)] = &[("control-plane/src/api", ["grpc", "kubernetes"], "operations")];

/// Returns findings as `path: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let modules: BTreeMap<_, _> = sources.iter().filter_map(Module::parse).collect();
    let mut graphs = BTreeMap::<&[&str], Graph<'_>>::new();
    for (importer, module) in &modules {
        let imports = module.paths.iter().filter_map(|path| absolute(importer, path));
        for imported in imports.map(|path| defining_module(&modules, &path)) {
            let depth = importer.iter().zip(&imported).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (importer.get(depth), imported.get(depth)) {
                let graph = graphs.entry(&importer[..depth]).or_default();
                graph.entry(from).or_default().insert(to, module.file);
            }
        }
    }
    let mut findings = Vec::new();
    for (parent, mut graph) in graphs {
        for (_, [first, second], shared) in SEPARATE.iter().filter(|(dir, ..)| parent.join("/") == *dir) {
            for (from, to) in [(first, second), (second, first)] {
                if let Some(file) = graph.get(from).and_then(|imports| imports.get(to)) {
                    findings.push(format!(
                        "{}/{file}: must not import {to}; move what both need to {shared}",
                        parent[0]
                    ));
                }
            }
        }
        while let Some(cycle) = remove_cycle(&mut graph) {
            findings.push(format!("{}: import cycle: {cycle}", parent.join("/")));
        }
    }
    findings
}

struct Module<'a> {
    /// The file, relative to the source directory.
    file: &'a str,
    /// The paths in its code, with use trees expanded.
    paths: Vec<ItemPath<'a>>,
    /// Those of its `use` declarations.
    uses: Vec<ItemPath<'a>>,
}

impl<'a> Module<'a> {
    fn parse(Source { path, text }: &'a Source) -> Option<(ItemPath<'a>, Self)> {
        let (dir, file) = path.split_at(path.find("/src/")? + "/src".len());
        let file = file.trim_start_matches('/');
        let names = file.strip_suffix(".rs")?.split('/');
        let names = names.filter(|name| !matches!(*name, "lib" | "main" | "mod"));
        let module: ItemPath<'_> = [dir].into_iter().chain(names).collect();
        if module.iter().any(|name| matches!(*name, "tests" | "testing")) {
            return None;
        }
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        let tokens: Vec<_> = lines
            .filter_map(|line| line.split("//").next())
            .flat_map(tokens)
            .collect();
        let mut paths = Vec::new();
        let mut uses = Vec::new();
        for (index, pair) in tokens.windows(2).enumerate() {
            let mut rest = &tokens[index + 1..];
            // A single colon ends the name of a field or a parameter.
            let continues_path = tokens[..=index].ends_with(&[":", ":"]);
            if pair[0] == "use" {
                expand(&mut rest, Vec::new(), &mut uses);
            } else if !continues_path && matches!(pair[1], "crate" | "super") {
                expand(&mut rest, Vec::new(), &mut paths);
            }
        }
        paths.extend(uses.iter().cloned());
        Some((module, Self { file, paths, uses }))
    }
}

/// Splits a line into words and single other characters.
fn tokens(line: &str) -> impl Iterator<Item = &str> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let pieces = line.split_inclusive(is_separator).flat_map(move |piece| {
        let (word, separator) = piece.split_at(piece.find(is_separator).unwrap_or(piece.len()));
        [word, separator]
    });
    pieces.filter(|token| !token.trim().is_empty())
}

/// Consumes a path or use tree, and adds its paths: `a::b` and `a::c` for `a::{b, c}`.
fn expand<'a>(tokens: &mut &[&'a str], mut prefix: ItemPath<'a>, paths: &mut Vec<ItemPath<'a>>) {
    while let [name, ":", ":", rest @ ..] = tokens {
        prefix.push(name);
        *tokens = rest;
    }
    match tokens {
        ["{", rest @ ..] => {
            *tokens = rest;
            while !matches!(tokens, [] | ["}", ..]) {
                expand(tokens, prefix.clone(), paths);
                *tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
            }
            *tokens = tokens.get(1..).unwrap_or_default();
        }
        [name, "as", _, rest @ ..] | [name, rest @ ..] => {
            prefix.push(name);
            paths.push(prefix);
            *tokens = rest;
        }
        [] => {}
    }
}

/// Resolves a path that starts with `crate` or `super` in `module`.
fn absolute<'a>(module: &[&'a str], path: &[&'a str]) -> Option<ItemPath<'a>> {
    let levels = path.iter().take_while(|name| **name == "super").count();
    match path {
        ["crate", rest @ ..] => Some([&module[..1], rest].concat()),
        ["super", ..] if levels < module.len() => Some([&module[..module.len() - levels], &path[levels..]].concat()),
        _ => None,
    }
}

/// Returns the module that defines an item, following what modules re-export from their submodules.
fn defining_module<'a>(modules: &BTreeMap<ItemPath<'a>, Module<'a>>, path: &[&'a str]) -> ItemPath<'a> {
    let submodule =
        |module: &[&'a str], name| Some([module, &[name]].concat()).filter(|path| modules.contains_key(path));
    let mut module = path[..1].to_vec();
    for (index, name) in path.iter().enumerate().skip(1) {
        if let Some(child) = submodule(&module, name) {
            module = child;
            continue;
        }
        let uses = modules.get(&module).into_iter().flat_map(|module| &module.uses);
        let export = uses
            .map(|path| path.strip_prefix(&["self"]).unwrap_or(path))
            .find(|export| export.len() > 1 && export.last() == Some(name) && submodule(&module, export[0]).is_some());
        return match export {
            Some(export) => defining_module(modules, &[&module, export, &path[index + 1..]].concat()),
            None => module,
        };
    }
    module
}

/// Describes a cycle, and removes its last import so that the next call finds another.
fn remove_cycle(graph: &mut Graph<'_>) -> Option<String> {
    while let Some(leaf) = graph
        .keys()
        .copied()
        .find(|module| first_import(graph, module).is_none())
    {
        graph.remove(leaf);
    }
    // Every remaining module imports another remaining one, so any walk ends in a cycle.
    let mut path = Vec::new();
    let mut module = *graph.keys().next()?;
    while !path.contains(&module) {
        path.push(module);
        module = first_import(graph, module)?;
    }
    let mut steps = Vec::new();
    for importer in path.iter().skip_while(|other| **other != module) {
        let imported = first_import(graph, importer)?;
        steps.push(format!("{} uses {imported}", graph[importer][imported]));
    }
    graph.get_mut(path.last()?)?.remove(module);
    Some(steps.join(", "))
}

/// Returns the first import of `module` that is in the graph.
fn first_import<'a>(graph: &Graph<'a>, module: &str) -> Option<&'a str> {
    let mut imports = graph.get(module)?.keys().copied();
    imports.find(|imported| graph.contains_key(imported))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_api_may_import_the_other() {
        let modules = [
            ("api", ""),
            ("api/grpc", ""),
            ("api/kubernetes", "use crate::api::grpc::Service;"),
        ];
        let sources = modules.map(|(name, text)| Source {
            path: format!("control-plane/src/{name}/mod.rs"),
            text: text.to_string(),
        });
        let expected =
            "control-plane/src/api/kubernetes/mod.rs: must not import grpc; move what both need to operations";
        assert_eq!(check(&sources), [expected]);
    }

    #[test]
    fn cycles_are_found_through_use_trees_submodules_and_reexports() {
        let cases = [
            ("use crate::c::Own; // crate::b", None),
            ("use crate::{d::{self, b}, c,}; b();", None),
            ("mod tests {\nuse crate::b;", None),
            ("use super::Own;", None),
            (
                "use crate::{d::{self, X as Y}, b};",
                Some("x/src: import cycle: b.rs uses c, c/inner.rs uses b"),
            ),
            (
                "fn f() { crate::Exported::new(); }",
                Some("x/src: import cycle: a.rs uses b, b.rs uses c, c/inner.rs uses a"),
            ),
            (
                "struct S { field: crate::b::B }",
                Some("x/src: import cycle: b.rs uses c, c/inner.rs uses b"),
            ),
            (
                "use super::Sibling;",
                Some("x/src/c: import cycle: c/inner.rs uses other, c/other.rs uses inner"),
            ),
        ];
        for (text, expected) in cases {
            let files = [
                ("lib.rs", "mod a;\npub use a::{Exported, Other};"),
                ("a.rs", "use crate::b::B;"),
                ("b.rs", "use crate::{c, d};"),
                ("c/mod.rs", "pub use self::other::Sibling;"),
                ("c/inner.rs", text),
                ("c/other.rs", "use super::inner;"),
                ("d.rs", ""),
            ];
            let sources = files.map(|(path, text)| Source {
                path: format!("x/src/{path}"),
                text: text.to_string(),
            });
            assert_eq!(check(&sources), expected.as_slice(), "{text}");
        }
    }
}
