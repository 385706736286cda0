//! The campaign of power cuts: one host or all lose their power at a random moment of an activity, while clients write to PostgreSQL
//! and to the API. After each cut, no acknowledged write is missing, and everything serves again without an operator.
//!
//! `GANTRY_POWER_CUTS` sets the number of cuts, which four clusters share. `GANTRY_POWER_SEED` selects the activities, the hosts and the
//! moments, as fractions of an activity's duration. It does not determine the timing of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use gantry_tests::{
    CommandOutput, FileSystem, Process, Random, Stopwatch, machine_ms, postgres_installation, setting, until,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::site::{Release, Site, VOLUME, WEB_REPLICAS};
use super::writers::Writers;

/// The number of tests among which the cuts are divided.
const CLUSTERS: u64 = 4;
/// The assumed duration of an activity until it has been measured.
const INITIAL_DURATION: Duration = Duration::from_millis(1500);
/// A small snapshot is written within milliseconds, so the wait for one may miss several.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(15);

/// What the cluster is doing when the power fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    /// The replicas of both services are replaced.
    Start,
    /// An image is stored on one node, and pulled by the other for a rollout.
    Pull,
    Rollout,
    /// The database's volume moves to the other node.
    Move,
    Backup,
    /// The volume's node holds the exclusive lock of the backup repository.
    Prune,
    /// A server writes a Raft snapshot.
    Snapshot,
    /// The hosts start after a power cut.
    Boot,
}

impl Activity {
    const ALL: [Self; 8] = [
        Self::Start,
        Self::Pull,
        Self::Rollout,
        Self::Move,
        Self::Backup,
        Self::Prune,
        Self::Snapshot,
        Self::Boot,
    ];
}

/// The choices for one power cut.
#[derive(Debug)]
struct Cut {
    number: usize,
    activity: Activity,
    hosts: Vec<String>,
    /// The moment, in percent of the activity's usual duration.
    percent: u32,
}

struct Campaign<'a> {
    site: &'a Site,
    writers: Writers<'a>,
    release: Release,
    /// The node of the database's volume.
    home: String,
    durations: BTreeMap<Activity, Duration>,
    /// How often each activity was still in progress at its cut.
    interrupted: BTreeMap<Activity, usize>,
}

#[test]
fn a_sample_of_cuts_needs_no_operator() {
    let activities = [Activity::Pull, Activity::Move, Activity::Prune, Activity::Snapshot];
    run(1, FileSystem::Ext4, Random(seed()), &activities);
}

#[test]
#[ignore = "long: a quarter of 200 power cuts"]
fn one_server_on_ext4() {
    run_share(0, 1, FileSystem::Ext4);
}

#[test]
#[ignore = "long: a quarter of 200 power cuts"]
fn one_server_on_xfs() {
    run_share(1, 1, FileSystem::Xfs);
}

#[test]
#[ignore = "long: a quarter of 200 power cuts"]
fn three_servers_on_ext4() {
    run_share(2, 3, FileSystem::Ext4);
}

#[test]
#[ignore = "long: a quarter of 200 power cuts"]
fn three_servers_on_xfs() {
    run_share(3, 3, FileSystem::Xfs);
}

fn seed() -> u64 {
    let seed = setting("GANTRY_POWER_SEED").unwrap_or_else(machine_ms);
    println!("GANTRY_POWER_SEED={seed}");
    seed
}

/// Runs the cuts of one of the [`CLUSTERS`], with all activities equally often.
fn run_share(index: u64, servers: usize, file_system: FileSystem) {
    let cuts = setting("GANTRY_POWER_CUTS").unwrap_or(200).div_ceil(CLUSTERS) as usize;
    let mut random = Random(seed().wrapping_mul(CLUSTERS).wrapping_add(index));
    let mut activities = Vec::new();
    while activities.len() < cuts {
        activities.extend(random.shuffled(&Activity::ALL));
    }
    run(servers, file_system, random, &activities[..cuts]);
}

fn run(servers: usize, file_system: FileSystem, mut random: Random, activities: &[Activity]) {
    let Some(postgres) = postgres_installation() else {
        return eprintln!("SKIP: PostgreSQL is not installed");
    };
    let watch = Stopwatch::start();
    let site = Site::start(servers, file_system, &postgres);
    let mut campaign = Campaign {
        site: &site,
        writers: Writers::start(&site.cluster, &site.client, &postgres),
        release: Release::FIRST,
        home: site.until_volume_is_bound(),
        durations: BTreeMap::new(),
        interrupted: BTreeMap::new(),
    };
    campaign.writers.until_writing();
    println!("deployed after {} ms", watch.ms());
    for (number, activity) in (1..).zip(activities) {
        let cut = campaign.choose(number, *activity, &mut random);
        println!("{cut:?}");
        let round = Stopwatch::start();
        campaign.interrupt(&cut);
        campaign.check_recovery();
        if matches!(activity, Activity::Backup | Activity::Prune) {
            let _ = site.cluster.gantry(&["volume", "backup", VOLUME]).ok();
        }
        println!("  done after {} ms", round.ms());
    }
    if activities.contains(&Activity::Backup) {
        let _ = site.cluster.gantry(&["volume", "backup", VOLUME, "--verify"]).ok();
    }
    let [database_rows, api_rows] = campaign.writers.counts();
    println!(
        "FIGURE power cuts: {servers} server(s) on {}: {} cuts in {} s; none of {database_rows} rows and {api_rows} API writes lost; \
         in progress at the cut: {:?}",
        file_system.name(),
        activities.len(),
        watch.elapsed().as_secs(),
        campaign.interrupted
    );
}

impl Campaign<'_> {
    /// Selects all hosts for a third of the cuts, and otherwise one. That is more often a node, where most activities write.
    fn choose(&self, number: usize, activity: Activity, random: &mut Random) -> Cut {
        let servers = random.shuffled(&self.site.cluster.servers());
        let nodes = self.site.cluster.agents();
        let node = random.pick(&nodes);
        let hosts = match random.below(9) {
            0..3 => [servers, nodes].concat(),
            _ if activity == Activity::Prune => vec![self.home.clone()],
            3..7 if activity != Activity::Snapshot => vec![node],
            _ => servers[..1].to_vec(),
        };
        Cut {
            number,
            activity,
            hosts,
            percent: random.below(120) as u32,
        }
    }

    /// Begins the activity, cuts the power, and checks what was acknowledged of the activity.
    fn interrupt(&mut self, cut: &Cut) {
        let nodes = self.site.cluster.agents();
        let other = nodes.iter().find(|node| **node != self.home).expect("two nodes");
        match cut.activity {
            Activity::Start => {
                self.cut_during(cut, &["service restart bank/db shop/web --wait".to_string()]);
            }
            Activity::Pull | Activity::Rollout => self.interrupt_rollout(cut, &nodes[cut.number % nodes.len()]),
            Activity::Move => {
                let outputs = self.cut_during(cut, &[format!("volume move {VOLUME} {other}")]);
                if !outputs.is_empty() {
                    assert_eq!(&self.site.until_volume_is_bound(), other, "the move was acknowledged");
                }
            }
            Activity::Backup => {
                for output in self.cut_during(cut, &[format!("volume backup {VOLUME} -o json")]) {
                    let snapshot: Value = serde_json::from_str(&output).expect("the command prints JSON");
                    let id = snapshot["id"].as_str().expect("a snapshot has an ID").to_string();
                    assert!(self.site.snapshots().contains(&id), "snapshot {id} was acknowledged");
                }
            }
            Activity::Prune => {
                let backup = until("a backup is stopped while it prunes", || self.stop_backup_in_prune());
                *self.interrupted.entry(cut.activity).or_default() += 1;
                self.cut_power(cut);
                let _ = terminate(backup);
                self.power_on(cut);
            }
            Activity::Snapshot => {
                let is_writing = self.stop_server_in_snapshot(&cut.hosts[0]);
                *self.interrupted.entry(cut.activity).or_default() += usize::from(is_writing);
                self.cycle_power(cut);
            }
            Activity::Boot => {
                self.cycle_power(cut);
                let before = self.writers.counts();
                std::thread::sleep(INITIAL_DURATION * cut.percent / 100);
                let after = self.writers.counts();
                let is_booting = after[0] == before[0] || after[1] == before[1];
                *self.interrupted.entry(cut.activity).or_default() += usize::from(is_booting);
                self.cycle_power(cut);
            }
        }
    }

    fn interrupt_rollout(&mut self, cut: &Cut, importing_node: &str) {
        let site = self.site;
        let mut next = self.release;
        next.version = cut.number;
        let mut commands = Vec::new();
        if cut.activity == Activity::Pull {
            next.image = cut.number;
            commands.push(site.import_command(next, importing_node));
        }
        let imports = commands.len();
        let apply = site.apply_command(next);
        commands.extend([apply.clone(), format!("{apply} --wait")]);

        let acknowledged = self.cut_during(cut, &commands).len();
        if acknowledged > imports {
            self.release = site.until_web_serves(&[next]);
        } else if acknowledged < imports {
            site.until_web_serves(&[self.release]);
        } else {
            // The apply may have been lost, so its client repeats it. The image must still be there.
            site.until_web_serves(&[self.release, next]);
            until("the apply is acknowledged", || {
                let output = site.cluster.run_line(&apply);
                (output.code == 0).then_some(()).ok_or(output.err)
            });
            self.release = site.until_web_serves(&[next]);
        }
    }

    /// Runs `gantry` commands in sequence, and cycles the power at the cut's moment, or as soon as the last has succeeded. Returns the
    /// output of those that succeeded.
    fn cut_during(&mut self, cut: &Cut, commands: &[String]) -> Vec<String> {
        let usual = *self.durations.entry(cut.activity).or_insert(INITIAL_DURATION);
        let moment = usual * cut.percent / 100;
        let watch = Stopwatch::start();
        let mut outputs = Vec::new();
        for line in commands {
            let mut child = self.spawn(line);
            while is_running(&mut child) && watch.elapsed() < moment {
                std::thread::sleep(Duration::from_millis(2));
            }
            if !is_running(&mut child) {
                outputs.push(output_of(child).ok());
                continue;
            }
            // The activity may take longer than assumed, and its end must be hit too.
            self.durations.insert(cut.activity, usual.max(moment * 2));
            *self.interrupted.entry(cut.activity).or_default() += 1;
            self.cut_power(cut);
            let output = terminate(child);
            outputs.extend((output.code == 0).then_some(output.out));
            self.power_on(cut);
            return outputs;
        }
        self.durations.insert(cut.activity, watch.elapsed());
        self.cycle_power(cut);
        outputs
    }

    fn spawn(&self, line: &str) -> Child {
        let arguments: Vec<&str> = line.split(' ').collect();
        let mut command = self.site.cluster.command(&self.site.client, &arguments);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn().expect("gantry can be run")
    }

    /// Stops a server as soon as it begins a snapshot, since cutting the power takes longer than writing one. Returns whether the
    /// snapshot is incomplete.
    fn stop_server_in_snapshot(&self, host: &str) -> bool {
        let cluster = &self.site.cluster;
        let dir = cluster.lab.dir(host).join("data/server/raft/snapshots");
        let has_file = |extension: &str| {
            let mut entries = fs::read_dir(&dir)
                .expect("the server has a directory for snapshots")
                .flatten();
            entries.any(|entry| entry.path().extension().is_some_and(|own| own == extension))
        };
        let watch = Stopwatch::start();
        while !has_file("part") && watch.elapsed() < SNAPSHOT_WAIT_MAX {
            std::thread::sleep(Duration::from_micros(500));
        }
        let server = Pid::from_raw(cluster.process("server", host).0.cast_signed());
        kill(server, Signal::SIGSTOP).expect("the server is running");
        let is_incomplete = has_file("part");
        assert!(is_incomplete || has_file("snapshot"), "{host} takes no snapshots");
        is_incomplete
    }

    /// Starts a backup, and stops its process on the node when that holds its second lock, which is the exclusive one. Returns the
    /// command, or an error if the lock was missed.
    fn stop_backup_in_prune(&self) -> Result<Child, String> {
        let cluster = &self.site.cluster;
        let locks = cluster.dir().join("repository/locks");
        let mut command = self.spawn(&format!("volume backup {VOLUME}"));
        let mut seen = BTreeSet::new();
        let mut process = None;
        while is_running(&mut command) {
            process = process.or_else(|| child_named(cluster.process("agent", &self.home), "gantry-backup"));
            seen.extend(lock_files(&locks));
            let Some(process) = process.filter(|_| seen.len() == 2) else {
                std::thread::sleep(Duration::from_micros(100));
                continue;
            };
            let _ = kill(process, Signal::SIGSTOP);
            // The signal takes effect when the current system call returns.
            until("the process has stopped or exited", || {
                match fs::read_to_string(format!("/proc/{process}/status")) {
                    Ok(status) if !status.contains("(stopped)") && !status.contains("(zombie)") => Err(status),
                    _ => Ok(()),
                }
            });
            if !lock_files(&locks).is_empty() {
                return Ok(command);
            }
            let _ = kill(process, Signal::SIGCONT);
            break;
        }
        Err(format!("it ended with {:?}", output_of(command).ok()))
    }

    fn cycle_power(&self, cut: &Cut) {
        self.cut_power(cut);
        self.power_on(cut);
    }

    fn cut_power(&self, cut: &Cut) {
        let hosts: Vec<&str> = cut.hosts.iter().map(String::as_str).collect();
        self.site.cluster.lab.cut_power(&hosts);
    }

    fn power_on(&self, cut: &Cut) {
        for host in &cut.hosts {
            self.site.cluster.power_on(host);
        }
    }

    /// Real requests come first, because the cluster's own reports may still be those from before the cut.
    fn check_recovery(&mut self) {
        let site = self.site;
        self.writers.until_writing();
        self.home = site.until_volume_is_bound();
        site.cluster.until_settled("web", WEB_REPLICAS);
        site.cluster.until_settled("db", 1);
        site.until_web_serves(&[self.release]);
        self.writers.assert_nothing_is_lost();
        site.until_doctor_passes();
    }
}

/// Returns the names of the complete files in a repository's directory of locks.
fn lock_files(dir: &Path) -> Vec<OsString> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name());
    names.filter(|name| name.len() == 64).collect()
}

fn child_named(parent: Process, name: &str) -> Option<Pid> {
    for thread in fs::read_dir(format!("/proc/{}/task", parent.0)).ok()?.flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            if fs::read_to_string(format!("/proc/{child}/comm")).is_ok_and(|own| own.trim() == name) {
                return child.parse().ok().map(Pid::from_raw);
            }
        }
    }
    None
}

fn is_running(child: &mut Child) -> bool {
    child.try_wait().expect("the command can be waited for").is_none()
}

fn output_of(child: Child) -> CommandOutput {
    CommandOutput::of(&child.wait_with_output().expect("the command can be waited for"))
}

/// Ends a command, so that it repeats no request after the power has returned.
fn terminate(mut child: Child) -> CommandOutput {
    until("the command has exited", || {
        if !is_running(&mut child) {
            return Ok(());
        }
        // nsenter does not forward signals, but its child `timeout` does.
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id())).unwrap_or_default();
        if let Ok(pid) = children.trim().parse() {
            Process(pid).signal("TERM");
        }
        Err("it is running".to_string())
    });
    output_of(child)
}
