//! Finds a lab's processes in this machine's `/proc`, independently of what Gantry reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use gantry_tests::{Lab, Process};

const DATABASE: &str = "postgres";
/// The programs of the exclusive services.
const EXCLUSIVE: [&str; 2] = [DATABASE, "tail"];
/// A scan reads a file of every process, so a shorter interval takes noticeable CPU time from the cluster.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

fn all() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").expect("/proc is readable").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Process))
}

/// Returns a file of a process, which is empty if the process has exited.
pub fn read(process: Process, file: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{file}", process.0)).unwrap_or_default()
}

fn pid_namespace(process: Process) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{}/ns/pid", process.0)).ok()
}

/// Returns all processes of a host except its init, including those of its containers.
pub fn of_host(lab: &Lab, host: &str) -> Vec<Process> {
    let init = fs::read_to_string(lab.dir(host).join("pid")).expect("the host is up");
    let init = Process(init.trim().parse().expect("a process id"));
    let namespace = pid_namespace(init).expect("the host's init is running");
    let cgroup = format!("/gantry-{}-{host}/", lab.name());
    let is_on_host = |process: Process| {
        pid_namespace(process).as_ref() == Some(&namespace) || read(process, "cgroup").contains(&cgroup)
    };
    all()
        .filter(|process| *process != init && is_on_host(*process))
        .collect()
}

/// Sends SIGKILL to all processes of the database.
pub fn kill_database(lab: &Lab) {
    let processes = all().filter(|process| read(*process, "comm").trim() == DATABASE);
    for process in processes.filter(|process| host_of(*process, lab.name()).is_some()) {
        process.signal("KILL");
    }
}

/// Returns the host of a container's process, if it belongs to the lab.
fn host_of(process: Process, lab: &str) -> Option<String> {
    let cgroups = read(process, "cgroup");
    let (_, rest) = cgroups.split_once(&format!("/gantry-{lab}-"))?;
    Some(rest.split_once('/')?.0.to_string())
}

/// What the scans of an [`InstanceWatch`] have found.
#[derive(Debug, Default)]
pub struct Sightings {
    pub scans: u64,
    /// The hosts that have run the database.
    pub database_hosts: BTreeSet<String>,
    /// Describes each pair of containers that ran an exclusive service at once.
    pub overlaps: BTreeSet<String>,
    programs: BTreeSet<&'static str>,
}

impl Sightings {
    fn scan(&mut self, lab: &str) {
        self.scans += 1;
        let names: Vec<(Process, String)> = all().map(|process| (process, read(process, "comm"))).collect();
        for program in EXCLUSIVE {
            let hosts = instances(&names, program, lab);
            if !hosts.is_empty() {
                self.programs.insert(program);
            }
            if hosts.len() > 1 {
                self.overlaps.insert(format!("{program} runs twice, on {hosts:?}"));
            }
            if program == DATABASE {
                self.database_hosts.extend(hosts);
            }
        }
    }
}

/// Continuously looks for the containers of the exclusive services, until it is dropped.
pub struct InstanceWatch {
    running: mpsc::Sender<()>,
    thread: JoinHandle<Sightings>,
}

impl InstanceWatch {
    pub fn start(lab: &Lab) -> Self {
        let lab = lab.name().to_string();
        let (running, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            let mut sightings = Sightings::default();
            sightings.scan(&lab);
            while stopped.recv_timeout(SCAN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                sightings.scan(&lab);
            }
            sightings
        });
        Self { running, thread }
    }

    pub fn stop(self) -> Sightings {
        drop(self.running);
        let sightings = self.thread.join().expect("the scans succeed");
        assert_eq!(sightings.programs, EXCLUSIVE.into(), "the scans find every program");
        sightings
    }
}

/// Returns the host of each container that runs the program.
fn instances(names: &[(Process, String)], program: &str, lab: &str) -> Vec<String> {
    let mut containers: BTreeMap<PathBuf, Process> = BTreeMap::new();
    for (process, _) in names.iter().filter(|(_, name)| name.trim() == program) {
        if let Some(namespace) = pid_namespace(*process) {
            containers.entry(namespace).or_insert(*process);
        }
    }
    // One may have exited during the scan, before the other started.
    let running = containers.into_values().filter(|process| process.is_alive());
    running.filter_map(|process| host_of(process, lab)).collect()
}
