//! `volumes` of services and of the top level, and `tmpfs`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gantry_model::Name;
use gantry_model::spec::{
    ImageMount, Mount, MountKind, Propagation, ServiceSpec, TMPFS_HINT, VOLUME_SLOT, VolumeDevice, VolumeOptionError,
    VolumeSpec,
};
use gantry_model::validate::{MountTargets, volume_subpath};

use super::scalar::{boolean, choice, file_mode, key_name, labels, non_empty_items, non_empty_text, size, to_name};
use super::{Context, keys, network};
use crate::bind_source;
use crate::files::resolve;
use crate::yaml::cursor::Cursor;

/// What `use_api_socket` mounts. Docker Compose also copies the user's registry credentials, for which a replica's socket has no use.
const API_SOCKET: &str = "/var/run/docker.sock";

const PROPAGATIONS: &[(&str, Propagation)] = &[
    ("rprivate", Propagation::Rprivate),
    ("private", Propagation::Private),
    ("rshared", Propagation::Rshared),
    ("shared", Propagation::Shared),
    ("rslave", Propagation::Rslave),
    ("slave", Propagation::Slave),
];

/// The top level's `volumes`.
pub(crate) fn volumes(at: &Cursor<'_>, namespace: &Name) -> BTreeMap<Name, VolumeSpec> {
    let volume = |entry: &Cursor<'_>| {
        let key = key_name(entry)?;
        entry.check_keys(keys::VOLUME);
        let (external, mut shared_name) = network::shared(entry, &key, namespace);
        if lacks_name(entry) {
            // Of all names that it may have, `down --volumes` could remove only this one.
            shared_name = Name::new(format!("{namespace}_{key}")).ok();
        }
        let spec = VolumeSpec {
            shared_name,
            external,
            per_slot: per_slot(entry, external),
            device: entry.read("driver_opts", |options| device(options).ok()?),
            labels: entry.read("labels", labels).unwrap_or_default(),
        };
        Some((key, spec))
    };
    at.all_entries().iter().filter_map(volume).collect()
}

/// Returns whether an external volume has an empty `name`. Its key may be the name of another volume.
fn lacks_name(volume: &Cursor<'_>) -> bool {
    network::is_external(volume) && volume.node.get("name").is_some_and(|name| name.text() == Some(""))
}

/// Reads a filesystem to mount as the volume, as with Docker's `local` driver.
fn device(options: &Cursor<'_>) -> Result<Option<VolumeDevice>, VolumeOptionError> {
    let options = labels(options).unwrap_or_default().into_iter();
    VolumeDevice::from_options(&options.filter(|(_, value)| !value.is_empty()).collect())
}

/// Rejects a mounted volume whose storage cannot be provided, because its data would end up on a node's disk.
pub(crate) fn check_storage(root: &Cursor<'_>, services: &BTreeMap<Name, ServiceSpec>) {
    let Some(declared) = root.get("volumes") else { return };
    let containers = services.values().flat_map(ServiceSpec::containers);
    let used: BTreeSet<&Name> = containers
        .flat_map(|container| &container.mounts)
        .filter_map(|mount| match &mount.kind {
            MountKind::Volume { name, .. } => name.as_ref(),
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
        })
        .collect();
    for entry in declared.all_entries() {
        if !to_name(entry.key()).is_ok_and(|key| used.contains(&key)) {
            continue;
        }
        let entry = entry.deferring();
        if lacks_name(&entry) {
            entry.error_with("the external volume's name is empty", "check for an unset variable");
        }
        if let Some(driver) = entry.get("driver")
            && let Some(text) = non_empty_text(&driver).filter(|text| text != "local")
        {
            driver.error_with(
                format!("volume driver '{text}' is not supported yet"),
                "use 'local', or a bind mount",
            );
        } else if let Some(options) = entry.get("driver_opts") {
            match device(&options) {
                Ok(Some(_)) if network::is_external(&entry) => options.error_with(
                    "an external volume cannot have 'driver_opts'",
                    "remove 'driver_opts' or 'external'",
                ),
                Ok(_) => {}
                Err(error) => options.error_with(error.to_string(), error.hint()),
            }
        }
    }
}

/// `x-gantry: {per_slot: true}`.
fn per_slot(volume: &Cursor<'_>, external: bool) -> bool {
    let read = |extension: &Cursor<'_>| {
        extension.check_keys(keys::X_GANTRY_VOLUME);
        extension.read("per_slot", |at| {
            let requested = boolean(at)?;
            if requested && external {
                at.error_with(
                    "an external volume cannot be per-slot",
                    "remove 'per_slot' or 'external'",
                );
            }
            Some(requested)
        })
    };
    volume.read("x-gantry", read).unwrap_or(false)
}

/// Reads all mounts of a service: `volumes`, then `tmpfs`. Targets must be unique.
pub(crate) fn mounts(service: &Cursor<'_>, context: &Context<'_>) -> Vec<Mount> {
    let mut mounts: Vec<Mount> = Vec::new();
    let mut targets = MountTargets::default();
    let mut add = |item: &Cursor<'_>, mount: Option<Mount>| {
        let Some(mount) = mount else { return };
        if let Err(violations) = targets.add(&mount.target) {
            item.deferring().error(violations.to_string());
        }
        mounts.push(mount);
    };
    if let Some(list) = service.get("volumes") {
        for item in list.items() {
            let mount = if item.is_map() {
                long(&item, context)
            } else {
                short(&item, context)
            };
            add(&item, mount);
        }
    }
    if let Some(list) = service.get("tmpfs") {
        for item in non_empty_items(&list) {
            add(&item, tmpfs(&item.deferring()));
        }
    }
    if service.read("use_api_socket", boolean) == Some(true) && mounts.iter().all(|mount| mount.target != API_SOCKET) {
        mounts.push(Mount {
            target: API_SOCKET.to_string(),
            read_only: false,
            kind: MountKind::bind(API_SOCKET.to_string(), false),
        });
    }
    mounts
}

/// Reads the `volumes` of type `image`, which are always read-only.
pub(crate) fn image_mounts(service: &Cursor<'_>) -> Vec<ImageMount> {
    let Some(list) = service.get("volumes").filter(Cursor::is_list) else {
        return Vec::new();
    };
    let is_image = |at: &&Cursor<'_>| at.is_map() && at.read("type", non_empty_text).as_deref() == Some("image");
    list.items().iter().filter(is_image).filter_map(image_mount).collect()
}

fn image_mount(at: &Cursor<'_>) -> Option<ImageMount> {
    let Some(image) = at.read("source", non_empty_text) else {
        at.deferring().error("'source' is required for an image mount");
        return None;
    };
    let subpath = at.read("image", |options| {
        options.check_keys(keys::MOUNT_IMAGE);
        options.read("subpath", non_empty_text)
    });
    let subpath = subpath.map(|path| path.trim_start_matches('/').to_string());
    Some(ImageMount {
        image,
        image_digest: None,
        target: clean(&at.read("target", non_empty_text)?),
        subpath: subpath.filter(|path| !path.is_empty()),
    })
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn short(at: &Cursor<'_>, context: &Context<'_>) -> Option<Mount> {
    let text = non_empty_text(at)?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target) = match parts.as_slice() {
        [target] => (None, *target),
        [source, target] | [source, target, _] => (Some(*source), *target),
        _ => {
            at.error_with(
                format!("invalid volume '{text}'"),
                "use [SOURCE:]TARGET[:OPTIONS], such as ./data:/data:ro",
            );
            return None;
        }
    };
    let kind = match source {
        None => volume(None, None),
        Some("") => {
            at.error_with("the source before ':' is empty", "check for an unset variable");
            return None;
        }
        Some(source) if is_path(source) => MountKind::bind(
            node_path(at, source, context)?,
            bind_source::may_create(source, target, short_options(&text).any(|item| item == "ro")),
        ),
        Some(source) => {
            let kind = named(at, source, context)?;
            if source.len() == 1 && source.bytes().all(|byte| byte.is_ascii_alphabetic()) {
                at.warn(format!(
                    "'{source}' is a volume, while Docker Compose reads it as a Windows drive"
                ));
            }
            kind
        }
    };
    let mut mount = Mount {
        target: clean(target),
        read_only: false,
        kind,
    };
    for option in short_options(&text) {
        short_option(at, option, &mut mount);
    }
    Some(mount)
}

/// Removes `.`, `..` and repeated or trailing slashes from an absolute target.
pub(super) fn clean(target: &str) -> String {
    if !target.starts_with('/') {
        return target.to_string();
    }
    resolve(target, Path::new("/")).to_string_lossy().into_owned()
}

/// Returns the options of a mount in short syntax.
pub(super) fn short_options(text: &str) -> impl DoubleEndedIterator<Item = &str> + Clone {
    let options = text.splitn(3, ':').nth(2).unwrap_or_default();
    options.split(',').filter(|option| !option.is_empty())
}

fn short_option(at: &Cursor<'_>, option: &str, mount: &mut Mount) {
    match (option, &mut mount.kind) {
        ("ro", _) => mount.read_only = true,
        ("rw", _) => mount.read_only = false,
        ("cached" | "delegated" | "consistent", _) => {}
        ("nocopy", MountKind::Volume { no_copy, .. }) => *no_copy = true,
        ("z" | "Z", _) => at.warn(format!("option '{option}' has no effect: files are not relabelled")),
        (word, MountKind::Bind { propagation, .. }) if PROPAGATIONS.iter().any(|(known, _)| *known == word) => {
            let found = PROPAGATIONS.iter().find(|(known, _)| *known == word);
            *propagation = found.map(|(_, value)| *value).unwrap_or_default();
        }
        (_, MountKind::Bind { .. } | MountKind::Volume { .. } | MountKind::Tmpfs { .. }) => {
            at.warn_with(
                format!("option '{option}' has no effect on this mount"),
                "use ro, rw, nocopy (volumes) or a propagation such as rslave (bind mounts)",
            );
        }
    }
}

/// Reads `x-gantry.project_paths`: absolute bind sources that count as relative to the project.
pub(super) fn declare_project_paths(root: &Cursor<'_>, context: &Context<'_>) {
    let declare = |list: &Cursor<'_>| {
        for item in list.items() {
            let path = non_empty_text(&item).and_then(|path| node_path(&item, &path, context));
            context
                .project_paths
                .borrow_mut()
                .extend(path.map(|path| (path, item.site())));
        }
        Some(())
    };
    root.read("x-gantry", |extension| extension.read("project_paths", declare));
}

fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/', '~'])
}

/// Makes a bind source absolute, resolving relative paths against the project directory and `~` against `HOME`. Records
/// sources that belong to the project.
pub(super) fn node_path(at: &Cursor<'_>, source: &str, context: &Context<'_>) -> Option<String> {
    let path = match source.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            let Some(home) = context.environment.get("HOME") else {
                at.error_with("cannot expand '~': HOME is not set", "use an absolute path");
                return None;
            };
            format!("{}{rest}", context.charge(at, home)?)
        }
        Some(_) | None => source.to_string(),
    };
    let path = resolve(&path, &context.options.base_dir);
    if !path.is_absolute() {
        at.error(format!("'{}' must be an absolute path", path.display()));
        return None;
    }
    let path = path.to_string_lossy().into_owned();
    if bind_source::is_project_relative(source) {
        let mut paths = context.project_paths.borrow_mut();
        paths.entry(path.clone()).or_insert_with(|| at.site());
    }
    Some(path)
}

fn named(at: &Cursor<'_>, source: &str, context: &Context<'_>) -> Option<MountKind> {
    let name = match to_name(source) {
        Ok(name) => name,
        Err(error) => {
            at.error_with(error.to_string(), format!("use './{source}' to refer to a directory"));
            return None;
        }
    };
    if let Some(device) = context.volumes.get(&name).and_then(|spec| spec.device.as_ref()) {
        for text in [&device.kind, &device.device, &device.options] {
            context.charge(at, text)?;
        }
    }
    let is_known = context.volumes.contains_key(&name);
    Context::check_declared(at, "volume", &name, is_known, context.volumes.keys())
        .then(|| volume(Some(name), Some(context)))
}

fn volume(name: Option<Name>, context: Option<&Context<'_>>) -> MountKind {
    let node_name = name.as_ref().zip(context).map(|(name, context)| {
        let spec = context.volumes.get(name);
        let shared = spec.and_then(|volume| volume.shared_name.as_ref());
        let node_name = context.cluster_name(name, shared);
        // The agent substitutes the replica's slot.
        let per_slot = spec.is_some_and(|volume| volume.per_slot);
        if per_slot {
            format!("{node_name}.{VOLUME_SLOT}")
        } else {
            node_name
        }
    });
    let spec = name.as_ref().zip(context);
    let spec = spec.and_then(|(name, context)| context.volumes.get(name));
    MountKind::Volume {
        device: spec.and_then(|spec| spec.device.clone()).map(Box::new),
        name,
        node_name,
        no_copy: false,
        subpath: None,
    }
}

#[derive(Debug, Clone, Copy)]
enum Type {
    Bind,
    Volume,
    Tmpfs,
    Image,
    Unsupported(&'static str),
}

const TYPES: &[(&str, Type)] = &[
    ("bind", Type::Bind),
    ("volume", Type::Volume),
    ("tmpfs", Type::Tmpfs),
    ("image", Type::Image),
    ("cluster", Type::Unsupported("cluster")),
    ("npipe", Type::Unsupported("npipe")),
];

pub(super) fn long(at: &Cursor<'_>, context: &Context<'_>) -> Option<Mount> {
    at.check_keys(keys::MOUNT);
    let (Some(type_at), Some(target)) = (at.get("type"), at.read("target", non_empty_text)) else {
        at.error("'type' and 'target' are required");
        return None;
    };
    let source = at.get("source");
    let kind = match (choice(&type_at, TYPES)?, source) {
        (Type::Bind, Some(source)) => bind(at, &source, context)?,
        (Type::Bind, None) => {
            at.error("'source' is required for a bind mount");
            return None;
        }
        (Type::Volume, Some(source)) => with_volume_options(at, named(&source, &non_empty_text(&source)?, context)?),
        (Type::Volume, None) => with_volume_options(at, volume(None, None)),
        (Type::Tmpfs, Some(source)) => {
            source.deferring().error("a tmpfs mount cannot have a source");
            tmpfs_options(at)
        }
        (Type::Tmpfs, None) => tmpfs_options(at),
        // See `image_mounts`.
        (Type::Image, _) => return None,
        (Type::Unsupported(word), _) => {
            type_at.deferring().error_with(
                format!("mounts of type '{word}' are not supported yet"),
                "use bind, volume, tmpfs or image",
            );
            return None;
        }
    };
    Some(Mount {
        target: clean(&target),
        read_only: at.read("read_only", boolean).unwrap_or(false),
        kind,
    })
}

fn bind(at: &Cursor<'_>, source: &Cursor<'_>, context: &Context<'_>) -> Option<MountKind> {
    let path = node_path(source, &non_empty_text(source)?, context)?;
    let mut create_host_path = false;
    let mut propagation = Propagation::default();
    if let Some(options) = at.get("bind") {
        options.check_keys(keys::MOUNT_BIND);
        create_host_path = options.read("create_host_path", boolean).unwrap_or_else(|| {
            // As in Compose, `bind` implies the default of the short syntax.
            let text = |key| at.read(key, non_empty_text).unwrap_or_default();
            bind_source::may_create(
                &text("source"),
                &text("target"),
                at.read("read_only", boolean) == Some(true),
            )
        });
        propagation = options
            .read("propagation", |at| choice(at, PROPAGATIONS))
            .unwrap_or_default();
        options.read("recursive", recursive);
    }
    Some(MountKind::Bind {
        source: path,
        create_host_path,
        propagation,
        subpath: None,
        path_type: None,
    })
}

/// Bind mounts include their submounts, and `read_only` applies to all of them.
fn recursive(at: &Cursor<'_>) -> Option<()> {
    let word = choice(
        at,
        &["enabled", "readonly", "writable", "disabled"].map(|word| (word, word)),
    )?;
    match word {
        "writable" => at.warn_ignored("the submounts of a read-only mount are read-only"),
        "disabled" => at.deferring().error_with(
            "'disabled' is not supported: the container would see the submounts",
            "remove it, or mount a directory without submounts",
        ),
        _ => {}
    }
    Some(())
}

fn with_volume_options(at: &Cursor<'_>, mut kind: MountKind) -> MountKind {
    if let (Some(options), MountKind::Volume { no_copy, subpath, .. }) = (at.get("volume"), &mut kind) {
        options.check_keys(keys::MOUNT_VOLUME);
        *no_copy = options.read("nocopy", boolean).unwrap_or(false);
        *subpath = options.read("subpath", |at| {
            let path = non_empty_text(at)?;
            if let Err(violations) = volume_subpath(&path) {
                at.deferring().error(violations.to_string());
            }
            Some(path)
        });
    }
    kind
}

fn tmpfs_options(at: &Cursor<'_>) -> MountKind {
    let mut limit = None;
    let mut mode = None;
    if let Some(options) = at.get("tmpfs") {
        options.check_keys(keys::MOUNT_TMPFS);
        limit = options.read("size", size);
        mode = options.read("mode", file_mode);
    }
    MountKind::Tmpfs {
        size: limit,
        mode,
        options: Vec::new(),
    }
}

/// `TARGET[:OPTIONS]` of the key `tmpfs`.
fn tmpfs(at: &Cursor<'_>) -> Option<Mount> {
    let text = non_empty_text(at)?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    let read = MountKind::tmpfs(options);
    let (kind, read_only) = read
        .map_err(|error| at.error_with(error.to_string(), TMPFS_HINT))
        .ok()?;
    Some(Mount {
        target: target.to_string(),
        read_only,
        kind,
    })
}
