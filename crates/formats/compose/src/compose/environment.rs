//! `environment`, `env_file`, `label_file`: variables from the manifest and from files.

use std::collections::BTreeMap;

use super::scalar::{boolean, choice, non_empty_text, pairs};
use super::{Context, keys};
use crate::env_file::{env_file, raw_env_file};
use crate::files::resolve;
use crate::yaml::cursor::Cursor;

type Variables = BTreeMap<String, Option<String>>;

/// Returns a service's variables: its env files in order, overridden by `environment`.
pub(crate) fn environment(service: &Cursor<'_>, context: &Context<'_>) -> Variables {
    let mut variables = Variables::new();
    if let Some(files) = service.get("env_file") {
        for item in files.items_or_one() {
            variables.extend(env_file_item(&item, context));
        }
    }
    if let Some(own) = service.get("environment") {
        for (name, value) in pairs(&own) {
            if name.is_empty() || name.contains(['=', '\0']) {
                own.error(format!("invalid variable name '{name}'"));
                continue;
            }
            let value = value.or_else(|| context.environment.get(&name).cloned());
            variables.insert(name, value);
        }
    }
    variables
}

/// Reads the labels of `label_file`, which `labels` overrides.
pub(crate) fn label_files(service: &Cursor<'_>, context: &Context<'_>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    if let Some(files) = service.get("label_file") {
        for item in files.items_or_one() {
            let variables = non_empty_text(&item).map(|path| read_env(&item, &path, Format::Compose, true, context));
            let variables = variables.unwrap_or_default().into_iter();
            labels.extend(variables.map(|(key, value)| (key, value.unwrap_or_default())));
        }
    }
    labels
}

#[derive(Debug, Clone, Copy)]
enum Format {
    Compose,
    Raw,
}

fn env_file_item(at: &Cursor<'_>, context: &Context<'_>) -> Variables {
    if !at.is_map() {
        let path = non_empty_text(at);
        return path
            .map(|path| read_env(at, &path, Format::Compose, true, context))
            .unwrap_or_default();
    }
    at.check_keys(keys::ENV_FILE);
    let required = at.read("required", boolean).unwrap_or(true);
    let format = at
        .read("format", |at| choice(at, &[("raw", Format::Raw)]))
        .unwrap_or(Format::Compose);
    let Some(path) = at.get("path") else {
        at.error("'path' is missing");
        return Variables::new();
    };
    let text = non_empty_text(&path);
    text.map(|text| read_env(&path, &text, format, required, context))
        .unwrap_or_default()
}

fn read_env(at: &Cursor<'_>, path: &str, format: Format, required: bool, context: &Context<'_>) -> Variables {
    let path = resolve(path, &context.options.base_dir);
    let bytes = match context.files.read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => return Variables::new(),
        Err(error) => {
            at.error(format!("failed to read '{}': {error}", path.display()));
            return Variables::new();
        }
    };
    let Ok(text) = String::from_utf8(bytes) else {
        at.error(format!("'{}' is not valid UTF-8", path.display()));
        return Variables::new();
    };
    let variables = match format {
        Format::Raw => Ok(raw_env_file(&text, context.environment)),
        Format::Compose => env_file(&text, context.environment),
    };
    variables.unwrap_or_else(|error| {
        at.error(format!("'{}', {error}", path.display()));
        Variables::new()
    })
}
