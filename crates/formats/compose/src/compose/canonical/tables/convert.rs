//! The parts of the canonical model that need more than a type: short syntax, defaults, paths and implied values.

use std::collections::BTreeMap;

use gantry_model::spec::{ContainerSpec, DataKind, Mount, MountKind, Propagation};
use serde_json::{Map, Value, json};

use super::{INTEGER, TEXT};
use crate::bind_source;
use crate::compose::canonical::shape::{Leaf, Shape, Writer, as_written, is_zero, mapping};
use crate::compose::scalar::{pairs, text, texts};
use crate::compose::{NETWORK_DEFAULT, build, data, devices, environment, mounts, network, ports};
use crate::yaml::cursor::Cursor;
use crate::yaml::merge::apply_tags;

/// Removes the zero values of a mapping.
fn without_zeros(mut value: Value) -> Value {
    if let Value::Object(entries) = &mut value {
        entries.retain(|_, value| !is_zero(value));
    }
    value
}

/// Makes a path absolute, unless it starts with a variable.
fn absolute(writer: &Writer<'_>, path: &str) -> String {
    if !writer.interpolates() && path.starts_with('$') {
        return path.to_string();
    }
    build::resolve_location(path, &writer.context.options.base_dir)
}

pub(super) fn path(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    Some(absolute(writer, &text(at)?).into())
}

pub(super) fn non_empty_texts(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    texts(at).map(Value::from)
}

pub(super) fn short_schedule(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    Some(json!({"cron": text(at)?}))
}

pub(super) fn pull_policy(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    (text(at)? == "if_not_present").then(|| "missing".into())
}

pub(super) fn health_test(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    if at.is_list() || !writer.interpolates() {
        return at.is_list().then(|| writer.value(at, &Shape::List(&TEXT)));
    }
    Some(json!(["CMD-SHELL", text(at)?]))
}

/// Each option of a provider is a list.
pub(super) fn provider(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    const OPTIONS: Shape = Shape::Named(&Shape::List(&TEXT));
    Some(writer.fields(at, &[("type", TEXT), ("options", OPTIONS)]).into())
}

pub(super) fn ulimit(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let limit = writer.value(at, &INTEGER);
    let is_expanded = limit == 0 && writer.interpolates();
    Some(if is_expanded {
        json!({"soft": 0, "hard": 0})
    } else {
        limit
    })
}

/// The init containers or sidecars of a service, which have its syntax and stay in their order.
pub(super) fn auxiliary(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let container = |entry: &Cursor<'_>| {
        let mut fields = writer.fields(entry, super::SERVICE);
        fields.retain(|key, value| key != "networks" && !value.is_null());
        if let Some(Value::Object(deploy)) = fields.get_mut("deploy") {
            deploy.shift_remove("placement");
        }
        (entry.key().to_string(), Value::from(fields))
    };
    Some(at.all_entries().iter().map(container).collect())
}

pub(super) fn pre_start(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    let steps = service.get("pre_start")?;
    Some(steps.items().iter().map(|at| step(writer, at, service)).collect())
}

/// A step of `pre_start` with its image, but without the other settings that it inherits.
fn step(writer: &Writer<'_>, at: &Cursor<'_>, service: &Cursor<'_>) -> Value {
    let mut own = at.node.clone();
    apply_tags(&mut own);
    let at = &at.with_node(&own);
    let mut fields = writer.fields(at, super::SERVICE);
    let is_implied = |key: &str| matches!(key, "depends_on" | "networks") && at.get(key).is_none();
    fields.retain(|key, value| !value.is_null() && !is_implied(key));
    for (key, shape) in super::SERVICE {
        // A zero is usually omitted, but here it overrides the value of the service.
        if let (Shape::Leaf(_), Some(entry), Some(_)) = (shape, at.get(key), service.get(key)) {
            fields.entry(*key).or_insert_with(|| writer.value(&entry, shape));
        }
    }
    if let Some(image) = service.read("image", text) {
        fields.entry("image").or_insert(image.into());
    }
    fields.into()
}

/// Reads variables. One without a value takes it from the environment.
fn resolved(writer: &Writer<'_>, at: &Cursor<'_>) -> BTreeMap<String, Option<String>> {
    let lookup = |(name, value): (String, Option<String>)| {
        let value = value.or_else(|| writer.context.environment.get(&name).cloned());
        (name, value)
    };
    pairs(at).into_iter().map(lookup).collect()
}

pub(super) fn variables(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    writer.interpolates().then(|| mapping(resolved(writer, at)))
}

pub(super) fn service_environment(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    if writer.reads_env_files() {
        return Some(mapping(environment::environment(service, writer.context)));
    }
    Some(writer.value(&service.get("environment")?, &Shape::Converted(variables)))
}

pub(super) fn env_files(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    const ITEM: Shape = Shape::Short(|writer, at| Some(json!({"path": path(writer, at)?})), super::ENV_FILE);
    let files = service.get("env_file").filter(|_| !writer.reads_env_files())?;
    Some(writer.value(&files, &Shape::List(&ITEM)))
}

pub(super) fn labels(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    if !writer.interpolates() {
        return Some(as_written(service.get("labels")?.node));
    }
    let mut labels = environment::label_files(service, writer.context);
    labels.extend(
        service
            .read("labels", crate::compose::scalar::labels)
            .unwrap_or_default(),
    );
    Some(mapping(labels))
}

pub(super) fn networks(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    const ITEM: Shape = Shape::Fields(super::ATTACHMENT);
    let mut networks = service
        .read("networks", |at| Some(writer.named(at, &ITEM)))
        .unwrap_or_default();
    if networks.is_empty()
        && ["network_mode", "provider"]
            .iter()
            .all(|key| service.get(key).is_none())
    {
        networks.insert(NETWORK_DEFAULT.to_string(), Value::Null);
    }
    Some(networks.into())
}

/// `depends_on`, and the dependencies that other keys imply.
pub(super) fn depends_on(writer: &Writer<'_>, service: &Cursor<'_>) -> Option<Value> {
    const ITEM: Shape = Shape::Fields(super::DEPENDENCY);
    let started = |restart: bool| without_zeros(json!({"condition": "service_started", "restart": restart}));
    let mut all = service
        .read("depends_on", |at| Some(writer.named(at, &ITEM)))
        .unwrap_or_default();
    let listed = |key: &str| service.read(key, texts).unwrap_or_default();
    let modes = ["network_mode", "ipc", "pid"].into_iter().flat_map(listed);
    let hosts = modes.filter_map(|mode| Some(mode.strip_prefix("service:")?.to_string()));
    let restarting = listed("links").into_iter().chain(hosts).map(|name| (name, true));
    let donors = listed("volumes_from").into_iter();
    let donors = donors.filter(|name| !name.starts_with("container:"));
    for (reference, restart) in restarting.chain(donors.map(|name| (name, false))) {
        if writer.interpolates() || !reference.contains('$') {
            let name = reference.split(':').next().unwrap_or_default();
            all.entry(name).or_insert_with(|| started(restart));
        }
    }
    for dependency in all.values_mut() {
        if dependency.is_null() {
            *dependency = started(false);
        }
        if let Value::Object(fields) = dependency {
            fields.entry("required").or_insert(true.into());
        }
    }
    all.sort_keys();
    Some(all.into())
}

pub(super) fn short_port(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let long = ports::short(at)?.into_iter().map(|port| {
        let published = port.published.map(|first| match port.published_last {
            Some(last) => format!("{first}-{last}"),
            None => first.to_string(),
        });
        without_zeros(json!({
            "mode": port.mode,
            "host_ip": port.host_ip,
            "target": port.target,
            "published": published,
            "protocol": port.protocol,
        }))
    });
    Some(long.collect())
}

pub(super) fn mount(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let (mut fields, mount) = if at.is_map() {
        let mount = writer.interpolates().then(|| mounts::long(at, writer.context));
        (writer.fields(at, super::MOUNT), mount.flatten())
    } else if writer.has_variable(at) {
        return None;
    } else {
        let mount = mounts::short(at, writer.context)?;
        (short_mount(&mount, &text(at)?)?, Some(mount))
    };
    // Compose omits `create_host_path: true`. Here the default depends on the paths, so it is omitted if they imply it.
    let source = fields
        .get("source")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_string();
    if let (Some(mount), Some(Value::Object(bind))) = (&mount, fields.get_mut("bind"))
        && let MountKind::Bind { create_host_path, .. } = mount.kind
    {
        if create_host_path != bind_source::may_create(&source, &mount.target, mount.read_only) {
            bind.insert("create_host_path".to_string(), create_host_path.into());
        } else if create_host_path {
            bind.shift_remove("create_host_path");
        }
    }
    Some(fields.into())
}

fn short_mount(mount: &Mount, text: &str) -> Option<Map<String, Value>> {
    let written = text.split_once(':').map_or("", |(source, _)| source);
    // As in Compose, an absolute bind source is shown as written.
    let absolute = bind_source::written_absolute(written);
    let has_option = |word: &&str| mounts::short_options(text).any(|option| option == *word);
    let mut bind = json!({"selinux": (["z", "Z"].into_iter().find(has_option))});
    let (kind, source, volume) = match &mount.kind {
        MountKind::Bind {
            source, propagation, ..
        } => {
            let is_given = *propagation != Propagation::default() || has_option(&"rprivate");
            bind["propagation"] = json!(is_given.then_some(propagation));
            ("bind", absolute.as_deref().unwrap_or(source.as_str()), None)
        }
        MountKind::Volume { no_copy, .. } => ("volume", written, Some(json!({"nocopy": no_copy}))),
        MountKind::Tmpfs { .. } => return None,
    };
    let fields = json!({"type": kind, "source": source, "target": mount.target, "read_only": mount.read_only});
    let mut fields = without_zeros(fields).as_object()?.clone();
    let bind = Some(without_zeros(bind)).filter(|bind| volume.is_none() || !is_zero(bind));
    fields.extend(bind.map(|options| ("bind".to_string(), options)));
    fields.extend(volume.map(|options| ("volume".to_string(), without_zeros(options))));
    Some(fields)
}

pub(super) fn mount_source(writer: &Writer<'_>, mount: &Cursor<'_>) -> Option<Value> {
    let at = mount.get("source")?;
    let source = text(&at)?;
    let is_path = mount.read("type", text)? == "bind" && !writer.has_variable(&at);
    let path = is_path.then(|| mounts::node_path(&at, &source, writer.context));
    let path = bind_source::written_absolute(&source).or(path.flatten());
    Some(path.unwrap_or(source).into())
}

pub(super) fn mount_target(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let target = text(at).filter(|_| !writer.has_variable(at))?;
    Some(mounts::clean(&target).into())
}

pub(super) fn short_data_mount(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    Some(json!({"source": text(at)?}))
}

/// Unlike a config, a secret shows its default target.
pub(super) fn secret_mount(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let mut mount = writer.value(at, &Shape::Short(short_data_mount, super::DATA_MOUNT));
    let fields = mount.as_object_mut()?;
    if !fields.contains_key("target") {
        let target = data::target(DataKind::Secret, fields.get("source")?.as_str()?);
        fields.shift_insert(1, "target".to_string(), target.into());
    }
    Some(mount)
}

pub(super) fn short_device(_: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let mut container = ContainerSpec::default();
    devices::short(at, &mut container);
    let (source, target, permissions) = match (container.devices.first(), container.cdi_devices.first()) {
        (Some(device), _) => (&device.source, &device.target, device.permissions.as_str()),
        (None, name) => (name?, name?, devices::PERMISSIONS_ALL),
    };
    Some(json!({"source": source, "target": target, "permissions": permissions}))
}

pub(super) fn all_gpus(_: &Writer<'_>, _: &Cursor<'_>) -> Option<Value> {
    Some(json!({"count": -1}))
}

pub(super) fn device_count(writer: &Writer<'_>, request: &Cursor<'_>) -> Option<Value> {
    match request.get("count") {
        Some(count) if !devices::is_all(&count) => Some(writer.value(&count, &INTEGER)),
        None if request.get("device_ids").is_some() => None,
        Some(_) | None => Some((-1).into()),
    }
}

pub(super) fn short_build(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    Some(json!({"context": path(writer, at)?, "dockerfile": "Dockerfile"}))
}

pub(super) fn build_context(writer: &Writer<'_>, build: &Cursor<'_>) -> Option<Value> {
    let context = build.read("context", text);
    Some(absolute(writer, context.as_deref().unwrap_or(".")).into())
}

pub(super) fn dockerfile(_: &Writer<'_>, build: &Cursor<'_>) -> Option<Value> {
    let default = || {
        build
            .get("dockerfile_inline")
            .is_none()
            .then(|| "Dockerfile".to_string())
    };
    build.read("dockerfile", text).or_else(default).map(Value::from)
}

/// An argument without a value anywhere is left to the Dockerfile.
pub(super) fn build_arguments(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let arguments = resolved(writer, at).into_iter();
    let set = arguments.filter_map(|(name, value)| Some((name, value?)));
    writer.interpolates().then(|| mapping(set))
}

pub(super) fn additional_contexts(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let contexts = || mapping(build::additional_contexts(at, writer.context));
    writer.interpolates().then(contexts)
}

pub(super) fn ssh(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let key = |(id, path): (String, Option<String>)| match path.filter(|path| !path.is_empty()) {
        Some(path) => format!("{id}={}", absolute(writer, &path)),
        None => id,
    };
    writer.interpolates().then(|| pairs(at).into_iter().map(key).collect())
}

pub(super) fn external(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    Some(if at.is_map() {
        true.into()
    } else {
        writer.value(at, &Shape::Leaf(Leaf::Boolean))
    })
}

/// The name of a network, volume, config or secret outside of the project.
pub(super) fn cluster_name(writer: &Writer<'_>, at: &Cursor<'_>) -> Option<Value> {
    let name = at.read("name", text);
    let name = name.or_else(|| at.read("external", |external| external.read("name", text)));
    let default = || match network::is_external(at) {
        true => at.key().to_string(),
        false => format!("{}_{}", writer.context.namespace, at.key()),
    };
    Some(name.unwrap_or_else(default).into())
}
