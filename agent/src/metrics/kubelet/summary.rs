//! `/stats/summary`, in the format of the kubelet's `stats/v1alpha1`.

use std::collections::BTreeMap;

use gantry_model::{ReplicaId, Timestamp};
use serde_json::{Value, json};

use super::sample::{ContainerSample, NodeSample, PodSample};
use crate::csi::stats::VolumeStats;
use crate::host::interfaces::Interface;

/// The interval between two samples.
struct Window {
    /// Its end.
    time: String,
    elapsed_ms: u64,
    /// The CPU time of each container at its start.
    cpu_us: BTreeMap<ReplicaId, u64>,
}

/// Returns the summary at `now`, with the CPU usage since `before`.
pub(super) fn of(before: &NodeSample, now: &NodeSample) -> Value {
    let containers = before.containers();
    let window = Window {
        time: format_time(now.at),
        elapsed_ms: now.at.since(before.at).0,
        cpu_us: containers.map(|(_, own)| (own.id, own.stats.cpu.total_us)).collect(),
    };
    let disk = &now.disk;
    let file_system = json!({
        "time": window.time, "capacityBytes": disk.bytes, "usedBytes": disk.used_bytes, "availableBytes": disk.available_bytes,
        "inodes": disk.inodes, "inodesFree": disk.free_inodes, "inodesUsed": disk.inodes.saturating_sub(disk.free_inodes),
    });
    let node = json!({
        "nodeName": now.name,
        "startTime": format_time(now.booted_at),
        "cpu": window.cpu(now.cpu_us, now.cpu_us.saturating_sub(before.cpu_us)),
        "memory": {"time": window.time, "availableBytes": now.memory_available_bytes, "workingSetBytes": now.working_set_bytes()},
        "network": window.network(&now.interfaces),
        "fs": file_system,
        "runtime": {"imageFs": file_system},
    });
    json!({"node": node, "pods": now.pods.iter().map(|pod| window.pod(pod, &now.volumes)).collect::<Value>()})
}

impl Window {
    fn pod(&self, pod: &PodSample, volumes: &[VolumeStats]) -> Value {
        let volumes = volumes.iter().filter(|volume| volume.pod_uids.contains(&pod.uid));
        let containers = pod.containers.iter().map(|container| {
            json!({
                "name": container.name,
                "startTime": format_time(container.started_at),
                "cpu": self.cpu(container.stats.cpu.total_us, self.used_us(container)),
                "memory": self.memory(std::slice::from_ref(container)),
            })
        });
        json!({
            "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
            "startTime": pod.containers.iter().map(|container| container.started_at).min().map(format_time),
            "containers": containers.collect::<Value>(),
            "cpu": self.cpu(pod.sum(|own| own.stats.cpu.total_us), pod.sum(|own| self.used_us(own))),
            "memory": self.memory(&pod.containers),
            "network": self.network(&pod.interfaces),
            "volume": volumes.map(|volume| self.volume(volume)).collect::<Value>(),
        })
    }

    fn volume(&self, volume: &VolumeStats) -> Value {
        let claim = volume
            .claim
            .as_ref()
            .map(|(namespace, name)| json!({"name": name, "namespace": namespace}));
        json!({
            "time": self.time, "name": volume.name, "pvcRef": claim,
            "capacityBytes": volume.bytes.total, "availableBytes": volume.bytes.available, "usedBytes": volume.bytes.used,
            "inodes": volume.inodes.total, "inodesFree": volume.inodes.available, "inodesUsed": volume.inodes.used,
        })
    }

    /// A container that has started in the window has used all of its time there.
    fn used_us(&self, container: &ContainerSample) -> u64 {
        let before = self.cpu_us.get(&container.id).copied().unwrap_or(0);
        container.stats.cpu.total_us.saturating_sub(before)
    }

    fn cpu(&self, total_us: u64, used_us: u64) -> Value {
        let nanocores = used_us.saturating_mul(1_000_000) / self.elapsed_ms.max(1);
        json!({"time": self.time, "usageNanoCores": nanocores, "usageCoreNanoSeconds": total_us.saturating_mul(1000)})
    }

    fn memory(&self, containers: &[ContainerSample]) -> Value {
        let sum = |value: fn(&ContainerSample) -> u64| containers.iter().map(value).sum::<u64>();
        let working_set = sum(|own| own.stats.memory.working_set.0);
        let mut memory = json!({
            "time": self.time, "workingSetBytes": working_set, "usageBytes": sum(|own| own.stats.memory.usage.0),
            "rssBytes": sum(ContainerSample::rss_bytes),
        });
        let limits = containers.iter().map(|own| Some(own.stats.memory.limit?.0));
        if let Some(limit) = limits.sum::<Option<u64>>() {
            memory["availableBytes"] = limit.saturating_sub(working_set).into();
        }
        memory
    }

    /// The fields at the top are those of `eth0`.
    fn network(&self, interfaces: &[Interface]) -> Value {
        let describe = |interface: &Interface| {
            json!({
                "name": interface.name, "rxBytes": interface.received.bytes, "rxErrors": interface.received.errors,
                "txBytes": interface.sent.bytes, "txErrors": interface.sent.errors,
            })
        };
        let main = interfaces.iter().find(|interface| interface.name == "eth0");
        let mut network = main.map_or_else(|| json!({"name": ""}), describe);
        network["time"] = self.time.as_str().into();
        network["interfaces"] = interfaces.iter().map(describe).collect();
        network
    }
}

fn format_time(at: Timestamp) -> String {
    let time = jiff::Timestamp::from_second(i64::try_from(at.0 / 1000).unwrap_or(0));
    time.unwrap_or_default().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_that_between_the_samples() {
        let summary = of(
            &NodeSample::example(Timestamp(8000)),
            &NodeSample::example(Timestamp(10_000)),
        );
        let pod = &summary["pods"][0];
        for subject in [&summary["node"], pod, &pod["containers"][0]] {
            assert_eq!(subject["cpu"]["usageNanoCores"], 500_000_000);
            assert_eq!(subject["cpu"]["time"], "1970-01-01T00:00:10Z");
        }
        assert_eq!(pod["memory"]["workingSetBytes"], 4096);
        assert!(pod["memory"].get("availableBytes").is_none());
    }
}
