//! A container's resource usage and processes.

use axum::response::Response;
use gantry_proto::api::container_counters::Disk;
use gantry_proto::api::{
    ContainerCounters, ContainerStats, StatsContainersReply, StatsContainersRequest, TopContainerRequest,
};
use serde_json::{Value, json};

use super::logs::timestamp;
use super::target::Target;
use crate::error::{Error, Result};
use crate::request::Request;
use crate::response;

/// How Go writes a time that is not set.
const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// Sends a sample every second until the container is removed. Each has the CPU counters of the previous one, so a single sample takes
/// a second, unless it is `one-shot`.
pub(super) async fn stats(request: Request) -> Result<Response> {
    let is_stream = request.query.flag_or("stream", true);
    let is_one_shot = request.query.flag("one-shot");
    if is_stream && is_one_shot {
        return Err(Error::invalid("cannot have stream=true and one-shot=true"));
    }
    let Target { container, reference } = Target::find(&request).await?;
    let wanted = StatsContainersRequest {
        containers: vec![reference],
        stream: !is_one_shot,
        all: false,
        detailed: true,
    };
    let mut replies = request.engine().stats_containers(wanted).await?.into_inner();
    let name = format!("/{}", container.name);
    let id = container.id.to_hex();
    Ok(response::json_lines(response::produce(|sender| async move {
        let mut previous = stopped();
        while let Some(mut sample) = replies.message().await?.and_then(sample) {
            let lacks_previous = previous["read"] == NO_TIME && sample["read"] != NO_TIME;
            sample["name"] = name.as_str().into();
            sample["id"] = id.as_str().into();
            sample["preread"] = previous["read"].take();
            sample["precpu_stats"] = previous["cpu_stats"].take();
            if !is_stream && (is_one_shot || !lacks_previous) {
                sender.send(sample).await;
                break;
            }
            previous = sample.clone();
            if is_stream {
                sender.send(sample).await;
            }
        }
        Ok(())
    })))
}

/// Returns `None` if the container has been removed.
fn sample(reply: StatsContainersReply) -> Option<Value> {
    let stats = reply.items.first()?;
    let counters = reply.counters.into_values().next();
    Some(counters.map_or_else(stopped, |counters| running(stats, &counters)))
}

fn stopped() -> Value {
    json!({
        "read": NO_TIME,
        "pids_stats": {},
        "blkio_stats": block_io(&Value::Null, &Value::Null),
        "num_procs": 0,
        "storage_stats": {},
        "cpu_stats": cpu(&ContainerStats::default(), &ContainerCounters::default()),
        "memory_stats": {},
    })
}

fn running(stats: &ContainerStats, counters: &ContainerCounters) -> Value {
    let mut sample = stopped();
    sample["read"] = timestamp(i128::from(stats.at_ms) * 1_000_000).to_string().into();
    sample["cpu_stats"] = cpu(stats, counters);
    sample["pids_stats"] = without_zeros(json!({"current": stats.pids, "limit": counters.pids_limit}));
    sample["memory_stats"] = without_zeros(json!({
        "usage": counters.memory_bytes,
        "max_usage": counters.memory_peak_bytes,
        "failcnt": counters.memory_limit_hits,
        "stats": counters.memory_stat,
        "limit": stats.memory_limit,
    }));
    let bytes = by_disk(&counters.disks, |disk| (disk.read_bytes, disk.written_bytes));
    let operations = by_disk(&counters.disks, |disk| (disk.reads, disk.writes));
    sample["blkio_stats"] = block_io(&bytes, &operations);
    for interface in &counters.interfaces {
        let received = interface.received.unwrap_or_default();
        let sent = interface.sent.unwrap_or_default();
        sample["networks"][&interface.name] = json!({
            "rx_bytes": received.bytes, "rx_packets": received.packets, "rx_errors": received.errors, "rx_dropped": received.dropped,
            "tx_bytes": sent.bytes, "tx_packets": sent.packets, "tx_errors": sent.errors, "tx_dropped": sent.dropped,
        });
    }
    sample
}

fn cpu(stats: &ContainerStats, counters: &ContainerCounters) -> Value {
    let nanoseconds = |microseconds: u64| microseconds.saturating_mul(1000);
    let mut usage = json!({
        "total_usage": nanoseconds(stats.cpu_usage_us),
        "usage_in_kernelmode": nanoseconds(counters.cpu_system_us),
        "usage_in_usermode": nanoseconds(counters.cpu_user_us),
    });
    if !counters.per_cpu_ns.is_empty() {
        usage["percpu_usage"] = json!(counters.per_cpu_ns);
    }
    without_zeros(json!({
        "cpu_usage": usage,
        "system_cpu_usage": nanoseconds(counters.node_cpu_us),
        "online_cpus": counters.node_cpus,
        "throttling_data": {
            "periods": counters.periods,
            "throttled_periods": counters.throttled_periods,
            "throttled_time": nanoseconds(stats.cpu_throttled_us),
        },
    }))
}

fn by_disk(disks: &[Disk], counts: fn(&Disk) -> (u64, u64)) -> Value {
    let entries = disks.iter().flat_map(|disk| {
        let (read, written) = counts(disk);
        [("read", read), ("write", written)]
            .map(|(op, value)| json!({"major": disk.major, "minor": disk.minor, "op": op, "value": value}))
    });
    entries.collect()
}

/// The other counters belong to I/O schedulers that Linux no longer has.
fn block_io(bytes: &Value, operations: &Value) -> Value {
    json!({
        "io_service_bytes_recursive": bytes, "io_serviced_recursive": operations, "io_queue_recursive": null,
        "io_service_time_recursive": null, "io_wait_time_recursive": null, "io_merged_recursive": null, "io_time_recursive": null,
        "sectors_recursive": null,
    })
}

/// Removes the fields of an object that Docker omits if they are not set.
fn without_zeros(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && value.as_u64() != Some(0));
    }
    object
}

pub(super) async fn top(request: Request) -> Result<Response> {
    // The default needs neither the node's `ps` nor access to the node.
    let options = request.query.get("ps_args").filter(|options| *options != "-ef");
    let options = options
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_string)
        .collect();
    let container = Target::find(&request).await?.reference;
    let reply = request
        .engine()
        .top_container(TopContainerRequest { container, options })
        .await?
        .into_inner();
    let processes: Vec<_> = reply.processes.into_iter().map(|process| process.fields).collect();
    Ok(response::json(&json!({"Titles": reply.titles, "Processes": processes})))
}
