//! The faults of the soak test. Each ends by itself; recovery is left to the cluster.

use std::time::Duration;

use gantry_tests::{Cluster, Random, until};

use super::workload::{Workload, check_ready};
use super::{BINARY, SHAPE, processes};

/// Timeout for a command that goes through all members. An upgrade sends the unoptimized binary to each.
const PROCEDURE_SECONDS_MAX: &str = "600";
/// The steps of a wall clock, in seconds.
const CLOCK_STEPS: [i64; 4] = [-86_400, -90, 90, 86_400];
const SERVER_DIR: &str = "/var/lib/gantry/server";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillDaemon,
    KillDatabase,
    StopDaemon,
    Partition,
    PowerCut,
    PowerCutOfAll,
    FullDisk,
    ReadOnlyDisk,
    ServerRollback,
    ClockStep,
    Rollout,
    Upgrade,
    CaRotation,
    BackupAndRestore,
}

impl Fault {
    pub const ALL: [Self; 14] = [
        Self::KillDaemon,
        Self::KillDatabase,
        Self::StopDaemon,
        Self::Partition,
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::FullDisk,
        Self::ReadOnlyDisk,
        Self::ServerRollback,
        Self::ClockStep,
        Self::Rollout,
        Self::Upgrade,
        Self::CaRotation,
        Self::BackupAndRestore,
    ];

    /// Whether it restarts every server, which would hide a leak.
    pub const fn restarts_all(self) -> bool {
        matches!(self, Self::PowerCutOfAll | Self::Upgrade | Self::BackupAndRestore)
    }

    /// Whether the web service must serve every request. The other faults take a node, or its agent, away for longer than its lease.
    pub const fn drops_no_request(self) -> bool {
        !matches!(
            self,
            Self::StopDaemon
                | Self::Partition
                | Self::PowerCut
                | Self::PowerCutOfAll
                | Self::FullDisk
                | Self::ReadOnlyDisk
        )
    }

    /// Injects the fault and ends it. Returns its description, and the error of a procedure that failed. Nothing on the `spared` hosts is
    /// restarted.
    pub fn inject(
        self,
        cluster: &Cluster,
        workload: &mut Workload<'_>,
        random: &mut Random,
        spared: &[&str],
    ) -> (String, Option<String>) {
        let members = [cluster.servers(), cluster.agents()].concat();
        let mut hosts = if self == Self::ServerRollback {
            cluster.servers()
        } else {
            members.clone()
        };
        if !matches!(self, Self::StopDaemon | Self::Partition | Self::ClockStep) {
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
            Self::KillDatabase | Self::Rollout | Self::Upgrade | Self::CaRotation | Self::BackupAndRestore => {
                format!("{self:?}")
            }
            Self::PowerCutOfAll => format!("{self:?} for {length:?}"),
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
            Self::KillDatabase => kill_database(cluster),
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
            Self::PowerCut | Self::PowerCutOfAll => {
                let victims = if self == Self::PowerCut {
                    vec![host.clone()]
                } else {
                    members
                };
                lab.cut_power(&victims.iter().map(String::as_str).collect::<Vec<_>>());
                std::thread::sleep(length);
                victims.iter().for_each(|victim| cluster.power_on(victim));
            }
            Self::ReadOnlyDisk => {
                lab.make_disk_read_only(&host);
                write_to_servers(cluster);
                std::thread::sleep(length);
                // Only mounting the file system again ends this fault.
                lab.cut_power(&[&host]);
                cluster.power_on(&host);
            }
            Self::ServerRollback => {
                lab.snapshot_disk(&host);
                write_to_servers(cluster);
                std::thread::sleep(length);
                lab.cut_power(&[&host]);
                lab.roll_back_disk(&host);
                cluster.power_on(&host);
            }
            Self::ClockStep => step_clock(cluster, &host, random.pick(&CLOCK_STEPS), length),
            Self::FullDisk => {
                lab.fill_disk(&host);
                write_to_servers(cluster);
                std::thread::sleep(length);
                lab.free_disk(&host);
                // A server exits if it cannot write its log, and its supervisor restarts it.
                until(&format!("{host} is ready"), || {
                    if role == "server" && !cluster.process(role, &host).is_alive() {
                        restart();
                    }
                    check_ready(cluster, &host)
                });
            }
            Self::Rollout => error = workload.roll_out().err(),
            Self::Upgrade => error = run_procedure(cluster, &["cluster", "upgrade", BINARY, "--force"]).err(),
            // A restore replaces the context, and the rotation must not wait for the earlier one.
            Self::CaRotation => error = run_procedure(cluster, &["cluster", "ca", "rotate", "--force"]).err(),
            Self::BackupAndRestore => restore_all_servers(cluster),
        }
        (description, error)
    }
}

fn kill_database(cluster: &Cluster) {
    let all = processes::of_host(&cluster.lab, "h4").into_iter();
    all.filter(|process| processes::read(*process, "comm") == "postgres\n")
        .for_each(|process| process.kill());
}

fn step_clock(cluster: &Cluster, host: &str, seconds: i64, length: Duration) {
    println!("  by {seconds} s");
    cluster.lab.set_clock_offset(host, seconds);
    // The daemons see a step only after a moment.
    std::thread::sleep(length + Duration::from_secs(2));
    write_to_servers(cluster);
    cluster.lab.set_clock_offset(host, 0);
}

/// Runs a long `gantry` command, and returns its output if it fails.
pub fn run_procedure(cluster: &Cluster, arguments: &[&str]) -> Result<(), String> {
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
    if output.code == 0 {
        Ok(())
    } else {
        Err(format!(
            "{arguments:?}: exit code {}: {}{}",
            output.code, output.out, output.err
        ))
    }
}

/// An idle server writes nothing. The command fails if its server exits.
fn write_to_servers(cluster: &Cluster) {
    let _ = cluster.gantry(&["cluster", "token", "create", "agent", "--ttl", "1m"]);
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
