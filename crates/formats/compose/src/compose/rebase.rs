//! Makes the relative paths of a manifest from another directory absolute before it is merged.

use std::path::Path;

use super::bind_source::rebased;
use super::build::is_remote;
use crate::files::resolve;
use crate::yaml::tree::{Node, Value};

/// Makes the paths of a whole manifest absolute.
pub(crate) fn rebase(root: &mut Node, dir: &Path) {
    for section in ["configs", "secrets"] {
        for declared in values(root, section) {
            field(declared, "file", |at| text(at, |path| absolute(path, dir)));
        }
    }
    for service in values(root, "services") {
        rebase_service(service, dir);
    }
}

/// Makes the paths of one service absolute.
pub(crate) fn rebase_service(service: &mut Node, dir: &Path) {
    let make_absolute = |path: &str| absolute(path, dir);
    field(service, "build", |build| {
        let has_context = build.get("context").is_some();
        text(build, make_absolute);
        if let (Value::Map(entries), false) = (&mut build.value, has_context) {
            let place = build.place;
            let dir = Value::Scalar(crate::yaml::tree::Scalar {
                text: dir.to_string_lossy().into_owned(),
                plain: false,
            });
            entries.push(crate::yaml::tree::Entry {
                key: "context".to_string(),
                key_place: place,
                value: Node::new(dir, place),
            });
        } else {
            field(build, "context", |at| text(at, make_absolute));
        }
        field(build, "additional_contexts", |at| {
            each(at, |item| text(item, |path| rebase_value(path, '=', make_absolute)));
        });
    });
    for key in ["env_file", "label_file"] {
        field(service, key, |files| {
            text(files, make_absolute);
            each(files, |item| {
                text(item, make_absolute);
                field(item, "path", |at| text(at, make_absolute));
            });
        });
    }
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
    field(service, "extends", |extends| {
        field(extends, "file", |at| text(at, make_absolute))
    });
    field(service, "security_opt", |options| {
        each(options, |item| {
            text(item, |option| {
                let profile = option
                    .strip_prefix("seccomp")
                    .and_then(|rest| rest.strip_prefix([':', '=']));
                match profile {
                    Some(file) if file != "unconfined" => Some(format!("seccomp:{}", absolute(file, dir)?)),
                    Some(_) | None => None,
                }
            });
        });
    });
}

/// Returns `None` if the path is not relative.
fn absolute(path: &str, dir: &Path) -> Option<String> {
    if path.is_empty() || path.starts_with(['/', '~']) || is_remote(path) {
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

/// Rebases `NAME=PATH`, or a bare path as in the mapping form.
fn rebase_value(text: &str, separator: char, make_absolute: impl Fn(&str) -> Option<String>) -> Option<String> {
    match text.split_once(separator) {
        Some((name, path)) => make_absolute(path).map(|path| format!("{name}{separator}{path}")),
        None => make_absolute(text),
    }
}

fn text(node: &mut Node, change: impl Fn(&str) -> Option<String>) {
    if let Value::Scalar(scalar) = &mut node.value
        && let Some(changed) = change(&scalar.text)
    {
        scalar.text = changed;
    }
}

fn field(node: &mut Node, key: &str, change: impl FnOnce(&mut Node)) {
    if let Value::Map(entries) = &mut node.value
        && let Some(entry) = entries.iter_mut().find(|entry| entry.key == key)
    {
        change(&mut entry.value);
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

fn values<'n>(root: &'n mut Node, section: &str) -> Vec<&'n mut Node> {
    let Value::Map(entries) = &mut root.value else {
        return Vec::new();
    };
    match entries
        .iter_mut()
        .find(|entry| entry.key == section)
        .map(|entry| &mut entry.value.value)
    {
        Some(Value::Map(declared)) => declared.iter_mut().map(|entry| &mut entry.value).collect(),
        Some(Value::Null | Value::Scalar(_) | Value::List(_)) | None => Vec::new(),
    }
}
