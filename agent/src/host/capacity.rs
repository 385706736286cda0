//! Host information that the agent reports to the cluster.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gantry_cgroup::Headroom;
use gantry_image_spec::host_architecture;
use gantry_model::object::NodeFacts;
use gantry_model::spec::GenericResource;
use gantry_model::{ApiError, ByteSize, MilliCpu};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::config::{AGENT_PORT, AgentConfig};

/// The limit on open files that the systemd unit sets. Containers inherit it, and some programs misbehave with a higher one.
const FILES_MAX: u64 = 1 << 20;
/// Descriptors that the agent holds for a replica with one container, with room for its probes and the agent's own.
const FILES_PER_REPLICA: u64 = 5;

/// Returns the hostname.
///
/// # Errors
/// Fails if the hostname is not valid UTF-8.
pub(crate) fn host_name() -> Result<String, ApiError> {
    let internal_error = |reason: String| ApiError::internal("host name", reason);
    let name = nix::unistd::gethostname().map_err(|error| internal_error(error.to_string()))?;
    let name = name
        .into_string()
        .map_err(|_| internal_error("not valid UTF-8".to_string()))?;
    Ok(name.trim().to_string())
}

/// Raises the limit on open files to the hard limit. The usual soft limit of 1,024 is enough for only a few hundred replicas.
///
/// # Errors
/// Fails if the hard limit is too low for the configured maximum of replicas.
pub(crate) fn raise_file_limit(config: &AgentConfig) -> Result<(), ApiError> {
    let failed =
        |errno: nix::Error| ApiError::internal("agent", format!("failed to raise the limit on open files: {errno}"));
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(failed)?;
    if soft < hard.min(FILES_MAX) {
        setrlimit(Resource::RLIMIT_NOFILE, hard.min(FILES_MAX), hard).map_err(failed)?;
    }
    let count = config.max_replicas.unwrap_or(0);
    let needed = u64::from(count) * FILES_PER_REPLICA;
    if hard < needed {
        let reason = format!("{count} replicas need up to {needed} open files, but the limit is {hard}");
        let hint = "raise the limit with `ulimit -n` or LimitNOFILE in the systemd unit, or lower --max-replicas";
        return Err(ApiError::invalid("agent", reason).hint(hint));
    }
    Ok(())
}

/// Collects the host information.
///
/// # Errors
/// Fails if the memory size or kernel version cannot be determined.
pub(crate) fn gather(config: &AgentConfig) -> Result<NodeFacts, ApiError> {
    let unknown = |what: &str, error: &dyn std::fmt::Display| {
        ApiError::internal("host", format!("failed to determine its {what}: {error}"))
    };
    let cores = std::thread::available_parallelism().map_err(|error| unknown("CPU count", &error))?;
    let kernel = nix::sys::utsname::uname().map_err(|error| unknown("kernel version", &error))?;
    let memory = memory().ok_or_else(|| unknown("memory", &"cannot read MemTotal in /proc/meminfo"))?;
    Ok(NodeFacts {
        os: "linux".to_string(),
        arch: host_architecture().to_string(),
        kernel: kernel.release().to_string_lossy().into_owned(),
        version: env!("CARGO_PKG_VERSION").to_string(),
        cluster_versions: config.versions,
        cpu: MilliCpu::cores(cores.get() as u64).saturating_sub(config.reserve_cpu),
        memory: memory.saturating_sub(config.reserve_memory),
        max_replicas: config.max_replicas,
        provider_id: config.provider_id.clone(),
        prefers_large_subnet: config.docker_socket.is_some(),
        generic: generic(config),
        labels: config.labels.clone(),
        runs_server: config.runs_server,
        instance: instance(&config.data_dir),
        fences: true,
        prepares_images: true,
        listen_port: Some(config.listen.port()).filter(|port| ![0, AGENT_PORT].contains(port)),
        ingress: [config.ingress.http, config.ingress.https]
            .into_iter()
            .flatten()
            .map(|address| address.port())
            .collect(),
        ..NodeFacts::default()
    })
}

/// Returns a value that survives an agent restart but differs after a reboot, on a cloned machine, and for a copied data directory.
fn instance(data_dir: &Path) -> String {
    let inode = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.ino());
    format!(
        "{}-{:x}-{:x}",
        gantry_sys::boot_id().unwrap_or_default(),
        inode(Path::new("/proc/self/ns/net")),
        inode(data_dir)
    )
}

/// Returns the configured generic resources, plus detected `disk` and `pids` capacities unless they are configured.
/// `x-gantry.reserve` relies on these two.
fn generic(config: &AgentConfig) -> Vec<GenericResource> {
    let mut all = config.generic.clone();
    for (kind, value) in [("disk", disk(config)), ("pids", process_ids())] {
        let is_configured = all.iter().any(|resource| resource.kind == kind);
        if let Some(value) = value.filter(|_| !is_configured) {
            let kind = kind.to_string();
            all.push(GenericResource { kind, value });
        }
    }
    all
}

/// Returns the size in bytes of the file system with images, containers and volumes, excluding blocks reserved for
/// root.
fn disk(config: &AgentConfig) -> Option<u64> {
    // The directory may not exist yet.
    let dir = config.data_dir.ancestors().find(|dir| dir.exists())?;
    let found = rustix::fs::statvfs(dir).ok()?;
    let for_root = found.f_bfree.saturating_sub(found.f_bavail);
    Some(found.f_blocks.saturating_sub(for_root).saturating_mul(found.f_frsize))
}

fn process_ids() -> Option<u64> {
    fs::read_to_string("/proc/sys/kernel/pid_max").ok()?.trim().parse().ok()
}

/// Returns the memory of the node.
pub(crate) fn memory() -> Option<ByteSize> {
    let total = meminfo_value(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")?;
    Some(memory_limit().map_or(total, |limit| limit.min(total)))
}

/// Returns the available memory of the machine, whatever the limits of cgroups.
pub(crate) fn host_memory() -> Option<Headroom> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    Some(Headroom {
        available: meminfo_value(&meminfo, "MemAvailable:")?.0,
        total: meminfo_value(&meminfo, "MemTotal:")?.0,
    })
}

/// Returns the size on the line of `/proc/meminfo` that starts with `key`.
pub(crate) fn meminfo_value(meminfo: &str, key: &str) -> Option<ByteSize> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(ByteSize(kib << 10))
}

/// Returns the memory limit of the host's own cgroup, for hosts that are themselves containers or similar.
fn memory_limit() -> Option<ByteSize> {
    let files = [
        "/sys/fs/cgroup/memory.max",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes",
    ];
    let limits = files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    limits.map(ByteSize).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_meminfo() {
        let text = "MemTotal:       24689764 kB\nMemFree:  1 kB\n";
        assert_eq!(meminfo_value(text, "MemTotal:"), Some(ByteSize(24_689_764 << 10)));
        assert_eq!(meminfo_value("MemFree: 1 kB\n", "MemTotal:"), None);
    }

    #[test]
    fn reserved_resources_are_not_offered() {
        let all = gather(&AgentConfig {
            reserve_memory: ByteSize::ZERO,
            ..AgentConfig::default()
        });
        let all = all.expect("a Linux machine");
        let some = gather(&AgentConfig {
            reserve_memory: ByteSize::mib(64),
            reserve_cpu: MilliCpu(100),
            ..AgentConfig::default()
        });
        let some = some.expect("a Linux machine");
        assert_eq!(all.memory - some.memory, ByteSize::mib(64));
        assert_eq!(all.cpu - some.cpu, MilliCpu(100));
    }

    #[test]
    fn disk_and_pids_are_detected_unless_configured() {
        let found = generic(&AgentConfig {
            data_dir: "/not/made/yet".into(),
            generic: vec![GenericResource {
                kind: "pids".to_string(),
                value: 5,
            }],
            ..AgentConfig::default()
        });
        let of = |kind: &str| {
            found
                .iter()
                .find(|resource| resource.kind == kind)
                .map(|resource| resource.value)
        };
        assert_eq!((found.len(), of("pids")), (2, Some(5)));
        assert!(of("disk").is_some_and(|bytes| bytes > 1 << 20), "{found:?}");
    }
}
