//! Checks that the memory, descriptors and disk use of the measured daemons stay flat.

use gantry_tests::{Cluster, Process};

use super::{MEASURED, processes};

/// Each quantity, and by how much it may grow in addition to [`GROWTH_PERCENT_MAX`].
const QUANTITIES: [(&str, u64); 6] = [
    ("memory in KiB", 16 << 10),
    ("descriptors", 16),
    ("disk use without images and volumes in KiB", 32 << 10),
    ("disk use of images in KiB", 32 << 10),
    ("memory of the DNS processes in KiB", 16 << 10),
    ("descriptors of the DNS processes", 16),
];
const GROWTH_PERCENT_MAX: u64 = 25;
/// Measured separately, because a percentage of its size would hide a leak elsewhere.
const IMAGES_DIR: &str = "/var/lib/gantry/agent/images";
/// Not measured, because every move leaves an old copy there for a day.
const VOLUMES_DIR: &str = "/var/lib/gantry/agent/volumes";

/// The [`QUANTITIES`] of each of the [`MEASURED`] daemons at one time.
#[derive(Debug)]
pub struct Usage([[u64; QUANTITIES.len()]; MEASURED.len()]);

impl Usage {
    pub fn measure(cluster: &Cluster) -> Self {
        Self(MEASURED.map(|(role, host)| {
            let daemon = cluster.process(role, host);
            let mut dns = processes::of_host(&cluster.lab, host);
            dns.retain(|process| processes::read(*process, "cmdline").starts_with("gantry\0network\0dns-"));
            let disk_kib = |arguments: &[&str]| {
                let command = [["du", "-skx"].as_slice(), arguments].concat();
                first_number(&cluster.lab.exec(host, &command).out)
            };
            [
                memory_kib(daemon).expect("the daemon is running"),
                descriptors(daemon).expect("the daemon is running"),
                disk_kib(&["--exclude", IMAGES_DIR, "--exclude", VOLUMES_DIR, "/var/lib/gantry"])
                    .expect("the disk is readable"),
                disk_kib(&[IMAGES_DIR]).unwrap_or(0),
                dns.iter().copied().filter_map(memory_kib).sum::<u64>(),
                dns.iter().copied().filter_map(descriptors).sum::<u64>(),
            ]
        }))
    }
}

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

fn memory_kib(process: Process) -> Option<u64> {
    first_number(processes::read(process, "status").split_once("RssAnon:")?.1)
}

fn descriptors(process: Process) -> Option<u64> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", process.0)).ok()?;
    Some(entries.count() as u64)
}

/// Prints the peaks of the first and the last third of the samples, and returns those that have grown too much or were not found.
pub fn report(samples: &[Usage]) -> Vec<String> {
    let third = samples.len() / 3;
    let mut violations = Vec::new();
    for (daemon, (role, _)) in MEASURED.into_iter().enumerate() {
        for (index, (quantity, slack)) in QUANTITIES.into_iter().enumerate() {
            let peak = |part: &[Usage]| part.iter().map(|usage| usage.0[daemon][index]).max().unwrap_or(0);
            let first = peak(&samples[..third]);
            let last = peak(&samples[samples.len() - third..]);
            // A server has neither images nor DNS processes.
            if role == "server" && last == 0 {
                continue;
            }
            let line = format!("{role} {quantity}: {first} at first, {last} at the end");
            println!("FIGURE soak: {line}");
            if last == 0 || last > first + first * GROWTH_PERCENT_MAX / 100 + slack {
                violations.push(line);
            }
        }
    }
    violations
}
