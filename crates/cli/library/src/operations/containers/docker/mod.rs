//! Docker's JSON representation of a container, for templates written for `docker ps --format` and
//! `docker inspect --format`.
//!
//! **Invariant:** no values are invented. A field without a Gantry equivalent is empty, as it is in Docker when unset.

mod host;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::Timestamp;
use gantry_model::container::{AnonymousVolume, Container, ContainerState, ContainerStatus, HealthResult, NetworkMode};
use gantry_model::phase::Health;
use gantry_model::spec::{Environment, Mount, MountKind, PortSpec, User};
use serde_json::{Map, Value, json};

use crate::output::age;

/// A row of `docker ps`.
pub fn row(found: &Container, now: Timestamp) -> Value {
    let container = &found.spec.container;
    let labels = container.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let sources: Vec<String> = container.mounts.iter().map(|mount| source(mount).1).collect();
    json!({
        "ID": found.id,
        "Names": found.name,
        "Image": container.image,
        "Command": format!("{:?}", found.command.join(" ")),
        "CreatedAt": age::precise(found.created_at),
        "RunningFor": format!("{} ago", age::docker(now.since(found.created_at))),
        "State": found.state.status.as_str(),
        "Status": status(&found.state, now),
        "Ports": format_ports(found),
        "Labels": labels.collect::<Vec<_>>().join(","),
        "Mounts": sources.join(","),
        "LocalVolumes": container.mounts.iter().filter(|item| source(item).0 == "volume").count().to_string(),
        "Networks": network_names(&found.spec.network),
        "Size": found.written.map_or_else(|| "0B".to_string(), |written| written.to_string()),
    })
}

/// Formats the status in Docker's words, which scripts match on: `Up 3 minutes (healthy)`, `Exited (1) 2 hours ago`.
fn status(state: &ContainerState, now: Timestamp) -> String {
    let since = |at: Option<Timestamp>| age::docker(at.map(|at| now.since(at)).unwrap_or_default());
    let code = state.exit_code.unwrap_or_default();
    match state.status {
        ContainerStatus::Running => {
            format!("Up {}{}", since(state.started_at), health(state.health))
        }
        ContainerStatus::Paused => format!("Up {} (Paused)", since(state.started_at)),
        ContainerStatus::Created => "Created".to_string(),
        ContainerStatus::Restarting => format!("Restarting ({code}) {} ago", since(state.finished_at)),
        ContainerStatus::Exited => format!("Exited ({code}) {} ago", since(state.finished_at)),
        ContainerStatus::Removing => "Removal In Progress".to_string(),
    }
}

/// Returns the health suffix for the status of a running container.
pub fn health(health: Health) -> &'static str {
    match health {
        Health::None => "",
        Health::Starting => " (health: starting)",
        Health::Healthy => " (healthy)",
        Health::Unhealthy => " (unhealthy)",
    }
}

/// Formats ports as `0.0.0.0:8080->80/tcp`, or `80/tcp` if unpublished.
fn format_ports(found: &Container) -> String {
    let shown = found.ports.iter().map(|port| {
        let container_port = format!("{}/{}", port.target, port.protocol);
        match port.published {
            Some(published) => format!("{}->{container_port}", SocketAddr::new(host_address(port), published)),
            None => container_port,
        }
    });
    shown.collect::<Vec<_>>().join(", ")
}

/// Returns the host address that the port is bound to.
fn host_address(port: &PortSpec) -> IpAddr {
    port.host_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

fn network_names(mode: &NetworkMode) -> String {
    let names: Vec<&str> = mode
        .memberships()
        .iter()
        .map(|joined| joined.network.as_str())
        .collect();
    match names.is_empty() {
        true => mode.name(),
        false => names.join(","),
    }
}

/// Merges the container's environment over the image's.
fn environment(own: &Environment, image: &Value) -> Vec<String> {
    let of_image = image["Env"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let name = |pair: &str| pair.split('=').next().unwrap_or_default().to_string();
    let of_image = of_image.filter(|pair| own.get(&name(pair)).is_none());
    let own = own.literals().map(|(name, value)| format!("{name}={value}"));
    of_image.map(str::to_string).chain(own).collect()
}

/// Returns the container's value if set, otherwise the image's.
fn or_image(own: Option<Value>, image: &Value, name: &str) -> Value {
    own.unwrap_or_else(|| image.get(name).cloned().unwrap_or_default())
}

/// Replaces null with an empty string.
fn or_empty(value: Value) -> Value {
    if value.is_null() { "".into() } else { value }
}

/// Information about the image and volumes that a container uses.
#[derive(Debug, Default)]
pub struct InspectContext {
    /// The image in Docker's format.
    pub image: Value,
    /// The directories of the node's volumes, by name.
    pub volumes: BTreeMap<String, String>,
}

/// Returns the container in the format of `docker inspect`.
pub fn inspect(found: &Container, context: &InspectContext) -> Value {
    let known = &context.image;
    let image = &context.image["Config"];
    let container = &found.spec.container;
    let address = found.address.map(|address| address.to_string()).unwrap_or_default();
    json!({
        "Id": found.id,
        "Name": format!("/{}", found.name),
        "Created": age::precise(found.created_at),
        "Path": found.command.first(),
        "Args": found.command.get(1..).unwrap_or_default(),
        // An image's id is the digest of its config.
        "Image": known["Id"].as_str().unwrap_or(&found.image_digest),
        "RestartCount": found.state.restarts,
        "Driver": "overlay2",
        "GraphDriver": { "Name": "overlay2", "Data": {} },
        // Empty, as with every Docker log driver except `json-file`. Use `logs` instead.
        "LogPath": "",
        "Platform": "linux",
        "State": state(found),
        "Config": {
            "Image": container.image,
            "Hostname": container.hostname.clone().unwrap_or_else(|| found.id.to_string()),
            "Domainname": container.domainname.clone().unwrap_or_default(),
            "User": or_empty(or_image(container.user.as_ref().map(|named| user(named).into()), image, "User")),
            "Env": environment(&container.environment, image),
            "Cmd": or_image(container.command.as_ref().map(|command| json!(command)), image, "Cmd"),
            "Entrypoint": or_image(container.entrypoint.as_ref().map(|program| json!(program)), image, "Entrypoint"),
            "WorkingDir": or_empty(or_image(container.working_dir.as_deref().map(Value::from), image, "WorkingDir")),
            "ExposedPorts": or_image(None, image, "ExposedPorts"),
            "Volumes": or_image(None, image, "Volumes"),
            "Labels": container.labels,
            "Tty": container.tty,
            "OpenStdin": container.stdin_open,
            "StopSignal": container.stop_signal,
            "StopTimeout": container.stop_grace_period.map(|grace| grace.0 / 1000),
            "Healthcheck": or_image(container.healthcheck.as_deref().and_then(host::health_check), image, "Healthcheck"),
        },
        "HostConfig": host::config(found),
        "Mounts": mounts(found, &context.volumes),
        "NetworkSettings": {
            "IPAddress": address,
            "Ports": ports(found),
            "Networks": networks(found),
        },
    })
}

fn state(found: &Container) -> Value {
    let state = &found.state;
    let at = |time: Option<Timestamp>| time.map_or_else(|| "0001-01-01T00:00:00Z".to_string(), age::precise);
    let health = match state.health {
        Health::None => None,
        Health::Starting => Some("starting"),
        Health::Healthy => Some("healthy"),
        Health::Unhealthy => Some("unhealthy"),
    };
    json!({
        "Status": state.status.as_str(),
        // A paused container also counts as running.
        "Running": matches!(state.status, ContainerStatus::Running | ContainerStatus::Paused),
        "Paused": state.status == ContainerStatus::Paused,
        "Restarting": state.status == ContainerStatus::Restarting,
        "OOMKilled": state.oom_killed,
        "Dead": false,
        "Pid": state.pid.unwrap_or_default(),
        "ExitCode": state.exit_code.unwrap_or_default(),
        "Error": state.error,
        "StartedAt": at(state.started_at),
        "FinishedAt": at(state.finished_at),
        "Health": health.map(|status| json!({
            "Status": status,
            "FailingStreak": state.failing_streak,
            "Log": state.checks.iter().map(check).collect::<Vec<_>>(),
        })),
    })
}

fn check(check: &HealthResult) -> Value {
    json!({
        "Start": age::precise(check.started_at),
        "End": age::precise(check.finished_at),
        "ExitCode": check.exit_code,
        "Output": check.output,
    })
}

fn user(user: &User) -> String {
    let group = user.group.as_ref().map(|group| format!(":{group}"));
    format!("{}{}", user.user, group.unwrap_or_default())
}

/// Returns the container's networks with its aliases and address on each.
fn networks(found: &Container) -> Value {
    let joined = found.spec.network.memberships().iter();
    let networks = joined.map(|joined| {
        let address = found.addresses.get(&joined.network);
        let shown = json!({
            "NetworkID": joined.network,
            "Aliases": joined.aliases,
            "IPAddress": address.map(ToString::to_string).unwrap_or_default(),
        });
        (joined.network.clone(), shown)
    });
    Value::Object(networks.collect())
}

/// Maps each port, such as `80/tcp`, to its host bindings.
fn ports(found: &Container) -> Value {
    let mut ports = Map::new();
    for port in &found.ports {
        let Some(published) = port.published else { continue };
        let binding = json!({ "HostIp": host_address(port).to_string(), "HostPort": published.to_string() });
        let container_port = format!("{}/{}", port.target, port.protocol);
        let bindings = ports.entry(container_port).or_insert_with(|| json!([]));
        bindings
            .as_array_mut()
            .into_iter()
            .for_each(|bindings| bindings.push(binding.clone()));
    }
    Value::Object(ports)
}

/// Returns Docker's type name for a mount, and its source.
fn source(mount: &Mount) -> (&'static str, String) {
    match &mount.kind {
        MountKind::Bind { source, .. } => ("bind", source.clone()),
        MountKind::Volume { name, node_name, .. } => {
            let name = node_name.clone().or_else(|| name.as_ref().map(ToString::to_string));
            ("volume", name.unwrap_or_default())
        }
        MountKind::Tmpfs { .. } => ("tmpfs", String::new()),
    }
}

/// Returns the container's mounts, including anonymous volumes.
fn mounts(found: &Container, volumes: &BTreeMap<String, String>) -> Vec<Value> {
    let mounts = &found.spec.container.mounts;
    let is_same = |item: &str, other: &str| item.trim_end_matches('/') == other.trim_end_matches('/');
    let shown = mounts.iter().map(|item| {
        let mut shown = mount(item, volumes);
        let anonymous = found
            .anonymous_volumes
            .iter()
            .find(|known| is_same(&known.target, &item.target));
        if let Some(known) = anonymous {
            shown["Name"] = json!(known.name.as_deref().unwrap_or_default());
            shown["Source"] = json!(known.path);
        }
        shown
    });
    let is_of_image = |known: &&AnonymousVolume| !mounts.iter().any(|item| is_same(&known.target, &item.target));
    let of_image = found.anonymous_volumes.iter().filter(is_of_image).map(|known| {
        json!({
            "Type": "volume", "Name": known.name.as_deref().unwrap_or_default(), "Source": known.path,
            "Destination": known.target, "RW": true,
        })
    });
    shown.chain(of_image).collect()
}

fn mount(mount: &Mount, volumes: &BTreeMap<String, String>) -> Value {
    let (kind, source) = source(mount);
    let name = if kind == "volume" { source.as_str() } else { "" };
    let source = volumes.get(name).unwrap_or(&source);
    json!({ "Type": kind, "Name": name, "Source": source, "Destination": mount.target, "RW": !mount.read_only })
}
