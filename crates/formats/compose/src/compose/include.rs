//! `include`: merges other projects into this one, each with its own directory and variables.

use std::path::{Path, PathBuf};

use super::build::is_remote;
use super::rebase::rebase;
use super::scalar::{non_empty_text, texts};
use super::sources::{Environment, Sources};
use super::{keys, resolve_extends};
use crate::env_file::env_file;
use crate::files::resolve;
use crate::limits::INCLUDE_DEPTH_MAX;
use crate::yaml::cursor::Cursor;
use crate::yaml::merge::{drop_resets, merge};
use crate::yaml::tree::{Entry, Node, Value};

/// The sections imported from an included project.
const SECTIONS: [&str; 5] = ["services", "networks", "volumes", "configs", "secrets"];

/// One entry of `include`.
struct IncludeEntry {
    paths: Vec<PathBuf>,
    dir: PathBuf,
    env_files: Option<Vec<PathBuf>>,
}

/// Merges the included projects into the tree, reporting any that cannot be read.
pub(crate) fn include(root: &mut Node, dir: &Path, environment: &Environment, sources: &mut Sources<'_>) {
    include_nested(root, dir, environment, sources, 0);
}

fn include_nested(root: &mut Node, dir: &Path, environment: &Environment, sources: &mut Sources<'_>, depth: usize) {
    let mut imported = Vec::new();
    let at_root = Cursor::root(root, sources.sink);
    if let Some(list) = at_root.get("include") {
        for item in list.items() {
            if depth >= INCLUDE_DEPTH_MAX {
                item.error(format!(
                    "include cycle, or includes nested more than {INCLUDE_DEPTH_MAX} deep"
                ));
                break;
            }
            if let Some(included) = included(&item, dir) {
                imported.extend(project(&item, &included, environment, sources, depth));
            }
        }
    }
    let Value::Map(entries) = &mut root.value else { return };
    entries.retain(|entry| entry.key != "include");
    for project in imported {
        import(entries, project, sources);
    }
}

fn included(at: &Cursor<'_>, dir: &Path) -> Option<IncludeEntry> {
    let (paths, own_dir, env_files) = if at.is_map() {
        at.check_keys(keys::INCLUDE);
        let Some(paths) = at.read("path", texts) else {
            at.error("'path' is missing");
            return None;
        };
        (
            paths,
            at.read("project_directory", non_empty_text),
            at.read("env_file", texts),
        )
    } else {
        (vec![non_empty_text(at)?], None, None)
    };
    if let Some(remote) = paths.iter().find(|path| is_remote(path) || path.starts_with("oci:")) {
        at.error_with(
            format!("'{remote}' is not a local file"),
            "download it first, and include the local file",
        );
        return None;
    }
    let paths: Vec<PathBuf> = paths.iter().map(|path| resolve(path, dir)).collect();
    let first_parent = || paths.first().and_then(|path| path.parent()).map(Path::to_path_buf);
    let own_dir = own_dir.map(|own| resolve(&own, dir)).or_else(first_parent)?;
    let env_files = env_files.map(|files| files.iter().map(|file| resolve(file, dir)).collect());
    Some(IncludeEntry {
        paths,
        dir: own_dir,
        env_files,
    })
}

/// Loads an included project, with its paths made absolute.
fn project(
    at: &Cursor<'_>,
    included: &IncludeEntry,
    environment: &Environment,
    sources: &mut Sources<'_>,
    depth: usize,
) -> Option<Node> {
    let environment = variables(at, included, environment, sources)?;
    let mut tree: Option<Node> = None;
    for path in &included.paths {
        let root = sources.open(at, path, &environment)?;
        tree = Some(match tree {
            Some(earlier) => merge(earlier, root),
            None => root,
        });
    }
    let mut tree = tree?;
    Cursor::root(&tree, sources.sink).check_keys(keys::TOP);
    include_nested(&mut tree, &included.dir, &environment, sources, depth + 1);
    resolve_extends(&mut tree, &included.dir, &environment, sources)?;
    drop_resets(&mut tree);
    rebase(&mut tree, &included.dir);
    Some(tree)
}

/// Returns the variables of the included project's env file, overridden by those of the including project.
fn variables(
    at: &Cursor<'_>,
    included: &IncludeEntry,
    outer: &Environment,
    sources: &Sources<'_>,
) -> Option<Environment> {
    let default_files = vec![included.dir.join(".env")];
    let (paths, required) = match &included.env_files {
        Some(paths) => (paths, true),
        None => (&default_files, false),
    };
    let mut environment = Environment::new();
    for path in paths {
        let bytes = match sources.files.read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => continue,
            Err(error) => {
                at.error(format!("failed to read '{}': {error}", path.display()));
                return None;
            }
        };
        match env_file(&String::from_utf8_lossy(&bytes), outer) {
            Ok(variables) => environment.extend(variables.into_iter().filter_map(|(key, value)| Some((key, value?)))),
            Err(error) => {
                at.error(format!("'{}', {error}", path.display()));
                return None;
            }
        }
    }
    environment.extend(outer.iter().map(|(key, value)| (key.clone(), value.clone())));
    Some(environment)
}

/// Adds the project's declarations. A name declared in both projects must have the same definition.
fn import(entries: &mut Vec<Entry>, project: Node, sources: &Sources<'_>) {
    let Value::Map(imported) = project.value else { return };
    for section in imported
        .into_iter()
        .filter(|entry| SECTIONS.contains(&entry.key.as_str()))
    {
        let Some(own) = entries.iter_mut().find(|entry| entry.key == section.key) else {
            entries.push(section);
            continue;
        };
        match (&mut own.value.value, section.value.value) {
            (Value::Map(own), Value::Map(declared)) => {
                for entry in declared {
                    import_one(own, entry, &section.key, sources);
                }
            }
            (own @ Value::Null, declared) => *own = declared,
            (_, _) => {}
        }
    }
}

fn import_one(own: &mut Vec<Entry>, entry: Entry, section: &str, sources: &Sources<'_>) {
    let Some(known) = own.iter().find(|known| known.key == entry.key) else {
        own.push(entry);
        return;
    };
    if !same(&known.value, &entry.value) {
        let site = crate::diagnostic::Site {
            place: Some(known.key_place),
            path: format!("{section}.{}", known.key),
        };
        let help = "rename one of them, or override the included one in another file given with -f";
        let message = format!("'{}' is already declared by an included file", known.key);
        sources.sink.error(&site, message, Some(help.to_string()));
    }
}

/// Returns whether two values are equal, ignoring their locations.
fn same(left: &Node, right: &Node) -> bool {
    match (&left.value, &right.value) {
        (Value::Null, Value::Null) => true,
        (Value::Scalar(left), Value::Scalar(right)) => left.text == right.text,
        (Value::List(left), Value::List(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| same(left, right))
        }
        (Value::Map(entries), Value::Map(others)) => {
            let found = |entry: &Entry| right.get(&entry.key).is_some_and(|other| same(&entry.value, other));
            entries.len() == others.len() && entries.iter().all(found)
        }
        (Value::Null | Value::Scalar(_) | Value::List(_) | Value::Map(_), _) => false,
    }
}
