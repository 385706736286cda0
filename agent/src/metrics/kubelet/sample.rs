//! Measures the node and the containers of its replicas once.

use std::fs;

use gantry_cgroup::Stats;
use gantry_model::phase::RunState;
use gantry_model::spec::Resources;
use gantry_model::{ApiError, ReplicaId, Timestamp};

use crate::csi::stats::VolumeStats;
use crate::data_dir::Record;
use crate::host::capacity::meminfo_value;
use crate::host::interfaces::{self, Interface};
use crate::metrics::Sources;

/// The unit of `/proc/stat`, which is the same on all supported architectures (proc_stat(5)).
const TICK_US: u64 = 10_000;

/// The whole machine.
#[derive(Debug, Default)]
pub(super) struct NodeSample {
    pub(super) name: String,
    pub(super) at: Timestamp,
    pub(super) booted_at: Timestamp,
    pub(super) cores: u64,
    pub(super) cpu_us: u64,
    pub(super) memory_bytes: u64,
    pub(super) memory_available_bytes: u64,
    /// The file system of the data directory.
    pub(super) disk: FileSystem,
    pub(super) interfaces: Vec<Interface>,
    pub(super) pods: Vec<PodSample>,
    /// The CSI volumes, for the paths that show them.
    pub(super) volumes: Vec<VolumeStats>,
}

#[derive(Debug, Default)]
pub(super) struct FileSystem {
    pub(super) bytes: u64,
    pub(super) used_bytes: u64,
    pub(super) available_bytes: u64,
    pub(super) inodes: u64,
    pub(super) free_inodes: u64,
}

/// A replica with a running container.
#[derive(Debug, Default)]
pub(super) struct PodSample {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) interfaces: Vec<Interface>,
    pub(super) containers: Vec<ContainerSample>,
}

/// A running container.
#[derive(Debug)]
pub(super) struct ContainerSample {
    pub(super) id: ReplicaId,
    pub(super) name: String,
    pub(super) image: String,
    pub(super) started_at: Timestamp,
    pub(super) resources: Resources,
    pub(super) stats: Stats,
}

impl NodeSample {
    /// Reads the cgroups and `/proc`. Blocking.
    pub(super) fn take(sources: &Sources) -> Result<Self, ApiError> {
        let records = sources.shared.disk.records()?;
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory = |key| meminfo_value(&meminfo, key).unwrap_or_default().0;
        let boot_seconds = numbers(&stat, "btime ").first().copied().unwrap_or(0);
        let disk = rustix::fs::statvfs(&sources.data_dir).map(|found| FileSystem {
            bytes: found.f_blocks * found.f_frsize,
            used_bytes: found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize,
            available_bytes: found.f_bavail * found.f_frsize,
            inodes: found.f_files,
            free_inodes: found.f_ffree,
        });
        Ok(Self {
            name: sources.node.clone(),
            at: sources.shared.clock.now(),
            booted_at: Timestamp(boot_seconds * 1000),
            cores: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            cpu_us: busy_us(&stat),
            memory_bytes: memory("MemTotal:"),
            memory_available_bytes: memory("MemAvailable:"),
            disk: disk.unwrap_or_default(),
            interfaces: interfaces::of_process(std::process::id()),
            pods: records.iter().filter_map(|record| pod(sources, record)).collect(),
            volumes: Vec::new(),
        })
    }

    /// Returns the memory that cannot be reclaimed.
    pub(super) const fn working_set_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.memory_available_bytes)
    }

    /// Iterates over all containers, each with its pod.
    pub(super) fn containers(&self) -> impl Iterator<Item = (&PodSample, &ContainerSample)> {
        let pods = self.pods.iter();
        pods.flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)))
    }
}

impl PodSample {
    /// Returns the total of a value over its containers.
    pub(super) fn sum(&self, value: impl Fn(&ContainerSample) -> u64) -> u64 {
        self.containers.iter().map(value).sum()
    }
}

impl ContainerSample {
    /// Returns the anonymous memory, whose name differs between the versions of cgroups.
    pub(super) fn rss_bytes(&self) -> u64 {
        let details = &self.stats.memory.details;
        let found = ["anon", "total_rss", "rss"]
            .into_iter()
            .find_map(|key| details.get(key));
        found.copied().unwrap_or(0)
    }
}

fn pod(sources: &Sources, record: &Record) -> Option<PodSample> {
    let item = &record.item;
    let template = &item.spec.template;
    let observed = sources.shared.outbox.observed(item.id)?;
    let statuses = observed.container_statuses(template).into_iter();
    let running = statuses.filter(|status| status.state == RunState::Running && !observed.phase.is_terminal());
    let containers = running.filter_map(|status| {
        let container = template.get(status.name.as_str())?;
        let id = template.container_id(item.id, &status.name);
        Some(ContainerSample {
            id,
            name: status.name.to_string(),
            image: container.spec.image.clone(),
            started_at: status.started_at?,
            resources: container.resources.clone(),
            stats: sources.containers.supervised(id)?.stats().ok()?,
        })
    });
    let containers: Vec<ContainerSample> = containers.collect();
    let pid = record.machine.observed().pid;
    (!containers.is_empty()).then(|| PodSample {
        namespace: item.namespace.to_string(),
        name: item.pod_name(),
        uid: item.pod_uid(),
        interfaces: pid.map(|pid| interfaces::of_process(pid.get())).unwrap_or_default(),
        containers,
    })
}

/// Returns the numbers on the line that starts with `key`.
fn numbers(stat: &str, key: &str) -> Vec<u64> {
    let line = stat.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
    line.split_whitespace().filter_map(|field| field.parse().ok()).collect()
}

/// Returns the time in user mode, with a nice value, in the kernel, and in hard and soft interrupts.
fn busy_us(stat: &str) -> u64 {
    let ticks = numbers(stat, "cpu ");
    let busy: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|column| ticks.get(column)).sum();
    busy * TICK_US
}

#[cfg(test)]
impl NodeSample {
    /// Returns a node with one container, both of which have used half a core until `at`.
    pub(super) fn example(at: Timestamp) -> Self {
        let mut stats = Stats::default();
        stats.cpu.total_us = at.0 * 500;
        stats.memory.working_set = gantry_model::ByteSize(4096);
        let container = ContainerSample {
            id: ReplicaId(7),
            name: "web".to_string(),
            image: "a\"b".to_string(),
            started_at: Timestamp(0),
            resources: Resources::default(),
            stats,
        };
        let pod = PodSample {
            namespace: "shop".to_string(),
            name: "web-0".to_string(),
            containers: vec![container],
            ..PodSample::default()
        };
        Self {
            at,
            cpu_us: at.0 * 500,
            pods: vec![pod],
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_waiting_and_stolen_time_is_not_usage() {
        assert_eq!(busy_us("cpu  1 2 3 100 100 4 5 100 0 0\ncpu0 9 9 9\n"), 150_000);
    }
}
