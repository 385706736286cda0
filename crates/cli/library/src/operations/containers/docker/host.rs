//! The `HostConfig` and `Healthcheck` sections of `docker inspect`, in Docker's units.

use gantry_model::container::{Container, RunSpec};
use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::{
    HealthCheck, HealthTest, Mount, MountKind, NamespaceMode, RestartCondition, SwapLimit, UserNamespace,
};
use gantry_model::{ByteSize, DurationMs};
use serde_json::{Map, Value, json};

use super::{ports, source};

/// Docker's default.
const SHM_SIZE: ByteSize = ByteSize::mib(64);

pub(super) fn config(found: &Container) -> Value {
    let container = &found.spec.container;
    let spec = &found.spec;
    let resources = &spec.resources;
    let mut config = json!({
        "NetworkMode": spec.network.name(),
        "Privileged": container.privileged,
        "ReadonlyRootfs": container.read_only,
        "AutoRemove": spec.auto_remove,
        "CapAdd": container.cap_add,
        "CapDrop": container.cap_drop,
        "SecurityOpt": security_options(found),
        "GroupAdd": container.group_add,
        "Init": container.init,
        "PidMode": namespace(&container.pid),
        "IpcMode": match *container.ipc { NamespaceMode::Private => "private".to_string(), ref mode => namespace(mode) },
        "UTSMode": namespace(&container.uts),
        "CgroupnsMode": match *container.cgroup { NamespaceMode::Private => "private".to_string(), ref mode => namespace(mode) },
        "UsernsMode": if container.userns == UserNamespace::Node { "host" } else { "" },
        "RestartPolicy": restart_policy(spec),
        "Binds": binds(&container.mounts),
        "Tmpfs": tmpfs(&container.mounts),
        "ShmSize": container.shm_size.unwrap_or(SHM_SIZE).0,
        "Sysctls": container.sysctls,
        "Dns": container.dns,
        "DnsSearch": container.dns_search,
        "DnsOptions": container.dns_opt,
        "ExtraHosts": container.extra_hosts.iter().map(|(name, address)| format!("{name}:{address}")).collect::<Vec<_>>(),
        "PortBindings": ports(found),
        "PublishAllPorts": spec.publish_all,
        "LogConfig": log_config(found),
    });
    let limits = json!({
        "Memory": resources.memory_limit.map_or(0, |limit| limit.0),
        "MemoryReservation": resources.memory_reservation.0,
        "MemorySwap": match resources.memory_swap_limit { Some(SwapLimit::Total(total)) => json!(total.0), Some(SwapLimit::Unlimited) => json!(-1), None => json!(0) },
        "MemorySwappiness": resources.memory_swappiness,
        "NanoCpus": resources.cpu_limit.map_or(0, |limit| limit.0 * 1_000_000),
        "CpuShares": resources.cpu_shares.unwrap_or_default(),
        "CpusetCpus": resources.cpuset_cpus.clone().unwrap_or_default(),
        "CpusetMems": resources.cpuset_mems.clone().unwrap_or_default(),
        "PidsLimit": resources.pids_limit.filter(|limit| *limit != PIDS_UNLIMITED),
        "OomKillDisable": resources.oom_kill_disable,
        "OomScoreAdj": container.oom_score_adj.unwrap_or_default(),
        "Ulimits": container.ulimits.iter().map(|(name, limit)| json!({ "Name": name, "Soft": limit.soft, "Hard": limit.hard })).collect::<Vec<_>>(),
        "Devices": container.devices.iter().map(|device| json!({
            "PathOnHost": device.source, "PathInContainer": device.target, "CgroupPermissions": device.permissions,
        })).collect::<Vec<_>>(),
        "DeviceCgroupRules": container.device_cgroup_rules,
    });
    if let (Value::Object(config), Value::Object(limits)) = (&mut config, limits) {
        config.extend(limits);
    }
    config
}

/// Returns `None` if the image's health check applies.
pub(super) fn health_check(check: &HealthCheck) -> Option<Value> {
    let test = match &check.test {
        HealthTest::Image => return None,
        HealthTest::Disabled => vec!["NONE".to_string()],
        HealthTest::Exec(command) => [&["CMD".to_string()], command.as_slice()].concat(),
        HealthTest::Shell(line) => vec!["CMD-SHELL".to_string(), line.clone()],
    };
    let nanoseconds = |time: DurationMs| time.0 * 1_000_000;
    Some(json!({
        "Test": test, "Interval": nanoseconds(check.interval), "Timeout": nanoseconds(check.timeout),
        "StartPeriod": nanoseconds(check.start_period), "StartInterval": nanoseconds(check.start_interval),
        "Retries": check.retries,
    }))
}

fn namespace(mode: &NamespaceMode) -> String {
    match mode {
        NamespaceMode::Private => String::new(),
        NamespaceMode::Shareable => "shareable".to_string(),
        NamespaceMode::Host => "host".to_string(),
        NamespaceMode::Container(other) => format!("container:{other}"),
        NamespaceMode::None => "none".to_string(),
    }
}

fn security_options(found: &Container) -> Vec<String> {
    let container = &found.spec.container;
    let words = [
        (container.no_new_privileges, "no-new-privileges"),
        (container.seccomp_unconfined, "seccomp=unconfined"),
        (container.system_paths_unconfined, "systempaths=unconfined"),
    ];
    let words = words.into_iter().filter(|(is_set, _)| *is_set);
    let seccomp = container
        .seccomp_profile
        .iter()
        .map(|profile| format!("seccomp={profile}"));
    let apparmor = container.apparmor_profile.iter().map(|name| format!("apparmor={name}"));
    words
        .map(|(_, word)| word.to_string())
        .chain(seccomp)
        .chain(apparmor)
        .collect()
}

/// The node stores container output itself, in files that are rotated like those of `json-file`.
fn log_config(found: &Container) -> Value {
    let log = &found.spec.container.log;
    if let Some(driver) = &log.driver {
        return json!({ "Type": driver.kind.as_str(), "Config": driver.options });
    }
    let mut config = Map::new();
    config.extend(
        log.size_max
            .map(|size| ("max-size".to_string(), json!(size.0.to_string()))),
    );
    config.extend(
        log.files_max
            .map(|files| ("max-file".to_string(), json!(files.to_string()))),
    );
    json!({ "Type": "local", "Config": config })
}

fn tmpfs(mounts: &[Mount]) -> Value {
    let tmpfs_mounts = mounts
        .iter()
        .filter(|mount| matches!(mount.kind, MountKind::Tmpfs { .. }));
    let option = |mount: &Mount| {
        let MountKind::Tmpfs { size, mode, options } = &mount.kind else {
            return String::new();
        };
        let read_only = mount.read_only.then(|| "ro".to_string());
        let size = size.map(|size| format!("size={}", size.0));
        let mode = mode.map(|mode| format!("mode={mode:o}"));
        let own = read_only.into_iter().chain(size).chain(mode);
        own.chain(options.iter().cloned()).collect::<Vec<_>>().join(",")
    };
    Value::Object(
        tmpfs_mounts
            .map(|mount| (mount.target.clone(), json!(option(mount))))
            .collect(),
    )
}

fn restart_policy(spec: &RunSpec) -> Value {
    let name = match spec.restart.condition {
        RestartCondition::None => "no",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any if spec.unless_stopped => "unless-stopped",
        RestartCondition::Any => "always",
    };
    json!({ "Name": name, "MaximumRetryCount": spec.restart.max_attempts.unwrap_or_default() })
}

fn binds(mounts: &[Mount]) -> Vec<String> {
    let binds = mounts
        .iter()
        .filter(|mount| !matches!(mount.kind, MountKind::Tmpfs { .. }));
    let bind = |mount: &Mount| {
        let mode = if mount.read_only { ":ro" } else { "" };
        format!("{}:{}{mode}", source(mount).1, mount.target)
    };
    binds.map(bind).collect()
}
