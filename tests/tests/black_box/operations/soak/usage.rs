//! Checks that the memory, descriptors and disk use of the measured daemons stay flat.

use gantry_tests::Cluster;

use super::{MEASURED, processes};

/// Each quantity, and by how much it may grow in addition to [`GROWTH_PERCENT_MAX`].
const QUANTITIES: [(&str, u64); 3] = [
    ("memory in KiB", 16 << 10),
    ("descriptors", 16),
    ("disk use in KiB", 32 << 10),
];
const GROWTH_PERCENT_MAX: u64 = 25;

/// The [`QUANTITIES`] of each of the [`MEASURED`] daemons at one time.
pub struct Usage([[u64; QUANTITIES.len()]; MEASURED.len()]);

impl Usage {
    pub fn measure(cluster: &Cluster) -> Self {
        let first_number = |text: &str| -> u64 {
            let word = text.split_whitespace().next().unwrap_or_default();
            word.parse().unwrap_or_else(|_| panic!("expected a number: '{text}'"))
        };
        Self(MEASURED.map(|(role, host)| {
            let process = cluster.process(role, host);
            let status = processes::read(process, "status");
            let (_, memory) = status.split_once("RssAnon:").expect("the daemon is running");
            let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.0)).expect("the daemon is running");
            let disk = cluster.lab.exec(host, &["du", "-skx", "/var/lib/gantry"]).out;
            [first_number(memory), descriptors.count() as u64, first_number(&disk)]
        }))
    }
}

/// Prints the peaks of the first and the last third of the samples, and returns those that have grown too much.
pub fn report(samples: &[Usage]) -> Vec<String> {
    let third = samples.len() / 3;
    let mut violations = Vec::new();
    for (daemon, (role, _)) in MEASURED.into_iter().enumerate() {
        for (index, (quantity, slack)) in QUANTITIES.into_iter().enumerate() {
            let peak = |part: &[Usage]| part.iter().map(|usage| usage.0[daemon][index]).max().unwrap_or(0);
            let first = peak(&samples[..third]);
            let last = peak(&samples[samples.len() - third..]);
            let line = format!("{role} {quantity}: {first} at first, {last} at the end");
            println!("FIGURE soak: {line}");
            if last > first + first * GROWTH_PERCENT_MAX / 100 + slack {
                violations.push(line);
            }
        }
    }
    violations
}
