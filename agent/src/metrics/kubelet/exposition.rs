//! The kubelet's metrics in the text format of Prometheus. Dashboards and metrics-server rely on their names and labels.

use std::fmt::Write;

use gantry_model::Timestamp;
use gantry_telemetry::seconds;

use super::sample::{ContainerSample, NodeSample, PodSample};
use crate::csi::stats::VolumeStats;
use crate::host::interfaces::Traffic;

/// A metric of each container.
type Metric = (&'static str, fn(&ContainerSample) -> Option<f64>);

/// A counter of a network interface.
type Counter = (&'static str, fn(&Traffic) -> u64);

/// A gauge of each claim.
type VolumeGauge = (&'static str, fn(&VolumeStats) -> i64);

/// The CPU period of a container that sets none.
const CPU_PERIOD_US: u64 = 100_000;

const CPU: Metric = ("container_cpu_usage_seconds_total", |container| {
    from_us(container.stats.cpu.total_us)
});
const WORKING_SET: Metric = ("container_memory_working_set_bytes", |container| {
    count(container.stats.memory.working_set.0)
});
const START_TIME: Metric = ("container_start_time_seconds", |container| {
    Some(seconds(container.started_at))
});

const CADVISOR: &[Metric] = &[
    START_TIME,
    ("container_cpu_user_seconds_total", |own| from_us(own.stats.cpu.user_us)),
    ("container_cpu_system_seconds_total", |own| {
        from_us(own.stats.cpu.system_us)
    }),
    ("container_cpu_cfs_periods_total", |own| {
        own.resources.cpu_limit.and(count(own.stats.cpu.periods))
    }),
    ("container_cpu_cfs_throttled_periods_total", |own| {
        own.resources.cpu_limit.and(count(own.stats.cpu.throttled_periods))
    }),
    ("container_cpu_cfs_throttled_seconds_total", |own| {
        own.resources.cpu_limit.and(from_us(own.stats.cpu.throttled_us))
    }),
    ("container_memory_usage_bytes", |own| count(own.stats.memory.usage.0)),
    ("container_memory_max_usage_bytes", |own| {
        count(own.stats.memory.peak?.0)
    }),
    ("container_memory_cache", |own| count(own.stats.memory.cache.0)),
    ("container_memory_rss", |own| count(own.rss_bytes())),
    ("container_memory_swap", |own| count(own.stats.memory.swap?.0)),
    ("container_memory_failcnt", |own| count(own.stats.memory.limit_hits)),
    ("container_oom_events_total", |own| count(own.stats.memory.oom_kills)),
    ("container_threads", |own| count(own.stats.pids.current)),
    ("container_fs_reads_total", |own| {
        count(own.stats.io.values().map(|device| device.reads).sum())
    }),
    ("container_fs_writes_total", |own| {
        count(own.stats.io.values().map(|device| device.writes).sum())
    }),
    ("container_fs_reads_bytes_total", |own| {
        count(own.stats.io.values().map(|device| device.read_bytes).sum())
    }),
    ("container_fs_writes_bytes_total", |own| {
        count(own.stats.io.values().map(|device| device.write_bytes).sum())
    }),
    ("container_spec_cpu_period", |own| count(period_us(own))),
    ("container_spec_cpu_quota", |own| {
        count(own.resources.cpu_limit?.0.saturating_mul(period_us(own)) / 1000)
    }),
    ("container_spec_cpu_shares", |own| count(own.resources.cpu_shares?)),
    ("container_spec_memory_limit_bytes", |own| {
        count(own.stats.memory.limit.unwrap_or_default().0)
    }),
];

/// The counters of an interface in each direction.
const TRAFFIC: [Counter; 4] = [
    ("bytes", |traffic| traffic.bytes),
    ("packets", |traffic| traffic.packets),
    ("errors", |traffic| traffic.errors),
    ("packets_dropped", |traffic| traffic.dropped),
];

const VOLUME_STATS: [VolumeGauge; 6] = [
    ("capacity_bytes", |volume| volume.bytes.total),
    ("available_bytes", |volume| volume.bytes.available),
    ("used_bytes", |volume| volume.bytes.used),
    ("inodes", |volume| volume.inodes.total),
    ("inodes_free", |volume| volume.inodes.available),
    ("inodes_used", |volume| volume.inodes.used),
];

/// A response that is being written.
struct Text {
    body: String,
    /// The time of all samples, which metrics-server requires.
    at: Option<Timestamp>,
}

/// Returns `/metrics`.
pub(super) fn kubelet(node: &NodeSample) -> String {
    let mut text = Text::new(None);
    let containers = node.containers().count() as f64;
    text.add("kubelet_node_name", [(labels(&[("node", &node.name)]), 1.0)]);
    text.add("kubelet_running_pods", [(String::new(), node.pods.len() as f64)]);
    let running = labels(&[("container_state", "running")]);
    text.add("kubelet_running_containers", [(running, containers)]);
    for (name, value) in VOLUME_STATS.into_iter().filter(|_| !node.volumes.is_empty()) {
        let series = node.volumes.iter().filter_map(|volume| {
            let (namespace, claim) = volume.claim.as_ref()?;
            let names = [
                ("namespace", namespace.as_str()),
                ("persistentvolumeclaim", claim.as_str()),
            ];
            Some((labels(&names), value(volume) as f64))
        });
        text.add(&format!("kubelet_volume_stats_{name}"), series);
    }
    text.body
}

/// Returns `/metrics/resource`.
pub(super) fn resource(node: &NodeSample) -> String {
    let mut text = Text::new(Some(node.at));
    for (name, value) in [CPU, WORKING_SET, START_TIME] {
        let series = node.containers().filter_map(|(pod, container)| {
            let names = [
                ("container", container.name.as_str()),
                ("namespace", pod.namespace.as_str()),
                ("pod", pod.name.as_str()),
            ];
            Some((labels(&names), value(container)?))
        });
        text.add(name, series);
    }
    for (name, (_, value), of_node) in [
        ("cpu_usage_seconds_total", CPU, node.cpu_us as f64 / 1e6),
        ("memory_working_set_bytes", WORKING_SET, node.working_set_bytes() as f64),
    ] {
        let series = node.pods.iter().map(|pod| {
            let names = [("namespace", pod.namespace.as_str()), ("pod", pod.name.as_str())];
            (labels(&names), pod.containers.iter().filter_map(value).sum::<f64>())
        });
        text.add(&format!("pod_{name}"), series);
        text.add(&format!("node_{name}"), [(String::new(), of_node)]);
    }
    text.body
}

/// Returns `/metrics/cadvisor`. The root cgroup stands for the node.
pub(super) fn cadvisor(node: &NodeSample) -> String {
    let mut text = Text::new(None);
    text.add("machine_cpu_cores", [(String::new(), node.cores as f64)]);
    text.add("machine_memory_bytes", [(String::new(), node.memory_bytes as f64)]);
    let containers: Vec<(String, &ContainerSample)> = node
        .containers()
        .map(|(pod, container)| (cgroup_labels(pod, container, &container.name), container))
        .collect();
    let with_root = [
        (CPU, Some(node.cpu_us as f64 / 1e6)),
        (WORKING_SET, Some(node.working_set_bytes() as f64)),
    ];
    let others = CADVISOR.iter().map(|metric| (*metric, None));
    for ((name, value), root) in with_root.into_iter().chain(others) {
        let root = root.map(|root| (labels(&[("id", "/")]), root));
        let series = containers.iter();
        let series = series.filter_map(|(labels, container)| Some((labels.clone(), value(container)?)));
        text.add(name, root.into_iter().chain(series));
    }
    let last_seen = containers.iter().map(|(labels, _)| (labels.clone(), seconds(node.at)));
    text.add("container_last_seen", last_seen);
    describe_networks(&mut text, node);
    text.body
}

/// The containers of a pod share its interfaces, so these series name none of them.
fn describe_networks(text: &mut Text, node: &NodeSample) {
    let mut interfaces = Vec::new();
    for pod in &node.pods {
        let Some(first) = pod.containers.first() else { continue };
        let shared = cgroup_labels(pod, first, "");
        for interface in &pod.interfaces {
            let own = labels(&[("interface", &interface.name)]);
            interfaces.push((format!("{shared},{own}"), [interface.received, interface.sent]));
        }
    }
    for (index, direction) in ["receive", "transmit"].into_iter().enumerate() {
        for (name, value) in TRAFFIC {
            let series = interfaces.iter();
            let series = series.map(|(labels, traffic)| (labels.clone(), value(&traffic[index]) as f64));
            text.add(&format!("container_network_{direction}_{name}_total"), series);
        }
    }
}

fn cgroup_labels(pod: &PodSample, container: &ContainerSample, name: &str) -> String {
    labels(&[
        ("container", name),
        ("id", &format!("/pod{}/{}", pod.uid, container.id)),
        ("image", &container.image),
        ("name", &container.id.to_string()),
        ("namespace", &pod.namespace),
        ("pod", &pod.name),
    ])
}

fn labels(pairs: &[(&str, &str)]) -> String {
    let pairs = pairs.iter().map(|(name, value)| {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        format!("{name}=\"{value}\"")
    });
    pairs.collect::<Vec<_>>().join(",")
}

fn count(value: u64) -> Option<f64> {
    Some(value as f64)
}

fn from_us(value: u64) -> Option<f64> {
    Some(count(value)? / 1e6)
}

fn period_us(container: &ContainerSample) -> u64 {
    container.resources.cpu_period_us.unwrap_or(CPU_PERIOD_US)
}

impl Text {
    const fn new(at: Option<Timestamp>) -> Self {
        Self {
            body: String::new(),
            at,
        }
    }

    /// Adds a metric with its series, each of which has its labels and its value.
    fn add(&mut self, name: &str, series: impl IntoIterator<Item = (String, f64)>) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let at = self.at.map(|at| format!(" {}", at.millis())).unwrap_or_default();
        // Writing to a string cannot fail.
        let _ = writeln!(self.body, "# TYPE {name} {kind}");
        for (labels, value) in series {
            let _ = match labels.is_empty() {
                true => writeln!(self.body, "{name} {value}{at}"),
                false => writeln!(self.body, "{name}{{{labels}}} {value}{at}"),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_metrics_have_the_labels_and_times_that_metrics_server_reads() {
        let text = resource(&NodeSample::example(Timestamp(3000)));
        for line in [
            r#"container_cpu_usage_seconds_total{container="web",namespace="shop",pod="web-0"} 1.5 3000"#,
            r#"pod_memory_working_set_bytes{namespace="shop",pod="web-0"} 4096 3000"#,
            "node_cpu_usage_seconds_total 1.5 3000",
        ] {
            assert!(text.lines().any(|own| own == line), "{line} in {text}");
        }
    }

    #[test]
    fn cadvisor_metrics_escape_labels_and_omit_unset_limits() {
        let text = cadvisor(&NodeSample::example(Timestamp(3000)));
        assert!(text.contains(r#"image="a\"b""#), "{text}");
        assert!(
            text.contains("container_cpu_usage_seconds_total{id=\"/\"} 1.5\n"),
            "{text}"
        );
        assert!(!text.contains("container_spec_cpu_quota{"), "{text}");
    }
}
