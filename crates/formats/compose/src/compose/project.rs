//! The project name and `extends`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use gantry_model::Name;

use super::keys;
use super::rebase::rebase_service;
use super::scalar::{non_empty_text, text};
use super::sources::{Scope, Sources};
use crate::Options;
use crate::diagnostic::{Sink, Site};
use crate::files::resolve;
use crate::limits::{EXTENDS_DEPTH_MAX, SERVICES_MAX};
use crate::yaml::cursor::Cursor;
use crate::yaml::interpolate::expand_at;
use crate::yaml::merge::merge;
use crate::yaml::tree::{Directive, Node, Value};

/// A directory name is truncated to the maximum length of a [`Name`].
const NAME_LENGTH_MAX: usize = 63;

/// Returns the project name that a directory implies. It may be empty or too long.
#[must_use]
pub fn directory_name(directory: &std::path::Path) -> String {
    normalized(&directory.file_name().unwrap_or_default().to_string_lossy())
}

/// Returns the namespace: from the options, else the last document that has a `name`, else the base directory.
pub(crate) fn project_name(roots: &[Node], options: &Options, sink: &Sink) -> Option<Name> {
    if let Some(name) = &options.project_name {
        return validate_name(name, sink, &Site::default());
    }
    for root in roots.iter().rev() {
        let root = Cursor::root(root, sink);
        let Some(at) = root.get("name") else { continue };
        let written = text(&at)?;
        if written.is_empty() {
            continue;
        }
        let name = expand_at(&at, &written, &options.environment)?;
        // Unlike a name on the command line, this one is corrected, as in Compose.
        let corrected = Some(normalized(&name)).filter(|corrected| !corrected.is_empty());
        return validate_name(&corrected.unwrap_or(name), sink, &at.site());
    }
    if options.is_text {
        let help = "add `name: NAME` at the top of the manifest, or specify a namespace";
        sink.error(&Site::default(), "the project has no name", Some(help.to_string()));
        return None;
    }
    let name = directory_name(&options.base_dir);
    if name.is_empty() {
        let message = format!(
            "cannot derive a project name from directory '{}'",
            options.base_dir.display()
        );
        let help = "add `name: NAME` at the top of the manifest, or specify a name on the command line";
        sink.error(&Site::default(), message, Some(help.to_string()));
        return None;
    }
    Name::new(name.chars().take(NAME_LENGTH_MAX).collect::<String>()).ok()
}

fn validate_name(name: &str, sink: &Sink, site: &Site) -> Option<Name> {
    let valid = normalized(name);
    if valid == name
        && let Ok(name) = Name::new(name)
    {
        return Some(name);
    }
    let help = match Name::new(valid) {
        Ok(valid) => format!("use '{valid}'"),
        Err(_) => "use at most 63 characters from a-z, 0-9, '_' and '-', starting with a letter or digit".to_string(),
    };
    sink.error(site, format!("invalid project name '{name}'"), Some(help));
    None
}

/// Lowercases the text and removes invalid characters, as Compose does for a directory name.
fn normalized(text: &str) -> String {
    let allowed =
        |character: &char| character.is_ascii_lowercase() || character.is_ascii_digit() || "_-".contains(*character);
    let name: String = text.to_lowercase().chars().filter(allowed).collect();
    name.trim_start_matches(['_', '-']).to_string()
}

/// Resolves `extends` in the `services` or the `jobs` of one document. Returns `None` if the result exceeds the size budget.
pub(super) fn resolve_extends(
    root: &mut Node,
    section: &str,
    scope: Scope<'_>,
    sources: &mut Sources<'_>,
) -> Option<()> {
    let sink = sources.sink;
    let plan = chains(root, section, sink);
    let mut done: BTreeMap<String, Node> = BTreeMap::new();
    for (name, base) in plan {
        let foreign = match &base {
            Base::SameFile(_) => None,
            Base::OtherFile { file, service } => {
                let at_root = Cursor::root(root, sink);
                let path = &resolve(file, scope.dir);
                let target = External { path, section, service };
                let parent = at_root.read(section, |services| {
                    services.read(&name, |own| {
                        own.read("extends", |at| external_base(at, target, scope, sources))
                    })
                });
                Some(parent?)
            }
        };
        let services = root.get(section);
        let own_base = |base: &str| {
            done.get(base)
                .or_else(|| services.and_then(|services| services.get(base)))
        };
        let parent = match &base {
            Base::SameFile(base) => own_base(base),
            Base::OtherFile { .. } => foreign.as_ref(),
        };
        let (Some(own), Some(parent)) = (services.and_then(|services| services.get(&name)), parent) else {
            continue;
        };
        if !sources.budget.take(parent.size()) {
            let site = Site {
                place: Some(own.place),
                path: format!("{section}.{name}.extends"),
            };
            sink.error(&site, "the manifest is too large after resolving 'extends'", None);
            return None;
        }
        // A tag on the whole service refers to earlier documents.
        let untagged = Node::new(own.value.clone(), own.place);
        let mut merged = merge(parent.clone(), untagged, &[section, &name], sink);
        merged.remove("extends");
        merged.directive = own.directive;
        done.insert(name, merged);
    }
    for service in root.get_mut(section).map(Node::entries_mut).unwrap_or_default() {
        if let Some(merged) = done.remove(&service.key) {
            service.value = merged;
        }
    }
    Some(())
}

/// A service or job in another file.
#[derive(Clone, Copy)]
struct External<'e> {
    path: &'e Path,
    section: &'e str,
    service: &'e str,
}

/// Returns the word for an entry of `services` or `jobs`.
fn noun(section: &str) -> &str {
    section.trim_end_matches('s')
}

/// Loads a service from another file, with its own `extends` resolved and its paths made absolute.
fn external_base(
    at: &Cursor<'_>,
    External { path, section, service }: External<'_>,
    scope: Scope<'_>,
    sources: &mut Sources<'_>,
) -> Option<Node> {
    let Scope { environment, depth, .. } = scope;
    if depth >= EXTENDS_DEPTH_MAX {
        at.error(format!(
            "'extends' has a cycle or is nested more than {EXTENDS_DEPTH_MAX} deep"
        ));
        return None;
    }
    let documents = sources.open(at, path, environment)?.into_iter();
    let root = documents.reduce(|earlier, later| merge(earlier, later, &[], sources.sink));
    let needed = root.as_ref().map(|root| required_services(root, section, service));
    let Some((mut root, needed)) = root.zip(needed).filter(|(_, needed)| !needed.is_empty()) else {
        at.error(format!(
            "cannot extend {} '{service}': not found in '{}'",
            noun(section),
            path.display()
        ));
        return None;
    };
    keep_services(&mut root, section, &needed);
    let dir: PathBuf = path.parent().map(Path::to_path_buf).unwrap_or_default();
    let inner = Scope {
        dir: &dir,
        environment,
        depth: depth + 1,
    };
    resolve_extends(&mut root, section, inner, sources)?;
    let mut parent = root.get(section)?.get(service)?.clone();
    // Paths that need no change keep their spelling, by which env files are identified.
    if dir != scope.dir {
        rebase_service(&mut parent, &dir);
    }
    Some(parent)
}

/// Returns the service and all services of the same file that it transitively extends. The rest of the file may be
/// invalid.
fn required_services(root: &Node, section: &str, service: &str) -> BTreeSet<String> {
    let mut required_services = BTreeSet::new();
    let mut next = Some(service.to_string());
    while let Some(name) = next.take() {
        let Some(node) = root.get(section).and_then(|services| services.get(&name)) else {
            break;
        };
        if !required_services.insert(name) {
            break;
        }
        let extends = node.get("extends");
        let of_own_file = extends.filter(|extends| extends.get("file").is_none());
        let named = of_own_file.map(|extends| extends.get("service").unwrap_or(extends));
        next = named.and_then(Node::text).map(str::to_string);
    }
    required_services
}

fn keep_services(root: &mut Node, section: &str, kept: &BTreeSet<String>) {
    if let Some(Value::Map(services)) = root.get_mut(section).map(|services| &mut services.value) {
        services.retain(|service| kept.contains(&service.key));
    }
}

/// The service that another service extends.
#[derive(Debug, Clone)]
enum Base {
    /// A service in the same file.
    SameFile(String),
    /// A service in another file.
    OtherFile { file: String, service: String },
}

/// Returns each service with its base, ordered so that bases come first.
fn chains(root: &Node, section: &str, sink: &Sink) -> Vec<(String, Base)> {
    let root = Cursor::root(root, sink);
    let is_readable = |services: &Cursor<'_>| services.is_map() && services.node.entries().len() <= SERVICES_MAX;
    let Some(services) = root.get(section).filter(is_readable) else {
        return Vec::new();
    };
    let mut bases: BTreeMap<String, Base> = BTreeMap::new();
    for service in services.all_entries() {
        let extends = service.get("extends");
        let Some(at) = extends.filter(|at| at.node.directive != Directive::Reset) else {
            continue;
        };
        let Some(base) = base_of(&at) else { continue };
        match &base {
            Base::SameFile(name) if services.get(name).is_none() => {
                let noun = noun(section);
                let help = format!("a {noun} of another file needs 'file'");
                at.error_with(format!("cannot extend {noun} '{name}': not found"), help);
            }
            Base::SameFile(_) | Base::OtherFile { .. } => {
                bases.insert(service.key().to_string(), base);
            }
        }
    }
    let mut order = Vec::new();
    let mut placed = BTreeSet::new();
    for service in services.all_entries() {
        let mut chain = Vec::new();
        let mut current = service.key();
        while let Some(base) = bases.get(current).filter(|_| !placed.contains(current)) {
            if chain.contains(&current) || chain.len() >= EXTENDS_DEPTH_MAX {
                service.error_key(
                    format!("'extends' has a cycle or is nested more than {EXTENDS_DEPTH_MAX} deep"),
                    None,
                );
                return Vec::new();
            }
            chain.push(current);
            match base {
                Base::SameFile(base) => current = base,
                Base::OtherFile { .. } => break,
            }
        }
        for name in chain.into_iter().rev() {
            placed.insert(name.to_string());
            order.push((name.to_string(), bases[name].clone()));
        }
    }
    order
}

fn base_of(at: &Cursor<'_>) -> Option<Base> {
    if !at.is_map() {
        return non_empty_text(at).map(Base::SameFile);
    }
    at.check_keys(keys::EXTENDS);
    let service = at.require("service")?;
    let service = non_empty_text(&service)?;
    match at.get("file") {
        Some(file) => Some(Base::OtherFile {
            file: non_empty_text(&file)?,
            service,
        }),
        None => Some(Base::SameFile(service)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_become_project_names() {
        for (dir, expected) in [
            ("My Shop", "myshop"),
            ("_-a.b", "ab"),
            ("ÄÖ", ""),
            ("web_1-x", "web_1-x"),
        ] {
            assert_eq!(normalized(dir), expected, "{dir}");
        }
    }
}
