//! Compares the values of an application with Compose's model, without the readers of the crate under test.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{Application, Container, DataMount, HealthTest, Mode, MountKind, ServiceSpec};
use serde_json::{Value, json};

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn entries(mapping: &Value) -> impl Iterator<Item = (&String, &Value)> {
    mapping.as_object().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn or(value: &Value, default: Value) -> Value {
    if value.is_null() { default } else { value.clone() }
}

fn set(values: impl Iterator<Item = Value>) -> Value {
    json!(values.map(|value| value.to_string()).collect::<BTreeSet<_>>())
}

/// Returns the first positive number, which may be written as a string, times `scale`.
fn quantity(values: &[&Value], scale: f64) -> Option<u64> {
    let numbers = values
        .iter()
        .filter_map(|value| value.as_f64().or_else(|| text(value).parse().ok()));
    numbers
        .map(|number| (number * scale).round() as u64)
        .find(|number| *number > 0)
}

fn milliseconds(duration: &Value) -> Option<u64> {
    let duration = duration.as_str()?.replace("ms", "x");
    let parts = duration.split_inclusive(char::is_alphabetic).map(|part| {
        let (number, unit) = part.split_at(part.len() - 1);
        let units = BTreeMap::from([("h", 3.6e6), ("m", 6e4), ("s", 1e3), ("x", 1.0)]);
        number.parse::<f64>().expect("a number") * units[unit]
    });
    Some(parts.sum::<f64>().round() as u64)
}

fn clean(path: &str) -> String {
    gantry_compose::resolve(path, "/".as_ref()).display().to_string()
}

/// Returns the values of a service in Compose's model and in the application, by key.
fn service_values(
    model: &Value,
    service: &Value,
    spec: &ServiceSpec,
    container: &Container,
) -> Vec<(&'static str, Value, Value)> {
    let own = &container.spec;
    let resources = json!(container.resources);
    let stored = json!(own);
    // Docker refuses to create a container that shares a network and has its own resolver settings.
    let is_guest = text(&service["network_mode"]).starts_with("service:");
    let mut values = Vec::new();
    for key in [
        "image",
        "command",
        "entrypoint",
        "working_dir",
        "domainname",
        "dns",
        "dns_opt",
        "dns_search",
        "group_add",
        "sysctls",
        "environment",
        "labels",
        "device_cgroup_rules",
    ] {
        let is_inherited = is_guest && (key.starts_with("dns") || key == "domainname");
        if !is_inherited && (key != "image" || !service[key].is_null()) {
            values.push((key, service[key].clone(), stored[key].clone()));
        }
    }
    for key in ["init", "privileged", "read_only", "stdin_open", "tty"] {
        values.push((key, or(&service[key], json!(false)), stored[key].clone()));
    }
    for key in ["cap_add", "cap_drop"] {
        let names = items(&service[key]).map(|name| json!(text(name).to_uppercase().trim_start_matches("CAP_")));
        values.push((key, set(names), set(items(&stored[key]).cloned())));
    }
    for (key, directory, mounts) in [
        ("secrets", "/run/secrets", &own.secrets),
        ("configs", "/", &own.configs),
    ] {
        let expected = items(&service[key]).map(|mount| {
            let target = std::path::Path::new(directory).join(text(&or(&mount["target"], mount["source"].clone())));
            let mode = u32::from_str_radix(mount["mode"].as_str().unwrap_or("444"), 8).expect("an octal mode");
            let id = |key: &str| quantity(&[&mount[key]], 1.0).unwrap_or(0);
            json!([mount["source"], target, id("uid"), id("gid"), mode])
        });
        let actual = |mount: &DataMount| json!([mount.source, mount.target, mount.uid, mount.gid, mount.mode]);
        values.push((key, set(expected), set(mounts.iter().map(actual))));
    }
    let limits = &service["deploy"]["resources"]["limits"];
    let reserved = &service["deploy"]["resources"]["reservations"];
    let unlimited = json!(gantry_model::limits::PIDS_UNLIMITED);
    let pids_limit = if service["pids_limit"] == -1 {
        &unlimited
    } else {
        &service["pids_limit"]
    };
    for (key, given, scale) in [
        ("memory_limit", [&limits["memory"], &service["mem_limit"]], 1.0),
        (
            "memory_reservation",
            [&reserved["memory"], &service["mem_reservation"]],
            1.0,
        ),
        ("pids_limit", [&limits["pids"], pids_limit], 1.0),
        ("cpu_reservation", [&reserved["cpus"], &Value::Null], 1000.0),
        ("cpu_limit", [&limits["cpus"], &service["cpus"]], 1000.0),
    ] {
        if key != "cpu_limit" || service["cpu_quota"].is_null() {
            values.push((
                key,
                json!(quantity(&given, scale)),
                json!(quantity(&[&resources[key]], 1.0)),
            ));
        }
    }
    let user = own.user.as_ref().map(|user| {
        [Some(&user.user), user.group.as_ref()]
            .into_iter()
            .flatten()
            .cloned()
            .collect::<Vec<_>>()
            .join(":")
    });
    let limit = |(name, limit): (&String, &Value)| match limit.is_object() {
        true => json!([name, or(&limit["soft"], json!(0)), or(&limit["hard"], json!(0))]),
        false => json!([name, limit, limit]),
    };
    let hosts = own
        .extra_hosts
        .iter()
        .map(|(name, address)| json!(format!("{name}={address}")));
    values.extend([
        ("user", service["user"].clone(), json!(user)),
        (
            "ulimits",
            set(entries(&service["ulimits"]).map(limit)),
            set(entries(&stored["ulimits"]).map(limit)),
        ),
        (
            "shm_size",
            json!(quantity(&[&service["shm_size"]], 1.0)),
            json!(own.shm_size),
        ),
        (
            "stop_grace_period",
            json!(milliseconds(&service["stop_grace_period"])),
            json!(own.stop_grace_period),
        ),
        (
            "healthcheck",
            expected_health(&service["healthcheck"]),
            actual_health(container),
        ),
    ]);
    if !is_guest {
        values.push(("extra_hosts", set(items(&service["extra_hosts"]).cloned()), set(hosts)));
    }
    if service["volumes_from"].is_null() {
        values.push(("volumes", expected_mounts(model, service), actual_mounts(container)));
    }
    if spec.template.containers.len() == 1 {
        values.extend(replica_values(model, service, spec));
    }
    values
}

/// The values that belong to the whole replica.
fn replica_values(model: &Value, service: &Value, spec: &ServiceSpec) -> Vec<(&'static str, Value, Value)> {
    let expected_ports = items(&service["ports"]).map(|port| {
        let published = port["published"].as_str().filter(|published| *published != "0");
        json!([
            port["target"],
            published,
            port["protocol"],
            port["host_ip"],
            port["mode"]
        ])
    });
    let ports = spec.ports.iter().map(|port| {
        let range: Vec<_> = port
            .published
            .iter()
            .chain(&port.published_last)
            .map(u16::to_string)
            .collect();
        let published = port.published.map(|_| range.join("-"));
        json!([port.target, published, port.protocol, port.host_ip, port.mode])
    });
    let dependencies = |all: &Value| {
        let present = entries(all).filter(|(name, _)| model["services"].get(name).is_some());
        set(present.map(|(name, dependency)| json!([name, dependency["condition"], dependency["required"]])))
    };
    let mut values = vec![
        (
            "hostname",
            service["hostname"].clone(),
            json!(spec.template.first().spec.hostname),
        ),
        ("ports", set(expected_ports), set(ports)),
        (
            "depends_on",
            dependencies(&service["depends_on"]),
            dependencies(&json!(spec.depends_on)),
        ),
        (
            "deploy.labels",
            or(&service["deploy"]["labels"], json!({})),
            json!(spec.labels),
        ),
    ];
    if let Mode::Replicated { replicas } = spec.mode {
        let expected = or(&service["deploy"]["replicas"], or(&service["scale"], json!(1)));
        values.push(("replicas", expected, json!(replicas)));
    }
    if service["network_mode"].is_null() {
        let expected = entries(&service["networks"]).map(|(key, attachment)| {
            let aliases = items(&attachment["aliases"]).chain(service.get("container_name"));
            json!([model["networks"][key]["name"], set(aliases.cloned())])
        });
        let actual = spec.networks.values().map(|attachment| {
            json!([
                attachment.network,
                set(attachment.aliases.iter().map(|alias| json!(alias)))
            ])
        });
        values.push(("networks", set(expected), set(actual)));
    }
    values
}

fn expected_mounts(model: &Value, service: &Value) -> Value {
    let mounts = items(&service["volumes"]).map(|mount| {
        let source = match (text(&mount["type"]), mount["source"].as_str()) {
            ("volume", Some(key)) => model["volumes"][key]["name"].clone(),
            ("bind", Some(path)) => json!(clean(path)),
            _ => Value::Null,
        };
        let read_only = mount["read_only"] == true || mount["type"] == "image";
        json!([clean(text(&mount["target"])), mount["type"], source, read_only])
    });
    let tmpfs = items(&service["tmpfs"]).map(|item| json!([text(item).split(':').next(), "tmpfs", null, false]));
    set(mounts.chain(tmpfs))
}

fn actual_mounts(container: &Container) -> Value {
    let images = container.spec.image_mounts.iter();
    let images = images.map(|mount| json!([mount.target, "image", null, true]));
    let mounts = container.spec.mounts.iter().map(|mount| {
        let source = match &mount.kind {
            MountKind::Bind { source, .. } => Some(source),
            MountKind::Volume { node_name, .. } => node_name.as_ref(),
            _ => None,
        };
        json!([clean(&mount.target), json!(mount)["type"], source, mount.read_only])
    });
    set(mounts.chain(images))
}

fn expected_health(check: &Value) -> Value {
    if check["disable"] == true || check["test"] == json!(["NONE"]) {
        return json!("disabled");
    }
    let time = |key: &str, default: u64| milliseconds(&check[key]).filter(|time| *time > 0).unwrap_or(default);
    let times = [
        time("interval", 30_000),
        time("timeout", 30_000),
        time("start_period", 0),
        time("start_interval", 5000),
    ];
    let retries = quantity(&[&check["retries"]], 1.0).unwrap_or(3);
    json!(check.get("test").map(|test| json!([test, times, retries])))
}

fn actual_health(container: &Container) -> Value {
    let Some(check) = &container.spec.healthcheck else {
        return Value::Null;
    };
    let test = match &check.test {
        HealthTest::Disabled => return json!("disabled"),
        HealthTest::Shell(line) => json!(["CMD-SHELL", line]),
        HealthTest::Exec(words) => json!([&["CMD".to_string()], &words[..]].concat()),
        _ => return Value::Null,
    };
    json!([
        test,
        [check.interval, check.timeout, check.start_period, check.start_interval],
        check.retries
    ])
}

/// Returns the values that Compose's model gives the application, and those that it has, in the same structure.
pub fn expected_and_actual(model: &Value, application: &Application) -> (Value, Value) {
    let model: Value = serde_json::from_str(&model.to_string().replace("$$", "$")).expect("still JSON");
    let mut expected = json!({"name": model["name"]});
    let mut actual = json!({"name": application.namespace});
    for (name, service) in entries(&model["services"]) {
        let mut specs = application.services.values();
        let found = specs.find_map(|spec| Some((spec, spec.template.get(name)?)));
        let values = match found {
            Some((spec, container)) => service_values(&model, service, spec, container),
            None => vec![("exists", json!(true), json!(false))],
        };
        for (key, left, right) in values {
            expected["services"][name][key] = left;
            actual["services"][name][key] = right;
        }
    }
    for (name, config) in entries(&model["configs"]).filter(|(_, config)| config["content"].is_string()) {
        let content = application
            .configs
            .get(name.as_str())
            .and_then(|config| config.content.as_ref());
        expected["configs"][name] = config["content"].clone();
        actual["configs"][name] = json!(content.map(|content| String::from_utf8_lossy(&content.0)));
    }
    (expected, actual)
}
