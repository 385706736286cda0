//! Merges the documents of a project, each with the projects that it includes and the services that it extends.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::build::is_remote;
use super::environment::EnvFile;
use super::project::resolve_extends;
use super::rebase::{rebase, workloads};
use super::scalar::{non_empty_text, texts};
use super::sources::{Scope, Sources};
use super::{WORKLOAD_SECTIONS, keys};
use crate::diagnostic::{Sink, Site};
use crate::env_file::Variables;
use crate::files::resolve;
use crate::limits::{INCLUDE_DEPTH_MAX, VALUE_BYTES};
use crate::yaml::cursor::Cursor;
use crate::yaml::merge::{apply_tags, merge};
use crate::yaml::tree::{Directive, Entry, Node, Value};

/// The sections imported from an included project.
const SECTIONS: [&str; 7] = [
    "services", "jobs", "networks", "volumes", "configs", "secrets", "models",
];

/// One entry of `include`.
struct IncludeEntry {
    paths: Vec<PathBuf>,
    dir: PathBuf,
    env_files: Vec<EnvFile>,
}

/// Merges documents in order. Returns `None` if there are none, or if `extends` cannot be resolved.
pub(crate) fn merge_documents(documents: Vec<Node>, scope: Scope<'_>, sources: &mut Sources<'_>) -> Option<Node> {
    let mut tree = None;
    for mut root in documents {
        include(&mut root, scope, sources);
        for section in WORKLOAD_SECTIONS {
            resolve_extends(&mut root, section, Scope { depth: 0, ..scope }, sources)?;
        }
        tree = Some(match tree {
            Some(earlier) => merge(earlier, root, &[], sources.sink),
            None => root,
        });
    }
    let mut tree = tree?;
    apply_tags(&mut tree);
    Some(tree)
}

/// Merges the included projects into a document, reporting any that cannot be read.
fn include(root: &mut Node, scope: Scope<'_>, sources: &mut Sources<'_>) {
    let mut imported = Vec::new();
    let at_root = Cursor::root(root, sources.sink);
    let list = at_root.get("include");
    if let Some(list) = list.filter(|list| list.node.directive != Directive::Reset) {
        for item in list.items() {
            if scope.depth >= INCLUDE_DEPTH_MAX {
                item.error(format!(
                    "include cycle, or includes nested more than {INCLUDE_DEPTH_MAX} deep"
                ));
                break;
            }
            if let Some(included) = included(&item, scope, sources) {
                imported.extend(project(&item, &included, scope, sources));
            }
        }
    }
    root.remove("include");
    let Value::Map(entries) = &mut root.value else { return };
    for project in imported {
        import(entries, project, sources.sink);
    }
}

fn included(at: &Cursor<'_>, scope: Scope<'_>, sources: &Sources<'_>) -> Option<IncludeEntry> {
    let (paths, own_dir, env_files) = if at.is_map() {
        at.check_keys(keys::INCLUDE);
        let Some(paths) = at.read("path", texts) else {
            at.error("'path' is missing");
            return None;
        };
        (
            paths,
            at.read("project_directory", non_empty_text),
            at.read("env_file", texts).unwrap_or_default(),
        )
    } else {
        (vec![non_empty_text(at)?], None, Vec::new())
    };
    if let Some(remote) = paths.iter().find(|path| is_remote(path) || path.starts_with("oci:")) {
        at.error_with(
            format!("'{remote}' is not a local file"),
            "download it first, and include the local file",
        );
        return None;
    }
    let paths: Vec<PathBuf> = paths.iter().map(|path| resolve(path, scope.dir)).collect();
    let first_parent = || paths.first().and_then(|path| path.parent()).map(Path::to_path_buf);
    let own_dir = own_dir.map(|own| resolve(&own, scope.dir)).or_else(first_parent)?;
    let env_files = if env_files.is_empty() && sources.files.is_file(&own_dir.join(".env")) {
        vec![EnvFile::new(".env", &own_dir, scope.environment)]
    } else {
        let paths = env_files.iter().filter(|path| *path != "/dev/null");
        paths
            .map(|path| EnvFile::new(path, scope.dir, scope.environment))
            .collect()
    };
    Some(IncludeEntry {
        paths,
        dir: own_dir,
        env_files,
    })
}

/// Loads an included project, with its paths made absolute.
fn project(at: &Cursor<'_>, included: &IncludeEntry, outer: Scope<'_>, sources: &mut Sources<'_>) -> Option<Node> {
    let mut own = Variables::new();
    for file in &included.env_files {
        file.add(at, sources.files, &[outer.environment], &mut own);
    }
    own.retain(|name, _| !outer.environment.contains_key(name));
    let mut environment = outer.environment.clone();
    environment.extend(own.clone());
    let mut documents = Vec::new();
    for path in &included.paths {
        documents.extend(sources.open(at, path, &environment)?);
    }
    let scope = Scope {
        dir: &included.dir,
        environment: &environment,
        depth: outer.depth + 1,
    };
    let mut tree = merge_documents(documents, scope, sources)?;
    Cursor::root(&tree, sources.sink).check_keys(keys::TOP);
    rebase(&mut tree, &included.dir);
    if !resolve_variables(&mut tree, &own, sources) {
        at.error("the manifest is too large after resolving the variables of the included project");
    }
    Some(tree)
}

/// Resolves the uses of variables that only the included project has: `- NAME` in `environment`, and the `environment`
/// of configs and secrets. Returns false if the result exceeds the size budget.
fn resolve_variables(tree: &mut Node, variables: &Variables, sources: &mut Sources<'_>) -> bool {
    for service in workloads(tree) {
        let Some(Value::List(items)) = service.get_mut("environment").map(|list| &mut list.value) else {
            continue;
        };
        for item in items {
            if let Some((name, value)) = item.text().and_then(|name| variables.get_key_value(name)) {
                sources.confidential.add(item.place, value);
                item.value = Value::string(&format!("{name}={value}"));
                if !sources.budget.take(item.size()) {
                    return false;
                }
            }
        }
    }
    for section in ["configs", "secrets"] {
        for declared in tree.get(section).map(Node::entries).unwrap_or_default() {
            let name = declared.value.get("environment").and_then(Node::text);
            if let Some((name, value)) = name.and_then(|name| variables.get_key_value(name)) {
                if !sources.budget.take(value.len() / VALUE_BYTES) {
                    return false;
                }
                let key = (declared.key.clone(), name.clone());
                sources.included_variables.entry(key).or_insert_with(|| value.clone());
            }
        }
    }
    true
}

/// Adds the project's declarations. What is already declared overrides them, as a later file would.
fn import(entries: &mut Vec<Entry>, project: Node, sink: &Sink) {
    let Value::Map(imported) = project.value else { return };
    for section in imported {
        if !SECTIONS.contains(&section.key.as_str()) {
            continue;
        }
        let Some(own) = entries.iter_mut().find(|entry| entry.key == section.key) else {
            entries.push(section);
            continue;
        };
        match (&mut own.value.value, section.value.value) {
            (Value::Map(own), Value::Map(declared)) => import_section(own, declared, &section.key, sink),
            (own @ Value::Null, declared) => *own = declared,
            (_, Value::Null) | (Value::Scalar(_) | Value::List(_), _) => {}
            // Its reader reports the invalid section.
            (_, invalid) => own.value = Node::new(invalid, section.value.place),
        }
    }
}

fn import_section(own: &mut Vec<Entry>, declared: Vec<Entry>, section: &str, sink: &Sink) {
    let positions: BTreeMap<String, usize> = own.iter().map(|entry| entry.key.clone()).zip(0..).collect();
    for entry in declared {
        let Some(position) = positions.get(&entry.key) else {
            own.push(entry);
            continue;
        };
        let known = &mut own[*position];
        if known.value.directive != Directive::None {
            let site = Site {
                place: Some(known.key_place),
                path: format!("{section}.{}", known.key),
            };
            let message = format!(
                "the included '{}' is discarded, but Docker Compose ignores this tag",
                known.key
            );
            sink.warn(&site, message, Some("move the tag to an override file".to_string()));
        }
        known.value = merge(entry.value, known.value.take(), &[section, &entry.key], sink);
    }
}
