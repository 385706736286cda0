//! Carries out the steps of a round, each on a thread of its own. Every fault ends by itself; recovery is left to the cluster.
//!
//! **Invariant:** faults of the same machine take turns, because a power cut would end the others.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::Duration;

use gantry_tests::{Cluster, CommandOutput, Lab, until};

use super::hosts::{self, BINARY, WAIT_TIMEOUT, operate};
use super::processes;
use super::rest::Layout;
use super::round::{Kind, Round, Step};
use super::workload::Workload;

/// `RestartSec` of the systemd units.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The daemons see a step of their clock only after this time.
const CLOCK_DELAY: Duration = Duration::from_secs(2);
const PACKET_LOSS_PERCENT: u8 = 30;
const SERVER_DIR: &str = "/var/lib/gantry/server";

/// A step whose command has failed.
pub struct FailedCommand {
    pub step: Step,
    pub output: String,
}

/// Runs all steps to their end.
pub fn run(cluster: &Cluster, workload: &Workload<'_>, layout: &Layout, round: &Round) -> Vec<FailedCommand> {
    let members = hosts::members(cluster).into_iter();
    let runner = &Runner {
        cluster,
        workload,
        layout,
        turns: members.map(|host| (host, Mutex::new(()))).collect(),
    };
    std::thread::scope(|scope| {
        let steps = round.steps.iter();
        let threads: Vec<_> = steps.map(|step| scope.spawn(|| runner.run(*step))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .filter_map(|result| result.expect("the step can be carried out").err())
            .collect()
    })
}

struct Runner<'a> {
    cluster: &'a Cluster,
    workload: &'a Workload<'a>,
    layout: &'a Layout,
    turns: BTreeMap<String, Mutex<()>>,
}

impl Runner<'_> {
    fn run(&self, step: Step) -> Result<(), FailedCommand> {
        sleep(step.start);
        let _turns = self.take_turns(&step);
        self.carry_out(&step).map_err(|output| FailedCommand { step, output })
    }

    /// Waits for the machines that the step needs, always in the same order.
    fn take_turns(&self, step: &Step) -> Vec<MutexGuard<'_, ()>> {
        let is_exclusive = step.kind.restarts_daemons() || matches!(step.kind, Kind::Stall | Kind::ClockStep);
        let turns = self.turns.iter();
        turns
            .filter(|(host, _)| is_exclusive && self.layout.is_affected(step, host))
            .map(|(_, turn)| turn.lock().unwrap_or_else(PoisonError::into_inner))
            .collect()
    }

    fn carry_out(&self, step: &Step) -> Result<(), String> {
        let cluster = self.cluster;
        let host = step.role.map_or("", |role| self.layout.host(role));
        match step.kind {
            Kind::Rollout => self.workload.roll_out()?,
            Kind::Scale => self.command(&format!("service scale soak/web={} --wait {WAIT_TIMEOUT}", step.value))?,
            Kind::UpdateDatabase => self.workload.update_database()?,
            Kind::Move => self.command(&format!("volume move soak/soak_data {host}"))?,
            Kind::Drain => self.command(&format!("node drain {host} {WAIT_TIMEOUT}"))?,
            Kind::DrainKeepingVolumes => self.command(&format!("node drain {host} --keep-volumes {WAIT_TIMEOUT}"))?,
            Kind::TransferLeader => self.command("cluster transfer-leader")?,
            // A restore replaces the context, and the rotation must not wait for the earlier one.
            Kind::RotateCa => self.command("cluster ca rotate --force")?,
            Kind::Upgrade => self.command(&format!("cluster upgrade {BINARY} --force"))?,
            Kind::RestoreServers => restore_all_servers(cluster),
            Kind::Restart => restart_after(cluster, host, "TERM"),
            Kind::Kill => restart_after(cluster, host, "KILL"),
            Kind::Reboot => {
                hosts::shut_down(cluster, host);
                sleep(step.length);
                cluster.power_on(host);
            }
            Kind::Remove => remove_and_join_again(cluster, host, step.length),
            Kind::KillDatabase => processes::kill_database(&cluster.lab),
            Kind::Stall => stall(cluster, host, step.length),
            Kind::Partition => partition(&cluster.lab, host, step.length),
            Kind::PacketLoss => lose_packets(&cluster.lab, host, step.length),
            Kind::PowerCut => cut_power(cluster, &[host.to_string()], step.length),
            Kind::PowerCutOfAll => cut_power(cluster, &hosts::members(cluster), step.length),
            Kind::FullDisk => fill_disk(cluster, host, step.length),
            Kind::ReadOnlyDisk => make_disk_read_only(cluster, host, step.length),
            Kind::RollBackDisk => roll_back_disk(cluster, host, step.length),
            Kind::ClockStep => step_clock(cluster, host, step.value, step.length),
        }
        Ok(())
    }

    fn command(&self, line: &str) -> Result<(), String> {
        operate(self.cluster, line).map(drop)
    }
}

fn restart_after(cluster: &Cluster, host: &str, signal: &str) {
    hosts::stop_daemon(cluster, host, signal);
    sleep(RESTART_DELAY);
    hosts::start_daemon(cluster, host);
}

/// Shuts a node down and tries to remove it, without a drain. If Gantry allows that, the machine returns as a new node without its
/// volumes. A refusal is no failure: the node may have the only copy of the data.
fn remove_and_join_again(cluster: &Cluster, host: &str, length: Duration) {
    hosts::shut_down(cluster, host);
    sleep(length);
    if let Err(refusal) = operate(cluster, &format!("node rm {host}")) {
        println!("  {refusal}");
    }
    // A command that has lost its server may still have taken effect. The write that follows it shows that it no longer can.
    let token = until("a token is created", || operate(cluster, "cluster token create agent"));
    let nodes = until("the nodes are listed", || hosts::list(cluster, "node ls"));
    if !nodes.iter().any(|node| node["name"] == host) {
        println!("  {host} was removed, and joins again");
        cluster.use_token("agent", &token);
        wipe_agent(&cluster.lab, host);
    }
    cluster.power_on(host);
}

/// Empties the agent's directory of a host that is off. The images stay, because a rollout may just have loaded the only copy of one.
fn wipe_agent(lab: &Lab, host: &str) {
    let mut command = Command::new("find");
    command.arg(lab.dir(host).join("data/agent/"));
    command.args("-mindepth 1 -maxdepth 1 ! -name images ! -name CLUSTER_VERSIONS -exec rm -r {} +".split(' '));
    let _ = CommandOutput::of(&command.output().expect("find can be run")).ok();
}

fn stall(cluster: &Cluster, host: &str, length: Duration) {
    let daemon = hosts::daemon(cluster, host);
    daemon.signal("STOP");
    sleep(length);
    daemon.signal("CONT");
}

fn partition(lab: &Lab, host: &str, length: Duration) {
    lab.partition(host);
    sleep(length);
    lab.heal_partition();
}

fn lose_packets(lab: &Lab, host: &str, length: Duration) {
    lab.set_packet_loss(PACKET_LOSS_PERCENT, &format!("ip saddr {}", Lab::address(host)));
    sleep(length);
    lab.set_packet_loss(0, "");
}

fn cut_power(cluster: &Cluster, hosts: &[String], length: Duration) {
    let names: Vec<&str> = hosts.iter().map(String::as_str).collect();
    cluster.lab.cut_power(&names);
    sleep(length);
    for host in hosts {
        cluster.power_on(host);
    }
}

fn fill_disk(cluster: &Cluster, host: &str, length: Duration) {
    cluster.lab.fill_disk(host);
    write_to_servers(cluster);
    sleep(length);
    cluster.lab.free_disk(host);
}

fn make_disk_read_only(cluster: &Cluster, host: &str, length: Duration) {
    cluster.lab.make_disk_read_only(host);
    write_to_servers(cluster);
    sleep(length);
    // Only mounting the file system again ends this fault.
    cluster.lab.cut_power(&[host]);
    cluster.power_on(host);
}

fn roll_back_disk(cluster: &Cluster, host: &str, length: Duration) {
    cluster.lab.snapshot_disk(host);
    write_to_servers(cluster);
    sleep(length);
    cluster.lab.cut_power(&[host]);
    cluster.lab.roll_back_disk(host);
    cluster.power_on(host);
}

fn step_clock(cluster: &Cluster, host: &str, seconds: i64, length: Duration) {
    cluster.lab.set_clock_offset(host, seconds);
    sleep(CLOCK_DELAY + length);
    write_to_servers(cluster);
    cluster.lab.set_clock_offset(host, 0);
    sleep(CLOCK_DELAY);
}

/// An idle server writes nothing. The command fails if its server exits.
fn write_to_servers(cluster: &Cluster) {
    let _ = operate(cluster, "cluster token create agent --ttl 1m");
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
