//! The `Config` section of `docker inspect`: the container's settings over those of its image.

use gantry_model::DurationMs;
use gantry_model::container::{Container, NetworkMode};
use gantry_model::spec::{EnvValue, HealthCheck, HealthTest, MountKind};
use serde_json::{Map, Value, json};

use super::overlay;

pub(super) fn config(found: &Container, received: &Value) -> Value {
    let spec = &found.spec;
    let container = &spec.container;
    let image = &found.image;
    let inherited_command = container.entrypoint.is_none().then_some(&image.command);
    let command = container.command.as_ref().or(inherited_command);
    let mut shown = json!({
        "Hostname": match (&spec.network, &container.hostname) {
            (NetworkMode::Host, None) => found.node.clone(),
            _ => spec.hostname(found.id),
        },
        "Domainname": container.domainname.as_deref().unwrap_or_default(),
        "User": user(found),
        "AttachStdin": false,
        "AttachStdout": false,
        "AttachStderr": false,
        "Tty": container.tty,
        "OpenStdin": container.stdin_open,
        "StdinOnce": spec.stdin_once,
        "Env": environment(found),
        "Cmd": command.filter(|words| !words.is_empty()),
        "Image": container.image,
        "WorkingDir": container.working_dir.as_ref().unwrap_or(&image.working_dir),
        "Entrypoint": container.entrypoint.as_ref().or(Some(&image.entrypoint).filter(|words| !words.is_empty())),
        "OnBuild": null,
        "Labels": container.labels,
    });
    let optional = json!({
        "StopSignal": container.stop_signal.as_ref().or(image.stop_signal.as_ref()),
        "StopTimeout": container.stop_grace_period.map(|grace| grace.0 / 1000),
    });
    overlay(&mut shown, &optional);
    overlay(&mut shown, received);
    if container.stop_grace_period == Some(DurationMs::ZERO) {
        shown["StopTimeout"] = json!(0);
    }
    if !spec.exposed_ports.is_empty() {
        shown["ExposedPorts"] = set(spec.exposed_ports.iter());
    }
    shown["Volumes"] = volumes(found, received);
    if let Some(check) = health_check(found, received) {
        shown["Healthcheck"] = check;
    }
    shown
}

/// Returns the `USER[:GROUP]` of a container or its image; empty if neither has one.
pub(crate) fn user(found: &Container) -> String {
    let Some(user) = &found.spec.container.user else {
        return found.image.user.clone();
    };
    match &user.group {
        Some(group) => format!("{}:{group}", user.user),
        None => user.user.clone(),
    }
}

/// Returns a set as Go encodes it, or null if it is empty.
fn set<'a>(items: impl Iterator<Item = &'a String>) -> Value {
    let set: Map<String, Value> = items.map(|item| (item.clone(), json!({}))).collect();
    json!(Some(set).filter(|set| !set.is_empty()))
}

/// Returns the container's variables, followed by those of the image that it does not replace.
fn environment(found: &Container) -> Vec<String> {
    let own = &found.spec.container.environment;
    let shown = own.iter().filter_map(|variable| match &variable.value {
        EnvValue::Text(text) => Some(format!("{}={text}", variable.name)),
        EnvValue::Unset => Some(variable.name.clone()),
        EnvValue::Source(_) => None,
    });
    let is_inherited = |pair: &&String| own.get(pair.split('=').next().unwrap_or_default()).is_none();
    shown
        .chain(found.image.environment.iter().filter(is_inherited).cloned())
        .collect()
}

fn volumes(found: &Container, received: &Value) -> Value {
    let mounts = found.spec.container.mounts.iter().filter(|_| received.is_null());
    let anonymous = mounts.filter(|mount| {
        matches!(
            mount.kind,
            MountKind::Volume {
                name: None,
                node_name: None,
                ..
            }
        )
    });
    let requested = received["Volumes"].as_object().into_iter().flat_map(Map::keys);
    set(anonymous
        .map(|mount| &mount.target)
        .chain(requested)
        .chain(&found.image.volumes))
}

fn health_check(found: &Container, received: &Value) -> Option<Value> {
    let own = found.spec.container.healthcheck.as_deref();
    let is_inherited = own.is_none_or(|check| check.test == HealthTest::Image);
    let inherited = found.image.healthcheck.as_ref().filter(|_| is_inherited);
    let mut shown = json!({});
    overlay(&mut shown, &inherited.map(check).unwrap_or_default());
    match received.get("Healthcheck") {
        Some(received) => overlay(&mut shown, received),
        None => overlay(&mut shown, &own.map(check).unwrap_or_default()),
    }
    own.or(inherited).map(|_| shown)
}

fn check(check: &HealthCheck) -> Value {
    let test = match &check.test {
        HealthTest::Image => None,
        HealthTest::Disabled => return json!({ "Test": ["NONE"] }),
        HealthTest::Exec(command) => Some([&["CMD".to_string()], command.as_slice()].concat()),
        HealthTest::Shell(line) => Some(vec!["CMD-SHELL".to_string(), line.clone()]),
    };
    let nanoseconds = |time: DurationMs| time.0.saturating_mul(1_000_000);
    json!({
        "Test": test, "Interval": nanoseconds(check.interval), "Timeout": nanoseconds(check.timeout),
        "StartPeriod": nanoseconds(check.start_period), "StartInterval": nanoseconds(check.start_interval),
        "Retries": check.retries,
    })
}
