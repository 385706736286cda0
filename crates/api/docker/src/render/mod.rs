//! Docker's JSON for containers and events, which the API returns and `gantry inspect` prints.
//!
//! **Invariant:** no values are invented. A field without a Gantry equivalent is empty, as it is in Docker when unset.
//! **Invariant:** a setting that a Docker client has sent is shown in its spelling, unless it can be updated. Ansible recreates a
//! container whose settings differ from its own.

mod config;
mod host;
mod network;
mod text;

use gantry_model::container::{Container, ContainerState, ContainerStatus, RunSpec, network_id};
use gantry_model::phase::Health;
use gantry_model::spec::{Mount, MountKind};
use gantry_model::{EngineEvent, ImageReference, ReplicaId, Subject, Timestamp};
use serde_json::{Value, json};

pub(crate) use self::config::user;
pub(crate) use self::host::{MASKED_PATHS, READ_ONLY_PATHS, cpu_limit};
use self::network::Detail;
pub(crate) use self::network::driver;
pub use self::network::host_address;
pub use self::text::{duration, health, status, time};
pub(crate) use self::text::{health_name, machine};

/// Returns the container as an item of `GET /containers/json`.
pub(crate) fn summary(found: &Container, now: Timestamp) -> Value {
    let received = received(&found.spec);
    let mut shown = json!({
        "Id": found.id.to_hex(),
        "Names": std::iter::once(&found.name).chain(&found.link_names).map(|name| format!("/{name}")).collect::<Value>(),
        "Image": found.spec.container.image,
        "ImageID": image_id(found),
        "Command": command_line(&found.command),
        "Created": found.created_at.0 / 1000,
        "Ports": network::port_list(found),
        "Labels": found.spec.container.labels,
        "State": found.state.status.as_str(),
        "Status": status(&found.state, now),
        "HostConfig": { "NetworkMode": network::mode(&found.spec, &received) },
        "NetworkSettings": { "Networks": network::endpoints(found, &received, Detail::Summary) },
        "Mounts": mounts(found, &received),
    });
    add_sizes(&mut shown, found);
    shown
}

/// Returns the container in the format of `docker inspect`.
#[must_use]
pub fn inspect(found: &Container) -> Value {
    let received = received(&found.spec);
    let id = found.id.to_hex();
    let paths = &found.paths;
    let execs: Vec<String> = found
        .exec_instances
        .iter()
        .map(|instance| exec_id(&id, instance))
        .collect();
    let layers = json!({
        "ID": id, "LowerDir": paths.lower_dirs, "MergedDir": paths.root, "UpperDir": paths.upper_dir, "WorkDir": paths.work_dir,
    });
    let mut shown = json!({
        "Id": id,
        "Created": time(found.created_at),
        "Path": found.command.first().map_or("", String::as_str),
        "Args": found.command.get(1..).unwrap_or_default(),
        "State": state(&found.state),
        "Image": image_id(found),
        "ResolvConfPath": paths.resolv_conf,
        "HostnamePath": paths.hostname,
        "HostsPath": paths.hosts,
        // The node's files have another format than those of `json-file`.
        "LogPath": "",
        "Name": format!("/{}", found.name),
        "RestartCount": found.state.restarts,
        "Driver": "overlay2",
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": found.spec.container.apparmor_profile.as_deref().unwrap_or_default(),
        "ExecIDs": Some(execs).filter(|execs| !execs.is_empty()),
        "HostConfig": host::config(found, &received),
        "GraphDriver": { "Data": layers, "Name": "overlay2" },
        "Mounts": mounts(found, &received),
        "Config": config::config(found, &received["Config"]),
        "NetworkSettings": network::settings(found, &received),
    });
    add_sizes(&mut shown, found);
    shown
}

/// The digits at the start of an exec instance's id that are those of its container.
pub(crate) const EXEC_CONTAINER_DIGITS: usize = 32;

/// Returns the id of an exec instance, from the container's hexadecimal id and the engine's id for the instance.
pub(crate) fn exec_id(container: &str, instance: &str) -> String {
    format!("{container:.EXEC_CONTAINER_DIGITS$}{instance}")
}

/// Returns a line of `GET /events`.
pub(crate) fn event(event: &EngineEvent) -> Value {
    let to_hex = |text: &String| text.parse().map_or_else(|_| text.clone(), ReplicaId::to_hex);
    let mut attributes = event.attributes.clone();
    let mut take = |key: &str| attributes.remove(key);
    let (id, added) = match event.subject {
        // A prune has no object.
        _ if event.id.is_empty() => (String::new(), Vec::new()),
        Subject::Container => (to_hex(&event.id), Vec::new()),
        Subject::Image => {
            let reference = event
                .id
                .parse::<ImageReference>()
                .ok()
                .filter(|_| !event.id.starts_with("sha256:"));
            let name = reference.map_or_else(|| event.id.clone(), |reference| reference.familiar());
            take("digest");
            // A transfer is about a name, and anything else about the image.
            let id = take("imageID").filter(|_| !matches!(event.action.as_str(), "pull" | "push"));
            let id = id.unwrap_or_else(|| name.clone());
            let is_removal = matches!(event.action.as_str(), "untag" | "delete");
            (id.clone(), vec![("name", if is_removal { id } else { name })])
        }
        Subject::Volume => (event.id.clone(), vec![("driver", "local".to_string())]),
        Subject::Network => {
            let id = take("networkID").unwrap_or_else(|| network_id(&event.id));
            (
                id,
                vec![("name", event.id.clone()), ("type", driver(&event.id).to_string())],
            )
        }
    };
    attributes.extend(added.into_iter().map(|(key, value)| (key.to_string(), value)));
    if let Some(container) = attributes
        .get_mut("container")
        .filter(|_| event.subject != Subject::Container)
    {
        *container = to_hex(container);
    }
    if let Some(instance) = attributes
        .get_mut("execID")
        .filter(|_| event.action.starts_with("exec_"))
    {
        *instance = exec_id(&id, instance);
    }
    if let Some(name) = attributes.get_mut("oldName").filter(|_| event.action == "rename") {
        name.insert(0, '/');
    }
    let mut shown = json!({
        "Type": event.subject.as_str(),
        "Action": event.action,
        "Actor": { "ID": id, "Attributes": attributes },
        "scope": "local",
        "time": event.at.0 / 1000,
        "timeNano": event.at.0.saturating_mul(1_000_000),
    });
    // The fields that preceded `Action` and `Actor`.
    if matches!(event.subject, Subject::Container | Subject::Image) {
        shown["status"] = json!(event.action);
        shown["id"] = json!(id);
    }
    if event.subject == Subject::Container {
        shown["from"] = json!(attributes.get("image"));
    }
    shown
}

/// Returns what a Docker client has sent: an object with `Config`, `HostConfig` and `NetworkingConfig`, or else null.
pub(crate) fn received(spec: &RunSpec) -> Value {
    let parsed = spec
        .docker_config
        .as_deref()
        .and_then(|text| serde_json::from_str(text).ok());
    parsed.filter(Value::is_object).unwrap_or_default()
}

/// Returns the network mode with which a container was created.
#[must_use]
pub fn network_mode(spec: &RunSpec) -> String {
    network::mode(spec, &received(spec))
}

/// Replaces the fields of `shown` with those of `received` that are set. As in Go, the case of a name does not matter.
fn overlay(shown: &mut Value, received: &Value) {
    let (Some(shown), Some(received)) = (shown.as_object_mut(), received.as_object()) else {
        return;
    };
    for (key, value) in received {
        if !(value.is_null() || *value == "" || *value == 0) {
            let known = shown.keys().find(|known| known.eq_ignore_ascii_case(key));
            let key = known.unwrap_or(key).clone();
            shown.insert(key, value.clone());
        }
    }
}

/// Adds the fields of one object to another.
fn extend(shown: &mut Value, more: Value) {
    if let (Value::Object(shown), Value::Object(more)) = (shown, more) {
        shown.extend(more);
    }
}

fn image_id(found: &Container) -> &str {
    match found.image.id.as_str() {
        "" => &found.image_digest,
        id => id,
    }
}

fn command_line(command: &[String]) -> String {
    let quoted = command
        .iter()
        .enumerate()
        .map(|(index, word)| match index > 0 && word.contains(' ') {
            true => format!("'{word}'"),
            false => word.clone(),
        });
    quoted.collect::<Vec<_>>().join(" ")
}

fn add_sizes(shown: &mut Value, found: &Container) {
    if let Some(written) = found.written {
        shown["SizeRw"] = json!(written.0);
        shown["SizeRootFs"] = json!((written + found.image.size).0);
    }
}

/// Returns Docker's exit code. For a start that has failed before the program was looked up, that is 128.
pub(crate) const fn exit_code(code: i32, error: &str) -> i32 {
    if code == 125 && !error.is_empty() { 128 } else { code }
}

fn state(state: &ContainerState) -> Value {
    let at = |at: Option<Timestamp>| at.map_or_else(|| "0001-01-01T00:00:00Z".to_string(), time);
    let is_restarting = state.status == ContainerStatus::Restarting;
    let mut shown = json!({
        "Status": state.status.as_str(),
        "Running": is_restarting || matches!(state.status, ContainerStatus::Running | ContainerStatus::Paused),
        "Paused": state.status == ContainerStatus::Paused,
        "Restarting": is_restarting,
        "OOMKilled": state.oom_killed,
        "Dead": false,
        "Pid": state.pid.unwrap_or_default(),
        "ExitCode": exit_code(state.exit_code.unwrap_or_default(), &state.error),
        "Error": state.error,
        "StartedAt": at(state.started_at),
        "FinishedAt": at(state.finished_at),
    });
    let health = match state.health {
        Health::None if state.checks.is_empty() => return shown,
        // It has exited.
        Health::None => Health::Unhealthy,
        health => health,
    };
    let log = state.checks.iter().map(|check| {
        json!({
            "Start": time(check.started_at), "End": time(check.finished_at), "ExitCode": check.exit_code, "Output": check.output,
        })
    });
    let log: Vec<Value> = log.collect();
    shown["Health"] = json!({ "Status": health_name(health), "FailingStreak": state.failing_streak, "Log": log });
    shown
}

/// Returns Docker's type name for a mount, and its source.
#[must_use]
pub fn source(mount: &Mount) -> (&'static str, String) {
    match &mount.kind {
        MountKind::Bind { source, .. } => ("bind", source.clone()),
        MountKind::Volume { name, node_name, .. } => {
            let name = node_name.clone().or_else(|| name.as_ref().map(ToString::to_string));
            ("volume", name.unwrap_or_default())
        }
        MountKind::Tmpfs { .. } => ("tmpfs", String::new()),
    }
}

/// Returns whether two paths differ at most in their final slashes.
fn is_same_path(first: &str, second: &str) -> bool {
    first.trim_end_matches('/') == second.trim_end_matches('/')
}

/// Returns the container's mounts, including the anonymous volumes of its image. As in Docker, those of `Tmpfs` are not among them.
fn mounts(found: &Container, received: &Value) -> Vec<Value> {
    let host = &received["HostConfig"];
    let declared = &found.spec.container.mounts;
    let is_declared = |target: &str| declared.iter().any(|mount| is_same_path(&mount.target, target));
    let of_image = found
        .anonymous_volumes
        .iter()
        .filter(|volume| !is_declared(&volume.target));
    let of_image: Vec<Mount> = of_image
        .map(|volume| Mount {
            target: volume.target.clone(),
            read_only: false,
            kind: crate::options::mounts::volume_kind(None, false, None),
        })
        .collect();
    let listed = declared
        .iter()
        .chain(&of_image)
        .filter(|mount| host["Tmpfs"].get(&mount.target).is_none());
    let points = listed.map(|mount| mount_point(found, mount, &host["Binds"]));
    let images = found.spec.container.image_mounts.iter().map(image_mount_point);
    points.chain(images).collect()
}

/// The source is empty, because the image is mounted only in the container.
fn image_mount_point(mount: &gantry_model::spec::ImageMount) -> Value {
    json!({
        "Type": "image", "Name": mount.image, "Source": "", "Destination": mount.target.trim_end_matches('/'),
        "Mode": "", "RW": false, "Propagation": "",
    })
}

fn mount_point(found: &Container, mount: &Mount, binds: &Value) -> Value {
    let (kind, source) = source(mount);
    let mut binds = binds.as_array().into_iter().flatten().filter_map(Value::as_str);
    let mode = binds.find_map(|bind| bind.strip_prefix(&format!("{source}:{}:", mount.target)));
    let mut shown = json!({
        "Type": kind,
        "Source": source,
        "Destination": mount.target.trim_end_matches('/'),
        "Mode": mode.unwrap_or_default(),
        "RW": !mount.read_only,
        "Propagation": "",
    });
    match &mount.kind {
        MountKind::Bind { propagation, .. } => shown["Propagation"] = json!(propagation),
        MountKind::Volume { .. } => {
            let mut anonymous = found.anonymous_volumes.iter();
            let (name, path) = match anonymous.find(|volume| is_same_path(&volume.target, &mount.target)) {
                Some(volume) => (volume.name.as_ref(), Some(&volume.path)),
                None => (Some(&source), found.volume_paths.get(&source)),
            };
            // Docker lets containers share the SELinux label of a named volume.
            shown["Mode"] = json!(mode.unwrap_or(if source.is_empty() { "" } else { "z" }));
            shown["Name"] = json!(name.map_or("", String::as_str));
            shown["Source"] = json!(path.map_or("", String::as_str));
            shown["Driver"] = json!("local");
        }
        MountKind::Tmpfs { .. } => {}
    }
    shown
}
