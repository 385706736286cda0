//! Takes away the privileges of the processes that parse what clients send: the ingress, the DNS servers and userspace WireGuard.
//!
//! A process starts as root, takes over the sockets of its predecessor and opens its files. It then becomes a user that owns nothing, and
//! keeps only the capabilities of its [`Confinement`]. Landlock hides every file except those for libraries, names and CA certificates, and
//! the seccomp filter is that of a container. The agent moves it into a cgroup with a memory limit.
//!
//! Out of scope: where they connect. The ingress must reach every replica that has a rule, and a DNS server every resolver of a replica.

use std::io;
use std::path::{Path, PathBuf};

use gantry_cgroup::{CgroupError, Group, Layout, Limits, node_cpu};
use gantry_model::spec::Resources;
use gantry_model::{ByteSize, MilliCpu};
use gantry_sys::{capability, seccomp};
use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, RulesetStatus, path_beneath_rules,
};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

// Sets of one capability each (linux/capability.h).
const CAP_DAC_READ_SEARCH: u64 = 1 << 2;
pub(super) const CAP_NET_BIND_SERVICE: u64 = 1 << 10;
pub(super) const CAP_SYS_ADMIN: u64 = 1 << 21;

/// What a process keeps.
pub(super) struct Confinement {
    /// The user and group. systemd's "Users, Groups, UIDs and GIDs on systemd Systems" leaves 65520 to 65533 unassigned.
    user_id: u32,
    capabilities: u64,
}

/// It opens the ports of gateways at any time.
const INGRESS: Confinement = Confinement {
    user_id: 65_520,
    capabilities: CAP_NET_BIND_SERVICE,
};

const DNS: Confinement = Confinement {
    user_id: 65_521,
    capabilities: 0,
};

/// It enters network namespaces, whose directory may be private to root. Its user keeps the DNS server from sending it signals.
const DNS_BROKER: Confinement = Confinement {
    user_id: 65_533,
    capabilities: CAP_SYS_ADMIN | CAP_DAC_READ_SEARCH,
};

/// Not 65532, the user `nonroot` of distroless images, whose processes the daemon could then kill.
const TUNNEL: Confinement = Confinement {
    user_id: 65_524,
    capabilities: 0,
};

/// A [worker](super::worker) loses the capability when it enters its user namespace.
pub(super) const WORKER: Confinement = Confinement {
    user_id: 65_523,
    capabilities: CAP_SYS_ADMIN,
};

/// Returns the user of a [helper](super::helper), with the capabilities of its kind.
pub(super) const fn helper_user(capabilities: u64) -> Confinement {
    Confinement {
        user_id: 65_530,
        capabilities,
    }
}

/// The share of the node's memory at which the kernel kills a process, which the agent then restarts, instead of a replica.
const MEMORY_DIVISOR: u64 = 4;

/// The limit on a small node.
const MEMORY_LIMIT_MIN: ByteSize = ByteSize::mib(512);

/// What the resolver of the C library and the verification of certificates read. `/etc/resolv.conf` is replaced at any time, so it cannot
/// be named by itself, and may become a symlink into one of the directories below `/run`.
const READABLE: [&str; 7] = [
    "/etc",
    "/lib",
    "/lib64",
    "/usr",
    "/run/NetworkManager",
    "/run/resolvconf",
    "/run/systemd/resolve",
];

/// Confines the calling thread and those that it starts as the ingress. The user and the seccomp filter apply to existing threads too.
///
/// # Errors
/// Fails if the process is not root. A kernel without Landlock is logged: file permissions then protect the agent's files.
pub fn confine_ingress() -> io::Result<()> {
    confine(&INGRESS, system_files())
}

/// Like [`confine_ingress`], for a DNS server.
///
/// # Errors
/// Fails if the process is not root.
pub fn confine_dns() -> io::Result<()> {
    confine(&DNS, system_files())
}

/// Like [`confine_ingress`], for the broker of a DNS server, which reads only the directory `namespaces`.
///
/// # Errors
/// Fails if the process is not root.
pub fn confine_dns_broker(namespaces: &Path) -> io::Result<()> {
    confine(&DNS_BROKER, vec![namespaces.to_path_buf()])
}

/// Like [`confine_ingress`], for the daemon of a userspace WireGuard link, which reads no file.
///
/// # Errors
/// Fails if the process is not root.
pub fn confine_tunnel() -> io::Result<()> {
    confine(&TUNNEL, Vec::new())
}

fn confine(confinement: &Confinement, readable: Vec<PathBuf>) -> io::Result<()> {
    let failed = |step: &str, error: &dyn std::fmt::Display| io::Error::other(format!("failed to {step}: {error}"));
    let status = hide_files(readable).map_err(|error| failed("restrict the access to files", &error))?;
    if status == RulesetStatus::NotEnforced {
        tracing::warn!("this kernel has no Landlock; this process can read the files that every user can");
    }
    change_user(confinement).map_err(|error| failed(&format!("become user {}", confinement.user_id), &error))?;
    filter_system_calls(confinement.capabilities).map_err(|error| failed("load the seccomp filter", &error))
}

fn system_files() -> Vec<PathBuf> {
    let mut readable = Vec::from(READABLE.map(PathBuf::from));
    for variable in ["SSL_CERT_DIR", "SSL_CERT_FILE"] {
        readable.extend(std::env::var_os(variable).iter().flat_map(std::env::split_paths));
    }
    readable.extend(Path::new("/etc/resolv.conf").canonicalize());
    readable
}

fn hide_files(readable: Vec<PathBuf>) -> Result<RulesetStatus, RulesetError> {
    // A path that does not exist is skipped, and an older kernel enforces the rights that it knows.
    let rules = path_beneath_rules(readable, AccessFs::ReadFile | AccessFs::ReadDir);
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(ABI::V5))?;
    Ok(ruleset.create()?.add_rules(rules)?.restrict_self()?.ruleset)
}

/// Removes all but `capabilities` from the bounding set.
pub(super) fn drop_bounding_set(capabilities: u64) -> nix::Result<()> {
    for number in (0..u64::BITS).filter(|number| capabilities & (1 << number) == 0) {
        match capability::drop_bounding(number) {
            // The kernel has fewer capabilities.
            Err(nix::Error::EINVAL) => break,
            dropped => dropped?,
        }
    }
    Ok(())
}

pub(super) fn change_user(confinement: &Confinement) -> nix::Result<()> {
    let capabilities = confinement.capabilities;
    drop_bounding_set(capabilities)?;
    let user = Uid::from_raw(confinement.user_id);
    let group = Gid::from_raw(confinement.user_id);
    nix::sys::prctl::set_keepcaps(true)?;
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    capability::set(capabilities, capabilities, 0)
}

fn filter_system_calls(capabilities: u64) -> nix::Result<()> {
    /// `SECCOMP_FILTER_FLAG_TSYNC` (linux/seccomp.h).
    const ALL_THREADS: u32 = 1;
    nix::sys::prctl::set_no_new_privs()?;
    let filter = gantry_runtime::default_seccomp_filter(capabilities);
    seccomp::load(&Vec::from_iter(filter.into_iter().map(seccomp::unpack)), ALL_THREADS)
}

/// Returns how much memory the ingress may use on this node. The DNS servers get as much.
pub(crate) fn memory_limit() -> ByteSize {
    let memory = super::capacity::memory().unwrap_or_default();
    ByteSize(memory.0 / MEMORY_DIVISOR).max(MEMORY_LIMIT_MIN)
}

/// The cgroup of a process that serves the replicas' clients, and so has precedence over the replicas.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessGroup {
    /// The name of the cgroup, below the agent's parent cgroup.
    pub(crate) name: &'static str,
    /// Its weight, as a reservation of this percentage of the node's CPUs.
    cpu_weight_percent: u64,
    /// The percentage of the node's CPUs beyond which it is throttled.
    cpu_limit_percent: Option<u64>,
}

impl ProcessGroup {
    /// It outweighs all reservations together, because it holds the queues and measures the demand just when the node is overloaded.
    /// The limit leaves the replicas a quarter in a flood.
    pub(crate) const INGRESS: Self = Self {
        name: "ingress",
        cpu_weight_percent: 100,
        cpu_limit_percent: Some(75),
    };

    /// A query takes microseconds, so a small weight answers it at once, and bounds a flood.
    pub(crate) const DNS: Self = Self {
        name: "dns",
        cpu_weight_percent: 10,
        cpu_limit_percent: None,
    };

    /// Moves a process into this cgroup below the agent's parent cgroup. It shares that with its draining predecessors. Blocks.
    pub(crate) fn add(self, pid: u32, cgroup_parent: &str) -> Result<(), CgroupError> {
        let share = |percent: u64| MilliCpu(node_cpu().0 * percent / 100);
        let resources = Resources {
            memory_limit: Some(memory_limit()),
            ..Resources::default()
        };
        let group = Group::create(&Layout::detect()?, cgroup_parent, self.name, &Limits::of(&resources)?)?;
        group.add(pid)?;
        // This comes last, because cgroup v1 rejects a quota above that of the parent.
        let cpu = Resources {
            cpu_reservation: share(self.cpu_weight_percent),
            cpu_limit: self.cpu_limit_percent.map(share),
            ..Resources::default()
        };
        group.update(&Limits::of(&cpu)?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    /// Names the file that the probe tries to read.
    const PROBED: &str = "GANTRY_TEST_PROBED_FILE";
    /// The index of the probe's confinement in [`ALL`].
    const PROBE: &str = "GANTRY_TEST_PROBE";
    const ALL: [fn() -> io::Result<()>; 3] = [confine_ingress, confine_dns, || confine_dns_broker(Path::new("/etc"))];

    /// The confinement cannot be undone, so the test runs itself in another process.
    #[test]
    fn a_confined_process_reads_no_key_even_if_everyone_may() {
        if let Some(key) = std::env::var_os(PROBED) {
            let index: usize = std::env::var(PROBE).expect("an index").parse().expect("a number");
            ALL[index]().expect("the process is root");
            assert!(fs::read("/etc/passwd").is_ok());
            let error = fs::read(key).expect_err("the key is hidden");
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
            assert!(Command::new("/bin/true").status().is_err());
            assert!(nix::unistd::setuid(Uid::from_raw(0)).is_err());
            return;
        }
        if !Uid::effective().is_root() {
            return eprintln!("SKIP: needs root");
        }
        let key = tempfile::NamedTempFile::new().expect("a temporary file");
        fs::set_permissions(key.path(), Permissions::from_mode(0o644)).expect("the file exists");
        let name = std::thread::current()
            .name()
            .map(String::from)
            .expect("the test's name");
        for index in 0..ALL.len() {
            let mut probe = Command::new(std::env::current_exe().expect("the test's program"));
            probe.args(["--exact", &name]).env(PROBE, index.to_string());
            let output = probe.env(PROBED, key.path()).output().expect("the probe starts");
            assert!(
                String::from_utf8_lossy(&output.stdout).contains("1 passed"),
                "{index}: {output:?}"
            );
        }
    }
}
