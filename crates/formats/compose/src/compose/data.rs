//! Configs and secrets: their top-level content and their mounts in services.
//!
//! **Invariant:** content never appears in a diagnostic. Messages point at keys instead.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{DataItems, DataKind, DataMount, DataSpec};
use gantry_model::{Bytes64, Name};

use super::network::shared;
use super::scalar::{boolean, file_mode, integer, key_name, labels, name, non_empty_text, text, to_name};
use super::{Context, keys};
use crate::files::resolve;
use crate::yaml::cursor::Cursor;

/// The default file mode, as in Swarm.
const MODE_DEFAULT: u32 = 0o444;

/// The directory in which secrets are mounted, as in Swarm.
const SECRETS_DIR: &str = "/run/secrets";

/// Config or secret. Both are read the same way.
pub(crate) type Kind = DataKind;

const fn key_of(kind: Kind) -> &'static str {
    match kind {
        Kind::Config => "configs",
        Kind::Secret => "secrets",
    }
}

const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Config => "config",
        Kind::Secret => "secret",
    }
}

/// Returns the declared names.
pub(crate) fn names(at: &Cursor<'_>) -> BTreeSet<Name> {
    at.all_entries().iter().filter_map(key_name).collect()
}

/// Validates all declarations and reads the content of those that a service uses. Unused ones are omitted, because
/// their files may be missing.
pub(crate) fn contents(root: &Cursor<'_>, kind: Kind, context: &Context<'_>) -> BTreeMap<Name, DataSpec> {
    let Some(declared) = root.get(key_of(kind)) else {
        return BTreeMap::new();
    };
    let used = context.used.borrow();
    let read = |entry: &Cursor<'_>| {
        let name = to_name(entry.key()).ok()?;
        let table = match kind {
            Kind::Config => keys::CONFIG,
            Kind::Secret => keys::SECRET,
        };
        entry.check_keys(table);
        let (external, shared_name) = shared(entry, &name, &context.namespace);
        let is_used = used.contains(&(kind, name.clone()));
        let content = content(entry, kind, external, is_used.then_some(context))?;
        if !is_used {
            return None;
        }
        let labels = entry.read("labels", labels).unwrap_or_default();
        let spec = DataSpec {
            content,
            shared_name,
            labels,
        };
        Some((name, spec))
    };
    declared.all_entries().iter().filter_map(read).collect()
}

/// Reads the content of the config that `at` names, for a setting that stores its own copy.
pub(super) fn config_text(at: &Cursor<'_>, context: &Context<'_>) -> Option<String> {
    let source = name(at)?;
    let known = &context.configs;
    if !Context::check_declared(at, "config", &source, known.contains(&source), known.iter()) {
        return None;
    }
    let root = at.top();
    let declared = root.get("configs")?;
    let entries = declared.all_entries();
    let entry = entries
        .iter()
        .find(|entry| to_name(entry.key()).is_ok_and(|own| own == source))?;
    let (is_external, _) = shared(entry, &source, &context.namespace);
    if is_external {
        at.error_with(
            format!("config '{source}' is external, but its content is needed here"),
            "give it a `file` or `content`",
        );
        return None;
    }
    if super::confidential::refers_to_variables(entry.node, context) {
        at.error_with(
            format!("config '{source}' is confidential because it uses variables, but every viewer could read it here"),
            "give it a `file`, or `content` without variables: $$ is a literal $",
        );
        return None;
    }
    let bytes = content(entry, Kind::Config, false, Some(context))??;
    let Ok(text) = String::from_utf8(bytes.0) else {
        at.error_with(format!("config '{source}' is not valid UTF-8"), "convert the file");
        return None;
    };
    context.charge(at, &text)?;
    Some(text)
}

/// Reads the content from its single source. `None` is an error. `Some(None)` means that the content is external, not
/// needed, or reported as unavailable.
fn content(at: &Cursor<'_>, kind: Kind, external: bool, context: Option<&Context<'_>>) -> Option<Option<Bytes64>> {
    let sources: Vec<&str> = ["file", "content", "environment"]
        .into_iter()
        .filter(|key| at.get(key).is_some())
        .collect();
    match (sources.as_slice(), external) {
        ([], true) | ([_], false) => {}
        ([source], true) => {
            at.get(source)?
                .warn_ignored(&format!("the {} is external", kind_name(kind)));
            return Some(None);
        }
        ([], false) => {
            at.error_key(
                format!("the {} has no content", kind_name(kind)),
                Some("specify one of: file, content, environment, external".to_string()),
            );
            return None;
        }
        (_, _) => {
            at.error_key(
                format!("the {} has more than one content source", kind_name(kind)),
                None,
            );
            return None;
        }
    }
    let Some(context) = context else { return Some(None) };
    let bytes = match sources.as_slice() {
        ["file"] => at.read("file", |at| file(&at.deferring(), context)),
        ["environment"] => at.read("environment", |name| variable(name, at.key(), context)),
        ["content"] => at.read("content", text).map(String::into_bytes),
        _ => return Some(None),
    };
    let Some(bytes) = bytes else { return Some(None) };
    if bytes.len() > DataKind::BYTES_MAX {
        let message = format!(
            "the {} is {} bytes, which exceeds the limit of {}",
            kind_name(kind),
            bytes.len(),
            DataKind::BYTES_MAX
        );
        let help = "put large files into the image or a volume".to_string();
        at.deferring().error_key(message, Some(help));
        return Some(None);
    }
    Some(Some(Bytes64(bytes)))
}

fn file(at: &Cursor<'_>, context: &Context<'_>) -> Option<Vec<u8>> {
    let path = resolve(&non_empty_text(at)?, &context.options.base_dir);
    match context.files.read(&path) {
        Ok(bytes) => Some(bytes),
        Err(error) => {
            at.error_reading(&path, error);
            None
        }
    }
}

fn variable(at: &Cursor<'_>, owner: &str, context: &Context<'_>) -> Option<Vec<u8>> {
    let name = non_empty_text(at)?;
    let included = context.included_variables.get(&(owner.to_string(), name.clone()));
    let value = context.environment.get(&name).or(included);
    if value.is_none() {
        at.deferring().error(format!("variable '{name}' is not set"));
    }
    context.charge(at, value?).map(|value| value.as_bytes().to_vec())
}

/// Reads the configs or secrets mounted in a service.
pub(crate) fn data_mounts(service: &Cursor<'_>, kind: Kind, context: &Context<'_>) -> Vec<DataMount> {
    let Some(list) = service.get(key_of(kind)) else {
        return Vec::new();
    };
    let mut mounts: Vec<DataMount> = Vec::new();
    for item in list.items() {
        let mount = if item.is_map() {
            long(&item, kind)
        } else {
            short(&item, kind)
        };
        let Some((mount, declared_by)) = mount else { continue };
        let known = match kind {
            Kind::Config => &context.configs,
            Kind::Secret => &context.secrets,
        };
        let source_at = item.get(declared_by).unwrap_or(item);
        if !Context::check_declared(
            &source_at,
            kind_name(kind),
            &mount.source,
            known.contains(&mount.source),
            known.iter(),
        ) {
            continue;
        }
        if mounts.iter().any(|other| other.target == mount.target) {
            item.error(format!(
                "a {} is already mounted at '{}'",
                kind_name(kind),
                mount.target
            ));
            continue;
        }
        context.used.borrow_mut().insert((kind, mount.source.clone()));
        mounts.push(mount);
    }
    mounts
}

fn short(at: &Cursor<'_>, kind: Kind) -> Option<(DataMount, &'static str)> {
    let source = name(at)?;
    let target = target(kind, &text(at)?);
    Some((mount(source, target), ""))
}

fn long(at: &Cursor<'_>, kind: Kind) -> Option<(DataMount, &'static str)> {
    at.check_keys(keys::DATA_MOUNT);
    let source_at = at.require("source")?;
    let source = name(&source_at)?;
    let given = at.read("target", non_empty_text).or_else(|| text(&source_at))?;
    let mut mount = mount(source, target(kind, &given));
    let id = |at: &Cursor<'_>| u32::try_from(integer(at, 0, i64::from(u32::MAX))?).ok();
    mount.uid = at.read("uid", id).unwrap_or(0);
    mount.gid = at.read("gid", id).unwrap_or(0);
    mount.mode = at.read("mode", file_mode).unwrap_or(MODE_DEFAULT);
    mount.items = at.read("x-gantry", items).unwrap_or_default();
    Some((mount, "source"))
}

/// `x-gantry: {key: NAME}` or `x-gantry: {directory: true}`.
fn items(at: &Cursor<'_>) -> Option<DataItems> {
    at.check_keys(keys::X_GANTRY_DATA_MOUNT);
    match (
        at.read("key", non_empty_text),
        at.read("directory", boolean).unwrap_or(false),
    ) {
        (Some(_), true) => {
            at.error_with(
                "a mount selects one key or the whole directory",
                "remove 'key' or 'directory'",
            );
            None
        }
        (Some(key), false) => Some(DataItems::Key(key)),
        (None, true) => Some(DataItems::Directory),
        (None, false) => None,
    }
}

fn mount(source: Name, target: String) -> DataMount {
    DataMount {
        source,
        id: None,
        target,
        uid: 0,
        gid: 0,
        mode: MODE_DEFAULT,
        items: DataItems::Single,
    }
}

/// Resolves a relative target against the default directory of its kind.
pub(super) fn target(kind: Kind, given: &str) -> String {
    match kind {
        _ if given.starts_with('/') => given.to_string(),
        Kind::Config => format!("/{given}"),
        Kind::Secret => format!("{SECRETS_DIR}/{given}"),
    }
}

/// Returns the name in the namespace of the secret that the manifest calls `key`.
pub(super) fn stored_secret_name(root: &Cursor<'_>, key: Name, context: &Context<'_>) -> Name {
    let stored = root.read("secrets", |secrets| {
        let entries = secrets.all_entries();
        let entry = entries
            .iter()
            .find(|entry| to_name(entry.key()).is_ok_and(|own| own == key))?;
        shared(entry, &key, &context.namespace).1
    });
    stored.unwrap_or(key)
}
