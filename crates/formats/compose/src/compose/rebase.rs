//! Makes the relative paths of a manifest from another directory absolute before it is merged, and expands `~`.

use std::path::Path;

use super::WORKLOAD_SECTIONS;
use super::build::is_remote;
use crate::bind_source::rebased;
use crate::files::resolve;
use crate::yaml::tree::{Entry, Node, Value};

/// Makes the paths of a whole manifest absolute.
pub(crate) fn rebase(root: &mut Node, dir: &Path) {
    data_files(root, &|path| absolute(path, dir));
    for volume in values(root, "volumes") {
        let option = |key| volume.get("driver_opts")?.get(key)?.text();
        if volume.get("driver").and_then(Node::text) == Some("local") && option("o") == Some("bind") {
            field(volume, "driver_opts", |options| {
                field(options, "device", |at| text(at, |path| absolute(path, dir)));
            });
        }
    }
    for service in workloads(root) {
        field(service, "build", add_default_context);
        rebase_service(service, dir);
    }
}

/// Replaces a leading `~` in the paths of builds, configs and secrets. Env files and mounts expand it when read.
pub(crate) fn expand_home(root: &mut Node, home: &str) {
    let expand = |path: &str| {
        let rest = path
            .strip_prefix('~')
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        Some(format!("{home}{rest}"))
    };
    data_files(root, &expand);
    workloads(root).for_each(|service| build_paths(service, &expand));
}

/// Returns the replacement of a path, if any.
type Change<'c> = &'c dyn Fn(&str) -> Option<String>;

fn data_files(root: &mut Node, change: Change<'_>) {
    for section in ["configs", "secrets"] {
        for declared in values(root, section) {
            field(declared, "file", |at| text(at, change));
        }
    }
}

fn build_paths(service: &mut Node, change: Change<'_>) {
    field(service, "build", |build| {
        text(build, change);
        field(build, "context", |at| text(at, change));
        for key in ["additional_contexts", "ssh"] {
            field(build, key, |at| change_pairs(at, change));
        }
    });
    field(service, "develop", |develop| {
        field(develop, "watch", |rules| {
            each(rules, |rule| field(rule, "path", |at| text(at, change)));
        });
    });
}

fn add_default_context(build: &mut Node) {
    let has_context = build
        .get("context")
        .and_then(Node::text)
        .is_some_and(|text| !text.is_empty());
    if !has_context {
        build.remove("context");
        if let Value::Map(entries) = &mut build.value {
            entries.push(Entry {
                key: "context".to_string(),
                key_place: build.place,
                value: Node::new(Value::string("."), build.place),
            });
        }
    }
}

/// Makes the paths of one service absolute. As in Compose, a seccomp profile stays relative to the main project.
pub(crate) fn rebase_service(service: &mut Node, dir: &Path) {
    let make_absolute = |path: &str| absolute(path, dir);
    build_paths(service, &make_absolute);
    for key in ["env_file", "label_file"] {
        field(service, key, |files| {
            text(files, make_absolute);
            each(files, |item| {
                text(item, make_absolute);
                field(item, "path", |at| text(at, make_absolute));
            });
        });
    }
    field(service, "pre_start", |steps| {
        each(steps, |step| rebase_service(step, dir))
    });
    field(service, "volumes", |volumes| {
        each(volumes, |item| {
            text(item, |volume| rebase_volume(volume, dir));
            let is_bind =
                matches!(item.get("type"), Some(Node { value: Value::Scalar(kind), .. }) if kind.text == "bind");
            if is_bind {
                field(item, "source", |at| text(at, |source| rebased(source, dir)));
            }
        });
    });
}

/// Returns `None` if the path is not relative.
fn absolute(path: &str, dir: &Path) -> Option<String> {
    let is_reference = is_remote(path) || path.contains("://") || path.starts_with("service:");
    if path.is_empty() || path.starts_with(['/', '~']) || is_reference {
        return None;
    }
    Some(resolve(path, dir).to_string_lossy().into_owned())
}

/// Rebases the source of a short-syntax volume, if it is a path.
fn rebase_volume(volume: &str, dir: &Path) -> Option<String> {
    let (source, rest) = volume.split_once(':')?;
    let source = source.starts_with('.').then(|| rebased(source, dir)).flatten()?;
    Some(format!("{source}:{rest}"))
}

/// Changes the paths of `- NAME=PATH` or `NAME: PATH`.
fn change_pairs(pairs: &mut Node, change: Change<'_>) {
    let is_list = matches!(pairs.value, Value::List(_));
    each(pairs, |item| {
        text(item, |written| {
            if !is_list {
                return change(written);
            }
            let (name, path) = written.split_once('=')?;
            Some(format!("{name}={}", change(path)?))
        });
    });
}

fn text(node: &mut Node, change: impl Fn(&str) -> Option<String>) {
    if let Value::Scalar(scalar) = &mut node.value
        && let Some(changed) = change(&scalar.text)
    {
        scalar.text = changed;
    }
}

fn field(node: &mut Node, key: &str, change: impl FnOnce(&mut Node)) {
    if let Some(value) = node.get_mut(key) {
        change(value);
    }
}

/// Applies `change` to the items of a list or the values of a mapping.
fn each(node: &mut Node, change: impl FnMut(&mut Node)) {
    match &mut node.value {
        Value::List(items) => items.iter_mut().for_each(change),
        Value::Map(entries) => entries.iter_mut().map(|entry| &mut entry.value).for_each(change),
        Value::Null | Value::Scalar(_) => {}
    }
}

/// Returns the services and jobs of a manifest.
pub(super) fn workloads(root: &mut Node) -> impl Iterator<Item = &mut Node> {
    let sections = root.entries_mut().iter_mut();
    sections
        .filter(|section| WORKLOAD_SECTIONS.contains(&section.key.as_str()))
        .flat_map(|section| section.value.entries_mut())
        .map(|entry| &mut entry.value)
}

fn values<'n>(root: &'n mut Node, section: &str) -> impl Iterator<Item = &'n mut Node> + use<'n> {
    let entries = root.get_mut(section).map(Node::entries_mut).unwrap_or_default();
    entries.iter_mut().map(|entry| &mut entry.value)
}
