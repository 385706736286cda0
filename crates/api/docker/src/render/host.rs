//! The `HostConfig` section of `docker inspect`, in Docker's units.

use std::collections::BTreeMap;

use gantry_model::container::{BRIDGE, Container, RunSpec};
use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::{ContainerSpec, Mount, MountKind, NamespaceMode, RestartCondition, SwapLimit, UserNamespace};
use gantry_model::{ByteSize, MilliCpu};
use serde_json::{Map, Value, json};

use super::{extend, network, overlay, source};
use crate::options::cpu_quota;

/// Docker's default.
const SHM_SIZE: ByteSize = ByteSize::mib(64);

/// What the runtime masks. A client that copies a container of Docker's lists these.
pub(crate) const MASKED_PATHS: &str = "/proc/acpi /proc/asound /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats /proc/sched_debug \
    /proc/scsi /proc/timer_list /proc/timer_stats /sys/devices/virtual/powercap /sys/firmware";

/// What the runtime makes read-only.
pub(crate) const READ_ONLY_PATHS: &str = "/proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger";

pub(super) fn config(found: &Container, received: &Value) -> Value {
    let spec = &found.spec;
    let host = &received["HostConfig"];
    let mut shown = settings(spec);
    extend(&mut shown, isolation(&spec.container));
    if let (Some(fields), false) = (shown.as_object_mut(), received.is_null()) {
        // The spec also has what came from other fields, such as `Mounts` and `VolumesFrom`.
        let lists = fields
            .values_mut()
            .filter(|value| value.is_array() || value.is_object());
        lists.for_each(|value| *value = Value::Null);
    }
    let is_restricted = !spec.container.privileged && !spec.container.system_paths_unconfined;
    for (name, paths) in [("MaskedPaths", MASKED_PATHS), ("ReadonlyPaths", READ_ONLY_PATHS)] {
        shown[name] = json!(is_restricted.then(|| paths.split_whitespace().collect::<Vec<_>>()));
    }
    shown["ConsoleSize"] = json!([spec.terminal_rows, spec.terminal_columns]);
    overlay(&mut shown, host);
    shown["LogConfig"] = log_config(&spec.container);
    overlay(&mut shown["LogConfig"], &host["LogConfig"]);
    shown["NetworkMode"] = json!(network::mode(spec, received));
    if received.is_null() || shown["NetworkMode"] == BRIDGE {
        let links = spec
            .links
            .iter()
            .map(|link| format!("/{}:/{}/{}", link.container, found.name, link.alias));
        shown["Links"] = json!((!spec.links.is_empty()).then(|| links.collect::<Value>()));
    }
    shown["RestartPolicy"] = restart_policy(spec);
    extend(&mut shown, limits(spec, host));
    shown
}

fn settings(spec: &RunSpec) -> Value {
    let container = &spec.container;
    let bindings = network::bindings(spec.ports.iter(), |port| {
        let address = port.host_ip.map(|address| address.to_string());
        let number = port.published.map(|number| number.to_string());
        (address.unwrap_or_default(), number.unwrap_or_default())
    });
    let hosts = container
        .extra_hosts
        .iter()
        .map(|(name, address)| format!("{name}:{address}"));
    let ulimits = container.ulimits.iter();
    let ulimits = ulimits.map(|(name, limit)| json!({ "Name": name, "Soft": limit.soft, "Hard": limit.hard }));
    json!({
        "Binds": binds(&container.mounts),
        "Tmpfs": tmpfs(&container.mounts),
        "VolumeDriver": "",
        "VolumesFrom": [],
        "ContainerIDFile": "",
        "PortBindings": bindings,
        "PublishAllPorts": spec.publish_all,
        "AutoRemove": spec.auto_remove,
        "Init": container.init,
        "Dns": container.dns,
        "DnsOptions": container.dns_opt,
        "DnsSearch": container.dns_search,
        "ExtraHosts": hosts.collect::<Vec<_>>(),
        "Links": null,
        "GroupAdd": container.group_add,
        "OomScoreAdj": container.oom_score_adj.unwrap_or_default(),
        "ShmSize": container.shm_size.unwrap_or(SHM_SIZE).0,
        "Sysctls": container.sysctls,
        "Ulimits": ulimits.collect::<Vec<_>>(),
        "Runtime": "runc",
    })
}

fn isolation(container: &ContainerSpec) -> Value {
    let or_private = |mode: &NamespaceMode| match mode {
        NamespaceMode::Private => "private".to_string(),
        mode => namespace(mode),
    };
    let devices = container.devices.iter().map(|device| {
        json!({ "PathOnHost": device.source, "PathInContainer": device.target, "CgroupPermissions": device.permissions })
    });
    json!({
        "Privileged": container.privileged,
        "ReadonlyRootfs": container.read_only,
        "CapAdd": container.cap_add,
        "CapDrop": container.cap_drop,
        "SecurityOpt": security_options(container),
        "PidMode": namespace(&container.pid),
        "IpcMode": or_private(&container.ipc),
        "UTSMode": namespace(&container.uts),
        "CgroupnsMode": or_private(&container.cgroup),
        "UsernsMode": if container.userns == UserNamespace::Node { "host" } else { "" },
        "Devices": devices.collect::<Vec<_>>(),
        "DeviceCgroupRules": container.device_cgroup_rules,
        "DeviceRequests": null,
        "Cgroup": "", "CgroupParent": "", "Isolation": "",
        "CpuCount": 0, "CpuPercent": 0, "IOMaximumIOps": 0, "IOMaximumBandwidth": 0,
    })
}

/// Returns the limit for `NanoCpus`, or else for `CpuQuota` per `CpuPeriod`.
pub(crate) fn cpu_limit(nano_cpus: u64, quota_us: i64, period_us: Option<u64>) -> Option<MilliCpu> {
    let exact = (nano_cpus > 0).then(|| MilliCpu((nano_cpus / 1_000_000).max(1)));
    exact.or_else(|| cpu_quota(quota_us, period_us))
}

fn limits(spec: &RunSpec, received: &Value) -> Value {
    let resources = &spec.resources;
    let mut nano_cpus = received["NanoCpus"].as_u64().unwrap_or(0);
    let mut quota = received["CpuQuota"].as_i64().unwrap_or(0);
    if cpu_limit(nano_cpus, quota, resources.cpu_period_us) != resources.cpu_limit {
        nano_cpus = resources.cpu_limit.map_or(0, |limit| limit.0.saturating_mul(1_000_000));
        quota = 0;
    }
    let memory = resources.memory_limit.map_or(0, |limit| limit.0);
    let block_io = &resources.block_io;
    let rates = |rates: &BTreeMap<String, u64>| -> Vec<Value> {
        rates
            .iter()
            .map(|(path, rate)| json!({ "Path": path, "Rate": rate }))
            .collect()
    };
    let weights = block_io
        .device_weight
        .iter()
        .map(|(path, weight)| json!({ "Path": path, "Weight": weight }));
    json!({
        "Memory": memory,
        "MemoryReservation": resources.memory_reservation.0,
        "MemorySwap": match resources.memory_swap_limit {
            Some(SwapLimit::Total(total)) => json!(total.0),
            Some(SwapLimit::Unlimited) => json!(-1),
            None => json!(memory.saturating_mul(2)),
        },
        "MemorySwappiness": resources.memory_swappiness,
        "OomKillDisable": resources.oom_kill_disable,
        "NanoCpus": nano_cpus,
        "CpuQuota": quota,
        "CpuPeriod": resources.cpu_period_us.unwrap_or_default(),
        "CpuShares": resources.cpu_shares.unwrap_or_default(),
        "CpuRealtimePeriod": resources.cpu_rt_period_us.unwrap_or_default(),
        "CpuRealtimeRuntime": resources.cpu_rt_runtime_us.unwrap_or_default(),
        "CpusetCpus": resources.cpuset_cpus.as_deref().unwrap_or_default(),
        "CpusetMems": resources.cpuset_mems.as_deref().unwrap_or_default(),
        "PidsLimit": resources.pids_limit.filter(|limit| *limit != PIDS_UNLIMITED),
        "BlkioWeight": block_io.weight.unwrap_or_default(),
        "BlkioWeightDevice": weights.collect::<Vec<_>>(),
        "BlkioDeviceReadBps": rates(&block_io.device_read_bps),
        "BlkioDeviceWriteBps": rates(&block_io.device_write_bps),
        "BlkioDeviceReadIOps": rates(&block_io.device_read_iops),
        "BlkioDeviceWriteIOps": rates(&block_io.device_write_iops),
    })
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

fn security_options(container: &ContainerSpec) -> Vec<String> {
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
fn log_config(container: &ContainerSpec) -> Value {
    let log = &container.log;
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
    json!({ "Type": "json-file", "Config": config })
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
