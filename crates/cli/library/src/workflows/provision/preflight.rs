//! Decides from the output of `facts` in `remote.sh` whether a machine can become a member.

use std::ops::RangeInclusive;

use gantry_model::ByteSize;
use gantry_model::object::Role;
use gantry_model::system_ports::{AGENT_PORT, SERVER_PORT, VXLAN_PORT, WIREGUARD_PORTS, pod_port};

use super::ssh::Reply;

/// The runtime needs `mount_setattr(2)`.
const KERNEL_MIN: (u32, u32) = (5, 12);

/// Certificates tolerate more, but a larger difference means that a clock is not synchronized.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 10_000;

/// Room for the binary and a first image, above the 1 GiB at which disk pressure starts.
const DISK_FREE_MIN: ByteSize = ByteSize::mib(2048);

/// What a machine is checked against.
pub struct Requirements<'a> {
    /// The roles that it does not have yet.
    pub roles: &'a [Role],
    /// The architecture of the binary, if this process's own is to be copied.
    pub architecture: Option<&'a str>,
    /// The servers, of which it must reach one. Empty for a new cluster.
    pub servers: &'a [String],
    /// This machine's time before and after the facts were gathered.
    pub time_ms: RangeInclusive<u64>,
}

/// Returns one line for each failed check: its name, the reason and the remedy.
pub fn check(facts: &Reply, required: &Requirements<'_>) -> Vec<String> {
    let mut failures = system(facts, required);
    if required.roles.contains(&Role::Agent) {
        failures.extend(kernel(facts));
    }
    for role in required.roles {
        failures.extend(ports(facts, *role));
        failures.extend(disk(facts, *role));
    }
    failures
}

fn system(facts: &Reply, required: &Requirements<'_>) -> Vec<String> {
    let mut failures = Vec::new();
    let os = facts.get("os");
    let architecture = facts.get("architecture");
    if !os.split(' ').any(|id| matches!(id, "debian" | "ubuntu")) {
        failures.push(format!(
            "distribution: '{os}' is not Debian or Ubuntu; install the tarball manually"
        ));
    }
    if !facts.has("systemd") {
        failures.push("init system: systemd is not running; install systemd-sysv and reboot".to_string());
    }
    if let Some(own) = required.architecture.filter(|own| *own != architecture) {
        failures.push(format!(
            "architecture: it is {architecture}, but this binary is for {own}; name a package for it with --package"
        ));
    }
    let time_ms: u64 = facts.get("time_ms").parse().unwrap_or_default();
    let difference_ms = time_ms.abs_diff(time_ms.max(*required.time_ms.start()).min(*required.time_ms.end()));
    if difference_ms > CLOCK_DIFFERENCE_MS_MAX {
        failures.push(format!(
            "clock: it differs from this machine's by {} s; run `timedatectl set-ntp true` on both",
            difference_ms / 1000
        ));
    }
    if !required.servers.is_empty() && !facts.has("reaches_server") {
        failures.push(format!(
            "network: it cannot connect to a server ({}); allow that TCP port in the firewalls between them",
            required.servers.join(", ")
        ));
    }
    failures
}

fn kernel(facts: &Reply) -> Vec<String> {
    let mut failures = Vec::new();
    let release = facts.get("kernel");
    let mut numbers = release
        .split(['.', '-', '+'])
        .map(|number| number.parse::<u32>().unwrap_or(0));
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < KERNEL_MIN {
        let (major, minor) = KERNEL_MIN;
        failures.push(format!(
            "kernel: Linux {release} is too old; install {major}.{minor} or later and reboot"
        ));
    }
    if !facts.has("overlay") {
        failures.push("kernel: it has no overlayfs; install the distribution's kernel with its modules".to_string());
    }
    for controller in ["cpu", "memory", "pids"] {
        if !facts
            .get("controllers")
            .split([' ', ','])
            .any(|name| name == controller)
        {
            failures.push(format!(
                "cgroups: the {controller} controller is missing; remove cgroup_disable from the kernel command line, or add \
                 cgroup_enable={controller}, and reboot"
            ));
        }
    }
    failures
}

fn ports(facts: &Reply, role: Role) -> Vec<String> {
    // A daemon that has run here may hold its own ports, and the agent's tunnels outlive it.
    if facts.has(&format!("{role}.active")) || facts.has(&format!("{role}.certificate")) {
        return Vec::new();
    }
    let default = if role == Role::Server { SERVER_PORT } else { AGENT_PORT };
    let configured = facts.get(&format!("{role}.listen")).rsplit_once(':');
    let port = configured.and_then(|(_, port)| port.parse().ok()).unwrap_or(default);
    let mut needed = vec![("tcp", port), ("udp", port)];
    if role == Role::Agent {
        needed.extend([VXLAN_PORT, WIREGUARD_PORTS[0], WIREGUARD_PORTS[1]].map(|port| ("udp", port)));
    } else {
        needed.push(("tcp", pod_port(port)));
    }
    needed.retain(|(protocol, port)| {
        facts
            .get(protocol)
            .split(' ')
            .any(|used| used.parse::<u16>() == Ok(*port))
    });
    let describe = |(protocol, port): (&str, u16)| {
        format!("ports: {port}/{protocol} is in use; find the program with `ss -tulpn sport = :{port}` and stop it")
    };
    needed.into_iter().map(describe).collect()
}

fn disk(facts: &Reply, role: Role) -> Option<String> {
    let dir = facts.get(&format!("{role}.dir"));
    let mut fields = facts.get(&format!("{role}.disk")).split_whitespace();
    let file_system = fields.next().unwrap_or_default();
    if matches!(file_system, "overlay" | "nfs" | "nfs4" | "tmpfs") {
        return Some(format!(
            "disk: {dir} is on {file_system}; mount a local disk there, such as ext4 or XFS"
        ));
    }
    let free = ByteSize(fields.next().and_then(|bytes| bytes.parse().ok()).unwrap_or(0));
    (free < DISK_FREE_MIN).then(|| {
        format!("disk: {dir} has {free} free, less than {DISK_FREE_MIN}; free space or mount a larger disk there")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: &str = "Welcome\ntime_ms=100500\nos=ubuntu debian\narchitecture=x86_64\nkernel=5.15.0-91-generic\nsystemd=yes\n\
        overlay=yes\ncontrollers=cpuset cpu io memory pids\ntcp=22 7600 \nudp=68 \nagent.dir=/data\nagent.disk=ext4   9000000000\n\
        reaches_server=yes\n";

    fn failures(facts: &str) -> Vec<String> {
        let required = Requirements {
            roles: &[Role::Agent],
            architecture: Some("x86_64"),
            servers: &["10.0.0.1:7600".to_string()],
            time_ms: 100_000..=101_000,
        };
        check(&Reply::parse(facts), &required)
    }

    #[test]
    fn each_defect_is_reported_once_with_a_remedy() {
        assert_eq!(failures(HEALTHY), [""; 0]);
        for (healthy, broken, expected) in [
            ("ubuntu debian", "fedora", "distribution: 'fedora'"),
            ("systemd=yes", "", "init system"),
            ("x86_64", "aarch64", "architecture: it is aarch64"),
            ("100500", "161000", "clock: it differs from this machine's by 60 s"),
            ("100500", "40000", "clock: it differs from this machine's by 60 s"),
            ("reaches_server=yes", "", "network"),
            ("5.15.0", "5.4.0", "kernel: Linux 5.4.0"),
            ("overlay=yes", "", "kernel: it has no overlayfs"),
            ("cpuset cpu ", "rw,cpuset,", "cgroups: the cpu controller"),
            ("tcp=22", "tcp=7601", "ports: 7601/tcp"),
            ("tcp=22", "agent.listen=0.0.0.0:22\ntcp=22", "ports: 22/tcp"),
            ("udp=68", "udp=7604", "ports: 7604/udp"),
            ("9000000000", "1000", "disk: /data has"),
            ("ext4", "nfs4", "disk: /data is on nfs4"),
        ] {
            let found = failures(&HEALTHY.replace(healthy, broken));
            assert!(
                matches!(&found[..], [line] if line.starts_with(expected) && line.contains("; ")),
                "{expected}: {found:?}"
            );
        }
    }
}
