//! Measures what all processes leave of the node's CPU and memory, under the tightest limit that applies. Everything here blocks.

use std::fs;

use gantry_cgroup::{Group, Headroom};
use gantry_model::Timestamp;
use gantry_model::usage_report::{Compute, Supply};

use crate::drivers::containers::Containers;
use crate::host::capacity::host_memory;

/// The unit of `/proc/stat`: `USER_HZ` is 100 on all supported architectures.
const TICK_US: u64 = 10_000;

/// The cumulative CPU time of the machine, and of each enclosing cgroup that has a quota.
#[derive(Debug, Clone, Copy)]
pub(super) struct CpuCounters {
    at: Timestamp,
    counters: [Option<CpuCounter>; 3],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CpuCounter {
    used_us: u64,
    total_millis: u64,
}

impl CpuCounters {
    pub(super) fn read(containers: &Containers, at: Timestamp) -> Self {
        let machine = fs::read_to_string("/proc/stat").ok().and_then(|text| parse_stat(&text));
        let [root, parent] = enclosing_groups(containers).map(|group| {
            Some(CpuCounter {
                total_millis: group.cpu_quota_millis()?,
                used_us: group.usage().ok()?.cpu_us,
            })
        });
        Self {
            at,
            counters: [machine, root, parent],
        }
    }

    /// Returns the mean supply since an earlier reading.
    pub(super) fn supply_since(self, earlier: Self) -> Supply {
        let limits = self
            .counters
            .into_iter()
            .zip(earlier.counters)
            .filter_map(|(now, before)| {
                let used_us = now?.used_us.checked_sub(before?.used_us)?;
                // Microseconds per millisecond are thousandths of a core.
                Some(Headroom::of(
                    now?.total_millis,
                    used_us.checked_div(self.at.since(earlier.at).0)?,
                ))
            });
        tightest(Compute::Cpu, limits)
    }
}

pub(super) fn memory(containers: &Containers) -> Supply {
    let groups = enclosing_groups(containers);
    tightest(
        Compute::Memory,
        groups.iter().filter_map(Group::memory_headroom).chain(host_memory()),
    )
}

/// Lets the memory reservations of the containers take effect. Blocks.
pub(super) fn protect_reservations(containers: &Containers) {
    let [_, parent] = enclosing_groups(containers);
    if let Err(error) = parent.protect_reservations() {
        tracing::debug!(%error, "failed to protect the reserved memory");
    }
}

/// The root cgroup has limits if the node is itself a container.
fn enclosing_groups(containers: &Containers) -> [Group; 2] {
    let (_, layout, parent) = containers.launcher();
    ["", parent.as_str()].map(|name| Group::at(&layout, "", name))
}

fn tightest(resource: Compute, limits: impl Iterator<Item = Headroom>) -> Supply {
    let supplies = limits.map(|Headroom { available, total }| Supply { available, total });
    supplies
        .min_by_key(|supply| resource.slack(*supply))
        .unwrap_or_default()
}

/// Parses the times of all CPUs, which `proc_stat(5)` lists first, and counts the lines of single ones.
fn parse_stat(text: &str) -> Option<CpuCounter> {
    let mut lines = text.lines().take_while(|line| line.starts_with("cpu"));
    let ticks: Vec<u64> = lines
        .next()?
        .split_whitespace()
        .filter_map(|field| field.parse().ok())
        .collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, steal] = *ticks.first_chunk::<8>()?;
    Some(CpuCounter {
        used_us: (user + nice + system + irq + softirq + steal).saturating_mul(TICK_US),
        total_millis: lines.count() as u64 * 1000,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tightest_cpu_limit_counts() {
        let reading = |seconds: u64, quota: Option<u64>| {
            let ticks = seconds * 50;
            let machine = parse_stat(&format!(
                "cpu  {ticks} 0 0 {ticks} {ticks} 0 0 0 0 0\ncpu0 1\ncpu1 1\nintr 5\n"
            ));
            let group = quota.map(|total_millis| CpuCounter {
                used_us: seconds * 400_000,
                total_millis,
            });
            CpuCounters {
                at: Timestamp(seconds * 1000),
                counters: [machine, None, group],
            }
        };
        for (quota, available, total) in [(None, 1500, 2000), (Some(500), 100, 500)] {
            assert_eq!(
                reading(20, quota).supply_since(reading(10, quota)),
                Supply { available, total }
            );
        }
    }
}
