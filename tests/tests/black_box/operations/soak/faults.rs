//! The faults of the soak test. Each ends by itself; recovery is left to the cluster.

use std::time::Duration;

use gantry_tests::{Cluster, Lab, Random, until};

use super::workload::check_ready;
use super::{BINARY, SHAPE, processes};

/// What remains of a reboot once a host's processes are dead: only its disk survives.
const REBOOT: &str = r#"
findmnt -rn -o TARGET | grep ^/run/gantry/ | sort -r | xargs -r umount -l
rm -rf /run/gantry/*
nft flush ruleset
for link in $(ls /sys/class/net); do
    case $link in lo | eth0) ;; *) ip link del "$link" || true ;; esac
done
cat /proc/sys/kernel/random/uuid >/run/gantry/boot_id
umount /proc/sys/kernel/random/boot_id 2>/dev/null || true
mount --bind /run/gantry/boot_id /proc/sys/kernel/random/boot_id
"#;
/// Timeout for a command that goes through all members. An upgrade sends the unoptimized binary to each.
const PROCEDURE_SECONDS_MAX: &str = "600";
const FILLER: &str = "/var/lib/gantry/filler";
const SERVER_DIR: &str = "/var/lib/gantry/server";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillDaemon,
    KillDatabase,
    StopDaemon,
    Partition,
    Reboot,
    FullDisk,
    Upgrade,
    CaRotation,
    BackupAndRestore,
}

impl Fault {
    pub const ALL: [Self; 9] = [
        Self::KillDaemon,
        Self::KillDatabase,
        Self::StopDaemon,
        Self::Partition,
        Self::Reboot,
        Self::FullDisk,
        Self::Upgrade,
        Self::CaRotation,
        Self::BackupAndRestore,
    ];

    /// Whether it restarts every server, which would hide a leak.
    pub const fn restarts_all(self) -> bool {
        matches!(self, Self::Upgrade | Self::BackupAndRestore)
    }

    /// Whether the web service must serve every request. The other faults take a node, or its agent, away for longer than its lease.
    pub const fn drops_no_request(self) -> bool {
        !matches!(self, Self::StopDaemon | Self::Partition | Self::Reboot | Self::FullDisk)
    }

    /// Injects the fault and ends it. Returns its description, and the error of a procedure that failed. Nothing on the `spared` hosts is
    /// restarted.
    pub fn inject(self, cluster: &Cluster, random: &mut Random, spared: &[&str]) -> (String, Option<String>) {
        let mut hosts = [cluster.servers(), cluster.agents()].concat();
        if matches!(self, Self::KillDaemon | Self::Reboot | Self::FullDisk) {
            hosts.retain(|host| !spared.contains(&host.as_str()));
        }
        let host = random.pick(&hosts);
        let role = if cluster.servers().contains(&host) {
            "server"
        } else {
            "agent"
        };
        // Shorter or longer than the lease, except that a supervisor restarts a killed daemon soon.
        let seconds_max = if self == Self::KillDaemon {
            2
        } else {
            2 * SHAPE.lease_s as usize
        };
        let length = Duration::from_secs(1 + random.below(seconds_max) as u64);
        let lab = &cluster.lab;
        let daemon = cluster.process(role, &host);
        let restart = || match role {
            "server" => cluster.start_server(&host),
            _ => cluster.start_agent(&host),
        };
        let description = match self {
            Self::KillDatabase | Self::Upgrade | Self::CaRotation | Self::BackupAndRestore => format!("{self:?}"),
            _ => format!("{self:?} of {role} {host} for {length:?}"),
        };
        println!("injecting {description}");
        let mut error = None;
        match self {
            Self::KillDaemon => {
                daemon.kill();
                std::thread::sleep(length);
                restart();
            }
            Self::KillDatabase => {
                let all = processes::of_host(lab, "h4").into_iter();
                all.filter(|process| processes::read(*process, "comm") == "postgres\n")
                    .for_each(|process| process.kill());
            }
            Self::StopDaemon => {
                daemon.signal("STOP");
                std::thread::sleep(length);
                daemon.signal("CONT");
            }
            Self::Partition => {
                lab.partition(&host);
                std::thread::sleep(length);
                lab.heal_partition();
            }
            Self::Reboot => {
                lab.disconnect(&host);
                power_off(lab, &host);
                std::thread::sleep(length);
                lab.reconnect(&host);
                restart();
            }
            Self::FullDisk => {
                let _ = lab.exec(&host, &["sh", "-c", "cat /dev/zero >$0", FILLER]);
                // An idle server writes nothing. The command fails if its server exits.
                let _ = cluster.gantry(&["cluster", "token", "create", "agent", "--ttl", "1m"]);
                std::thread::sleep(length);
                let _ = lab.exec(&host, &["rm", FILLER]).ok();
                // A server exits if it cannot write its log, and its supervisor restarts it.
                until(&format!("{host} is ready"), || {
                    if role == "server" && !cluster.process(role, &host).is_alive() {
                        restart();
                    }
                    check_ready(cluster, &host)
                });
            }
            Self::Upgrade => error = run_procedure(cluster, &["cluster", "upgrade", BINARY, "--force"]),
            // A restore replaces the context, and the rotation must not wait for the earlier one.
            Self::CaRotation => error = run_procedure(cluster, &["cluster", "ca", "rotate", "--force"]),
            Self::BackupAndRestore => restore_all_servers(cluster),
        }
        (description, error)
    }
}

/// Runs a long `gantry` command, and returns its output if it fails.
fn run_procedure(cluster: &Cluster, arguments: &[&str]) -> Option<String> {
    let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
    let prefix = [
        "timeout",
        PROCEDURE_SECONDS_MAX,
        "env",
        "-u",
        "GANTRY_SERVER",
        &context,
        BINARY,
    ];
    let output = cluster.lab.exec("h1", &[prefix.as_slice(), arguments].concat());
    (output.code != 0).then(|| format!("exit code {}: {}{}", output.code, output.out, output.err))
}

fn power_off(lab: &Lab, host: &str) {
    until("the host's processes are dead", || {
        let all = processes::of_host(lab, host);
        // The host's init restarts its `sleep 1000`.
        let alive: Vec<_> = all
            .into_iter()
            .filter(|process| process.is_alive() && processes::read(*process, "cmdline") != "sleep\x001000\x00")
            .collect();
        // Stopped first, so that none records the death of another.
        alive.iter().for_each(|process| process.signal("STOP"));
        alive.iter().for_each(|process| process.signal("KILL"));
        if alive.is_empty() {
            Ok(())
        } else {
            Err(format!("{alive:?}"))
        }
    });
    let _ = lab.exec(host, &["sh", "-ec", REBOOT]).ok();
}

/// Takes a backup, destroys all servers with their data, and restores them.
fn restore_all_servers(cluster: &Cluster) {
    let file = "/srv/soak.backup";
    let _ = cluster.gantry(&["cluster", "backup", file]).ok();
    for host in cluster.servers() {
        cluster.process("server", &host).kill();
        let _ = cluster.lab.exec(&host, &["rm", "-r", SERVER_DIR]).ok();
    }
    let restore = [
        "cluster",
        "restore",
        file,
        "--data-dir",
        SERVER_DIR,
        "--advertise",
        "10.77.0.1:7600",
    ];
    let _ = cluster.gantry(&restore).ok();
    let _ = cluster.lab.exec("h1", &["rm", file]).ok();
    cluster.start_server("h1");
    cluster.until_servers(1);
    let _ = cluster.gantry(&["cluster", "resume"]).ok();
    cluster.renew_token("server");
    cluster.renew_token("agent");
    for (count, host) in (2..).zip(&cluster.servers()[1..]) {
        cluster.start_server(host);
        cluster.until_servers(count);
    }
}
