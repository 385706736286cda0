//! `environment`, `env_file`, `label_file`: variables from the manifest and from files.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::scalar::{boolean, choice, non_empty_text, pairs};
use super::{Context, keys};
use crate::env_file::{Format, Variables, add_env_file};
use crate::files::{Files, resolve_with_home};
use crate::yaml::cursor::Cursor;

const FORMATS: &[(&str, Format)] = &[("raw", Format::Raw), ("dotenv", Format::Compose)];

/// Returns a service's variables: its env files in order, overridden by `environment`.
pub(crate) fn environment(service: &Cursor<'_>, context: &Context<'_>) -> BTreeMap<String, Option<String>> {
    let mut own = BTreeMap::new();
    if let Some(at) = service.get("environment") {
        for (name, value) in pairs(&at) {
            if name.is_empty() || name.contains(['=', '\0']) {
                at.deferring().error(format!("invalid variable name '{name}'"));
            }
            let inherited = context.environment.get(&name).filter(|_| value.is_none());
            let inherited = inherited.and_then(|text| context.charge(&at, text));
            if let Some(text) = inherited {
                context.confidential.add(at.node.place, text);
            }
            own.insert(name, value.or_else(|| inherited.map(str::to_string)));
        }
    }
    let mut from_files = Variables::new();
    if let Some(files) = service.get("env_file") {
        let set = own
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
        let set = set.collect();
        for item in files.items_or_one() {
            if let Some(file) = env_file_item(&item, context) {
                file.add(&item, context.files, &[context.environment, &set], &mut from_files);
            }
        }
        for value in from_files.values() {
            context.confidential.add(files.node.place, value);
        }
    }
    let from_files = from_files.into_iter().map(|(name, value)| (name, Some(value)));
    from_files.chain(own).collect()
}

/// Reads the labels of `label_file`, which `labels` overrides. As in Compose, they can only refer to other labels.
pub(crate) fn label_files(service: &Cursor<'_>, context: &Context<'_>) -> Variables {
    let mut labels = Variables::new();
    if let Some(files) = service.get("label_file") {
        for item in files.items_or_one() {
            let mut added = Variables::new();
            if let Some(file) = named_file(&item, context) {
                file.add(&item, context.files, &[&labels], &mut added);
            }
            labels.append(&mut added);
        }
    }
    labels
}

/// An env file that a manifest refers to.
pub(super) struct EnvFile {
    path: PathBuf,
    format: Format,
    required: bool,
}

impl EnvFile {
    /// Returns a required file in Compose's syntax.
    pub fn new(path: &str, dir: &Path, environment: &Variables) -> Self {
        Self {
            path: resolve_with_home(Path::new(path), dir, environment),
            format: Format::Compose,
            required: true,
        }
    }

    /// Adds the file's variables, as [`add_env_file`] does. Problems are reported at `at`.
    pub fn add(&self, at: &Cursor<'_>, files: &dyn Files, scopes: &[&Variables], variables: &mut Variables) {
        let path = self.path.display();
        match files.read(&self.path) {
            Ok(bytes) => match add_env_file(&bytes, self.format, scopes, variables) {
                Ok(warnings) => warnings
                    .iter()
                    .for_each(|warning| at.warn(format!("'{path}', {warning}"))),
                Err(error) => at.error(format!("'{path}', {error}")),
            },
            Err(error) if !self.required && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => at.error_reading(&self.path, error),
        }
    }
}

fn named_file(at: &Cursor<'_>, context: &Context<'_>) -> Option<EnvFile> {
    let path = non_empty_text(at)?;
    Some(EnvFile::new(&path, &context.options.base_dir, context.environment))
}

fn env_file_item(at: &Cursor<'_>, context: &Context<'_>) -> Option<EnvFile> {
    if !at.is_map() {
        return named_file(at, context);
    }
    at.check_keys(keys::ENV_FILE);
    let required = at.read("required", boolean).unwrap_or(true);
    let format = at.get("format").filter(|format| format.node.text() != Some(""));
    let format = format.and_then(|at| choice(&at, FORMATS)).unwrap_or(Format::Compose);
    if !required && at.node.get("path").is_some_and(|path| path.text() == Some("")) {
        return None;
    }
    let path = at.require("path")?;
    Some(EnvFile {
        format,
        required,
        ..named_file(&path, context)?
    })
}
