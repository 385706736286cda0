//! Finds a lab's processes in this machine's `/proc`, independently of what Gantry reports.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use gantry_tests::{Lab, Process};

/// The programs of the exclusive services.
const EXCLUSIVE: [&str; 2] = ["postgres", "tail"];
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

/// Continuously looks for two containers of an exclusive service, until it is dropped.
pub struct InstanceWatch {
    running: mpsc::Sender<()>,
    thread: JoinHandle<(u64, Vec<String>)>,
}

impl InstanceWatch {
    pub fn start(lab: &str) -> Self {
        let cgroup = format!("/gantry-{lab}-");
        let (running, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            let mut scans = 0;
            let mut overlaps = Vec::new();
            let mut seen = [false; EXCLUSIVE.len()];
            while stopped.recv_timeout(SCAN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                scans += 1;
                let names: Vec<(Process, String)> = all().map(|process| (process, read(process, "comm"))).collect();
                for (program, seen) in EXCLUSIVE.into_iter().zip(&mut seen) {
                    let found = instances(&names, program, &cgroup);
                    *seen |= !found.is_empty();
                    if found.len() > 1 {
                        overlaps.push(format!("{program} runs twice: {found:?}"));
                    }
                }
            }
            assert!(
                seen.iter().all(|seen| *seen),
                "the scans never found one of {EXCLUSIVE:?}"
            );
            (scans, overlaps)
        });
        Self { running, thread }
    }

    /// Returns the number of scans, and a description of each that found two instances.
    pub fn stop(self) -> (u64, Vec<String>) {
        drop(self.running);
        self.thread.join().expect("the scans succeed")
    }
}

/// Returns one process of each container that runs the program.
fn instances(names: &[(Process, String)], program: &str, cgroup: &str) -> Vec<Process> {
    let matching = names
        .iter()
        .filter(|(process, name)| name.trim() == program && read(*process, "cgroup").contains(cgroup));
    let mut found: BTreeMap<PathBuf, Process> = BTreeMap::new();
    for (process, _) in matching {
        if let Some(namespace) = pid_namespace(*process) {
            found.entry(namespace).or_insert(*process);
        }
    }
    // One may have exited during the scan, before the other started.
    found.into_values().filter(|process| process.is_alive()).collect()
}
