//! Container resource usage (`stats`) and process listing (`top`).

use std::fs;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

use gantry_cgroup::Stats;
use gantry_model::container::ContainerStats;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::container_counters::{Disk, Interface, Traffic};
use gantry_proto::api::{
    ContainerCounters, StatsContainersReply, StatsContainersRequest, TopContainerReply, TopContainerRequest, TopProcess,
};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::super::{NodeService, ResponseStream, STREAM_BUFFER, Target, namespace_of};
use crate::drivers::handle_error::to_api_error;
use crate::host::capacity::meminfo_value;
use crate::host::{blocking, blocking_in_turn, interfaces};

/// Interval between samples of a stats stream.
const INTERVAL: Duration = Duration::from_secs(1);
/// Default columns of `top`, as in `ps -ef`.
const TITLES: [&str; 8] = ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"];

/// Streams stats of the requested containers, or of all running ones.
pub(super) async fn open(
    service: &NodeService,
    request: StatsContainersRequest,
) -> Result<ResponseStream<StatsContainersReply>, ApiError> {
    // All named containers must exist.
    for name in &request.containers {
        service.target(name).await?;
    }
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let service = service.clone();
    task::spawn(async move {
        loop {
            let round = sample(&service, &request).await;
            let round = round.map_err(|error| from_error(&error));
            if sender.send(round).await.is_err() || !request.stream {
                return;
            }
            tokio::select! {
                () = service.shutdown.cancelled() => return,
                () = sender.closed() => return,
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    });
    Ok(ReceiverStream::new(responses))
}

async fn sample(service: &NodeService, request: &StatsContainersRequest) -> Result<StatsContainersReply, ApiError> {
    let names: Vec<String> = match request.containers.as_slice() {
        [] => service
            .engine
            .records()
            .iter()
            .filter(|record| request.all || record.lifecycle.has_process())
            .map(|record| record.id.to_string())
            .collect(),
        names => names.to_vec(),
    };
    let now = service.shared.clock.now();
    let mut reply = StatsContainersReply::default();
    let is_detailed = request.detailed;
    for name in names {
        // Skip containers that have since been removed.
        let Ok(target) = service.target(&name).await else {
            continue;
        };
        let (stats, counters) = blocking(move || stats(&target, now, is_detailed)).await?;
        reply
            .counters
            .extend(counters.map(|counters| (stats.id.clone(), counters)));
        reply.items.push(stats.to_proto());
    }
    Ok(reply)
}

fn stats(
    target: &Target,
    now: Timestamp,
    is_detailed: bool,
) -> Result<(ContainerStats, Option<ContainerCounters>), ApiError> {
    let mut stats = ContainerStats {
        id: target.id.to_string(),
        name: target.name.clone(),
        at: now,
        ..ContainerStats::default()
    };
    let Some(pid) = target.pid else {
        return Ok((stats, None));
    };
    let handle = target.containers.handle(target.id);
    let used = match handle.and_then(|handle| handle.stats().map_err(|error| to_api_error(target.id, &error))) {
        Ok(used) => used,
        // The container has just exited.
        Err(_) if !(target.is_active)() => return Ok((stats, None)),
        Err(error) => return Err(error),
    };
    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    stats.cpu_usage_us = used.cpu.total_us;
    stats.cpu_throttled_us = used.cpu.throttled_us;
    stats.cpu_limit_milli = target.resources.cpu_limit.map_or(cpus * 1000, |limit| limit.0);
    stats.memory_usage = used.memory.working_set.0;
    stats.memory_limit = used
        .memory
        .limit
        .map_or_else(node_memory, |limit| limit.0.min(node_memory()));
    stats.block_read = used.io.values().map(|device| device.read_bytes).sum();
    stats.block_write = used.io.values().map(|device| device.write_bytes).sum();
    stats.pids = used.pids.current;
    let interfaces = interfaces::of_process(pid);
    for interface in &interfaces {
        stats.network_rx += interface.received.bytes;
        stats.network_tx += interface.sent.bytes;
    }
    Ok((stats, is_detailed.then(|| counters(used, interfaces))))
}

fn counters(used: Stats, interfaces: Vec<interfaces::Interface>) -> ContainerCounters {
    let traffic = |traffic: interfaces::Traffic| Traffic {
        bytes: traffic.bytes,
        packets: traffic.packets,
        errors: traffic.errors,
        dropped: traffic.dropped,
    };
    let interfaces = interfaces.into_iter().map(|interface| Interface {
        name: interface.name,
        received: Some(traffic(interface.received)),
        sent: Some(traffic(interface.sent)),
    });
    let disks = used.io.iter().map(|(device, io)| Disk {
        major: device.major,
        minor: device.minor,
        read_bytes: io.read_bytes,
        written_bytes: io.write_bytes,
        reads: io.reads,
        writes: io.writes,
    });
    let (node_cpus, ticks) = cpu_ticks(&fs::read_to_string("/proc/stat").unwrap_or_default());
    ContainerCounters {
        cpu_user_us: used.cpu.user_us,
        cpu_system_us: used.cpu.system_us,
        per_cpu_ns: used.cpu.per_cpu_ns,
        periods: used.cpu.periods,
        throttled_periods: used.cpu.throttled_periods,
        node_cpu_us: ticks.saturating_mul(1_000_000) / clock_ticks(),
        node_cpus,
        memory_bytes: used.memory.usage.0,
        memory_peak_bytes: used.memory.peak.map(|peak| peak.0),
        memory_limit_hits: used.memory.limit_hits,
        memory_stat: used.memory.details,
        pids_limit: used.pids.limit,
        disks: disks.collect(),
        interfaces: interfaces.collect(),
    }
}

/// Returns the number of CPUs in proc_stat(5), and their time from `user` to `softirq`, which is what Docker counts.
fn cpu_ticks(stat: &str) -> (u32, u64) {
    let mut lines = stat.lines().take_while(|line| line.starts_with("cpu"));
    let total = lines.next().unwrap_or_default().split_whitespace().skip(1).take(7);
    let ticks = total.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    (u32::try_from(lines.count()).unwrap_or(u32::MAX), ticks)
}

fn node_memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    meminfo_value(&text, "MemTotal:").unwrap_or_default().0
}

/// Bytes of all command lines in a listing. Forked processes share the memory of theirs, so a container's limit does not bound the sum.
const COMMANDS_BYTES_MAX: usize = 4 << 20;

pub(super) async fn top(service: &NodeService, request: TopContainerRequest) -> Result<TopContainerReply, ApiError> {
    let target = service.target(&request.container).await?;
    target.check_running()?;
    service.emit(target.id, "top", &[]);
    let now = service.shared.clock.now();
    let namespace = namespace_of(&request.container).unwrap_or_default().to_string();
    blocking_in_turn("top", &namespace, move || {
        let opened = target.containers.handle(target.id)?;
        let mut pids = opened.processes().map_err(|error| to_api_error(target.id, &error))?;
        pids.sort_unstable();
        if !request.options.is_empty() {
            return run_ps(&request.options, &pids);
        }
        let share = COMMANDS_BYTES_MAX / pids.len().max(1);
        Ok(TopContainerReply {
            titles: TITLES.map(ToString::to_string).to_vec(),
            processes: pids.into_iter().filter_map(|pid| process(pid, now, share)).collect(),
        })
    })
    .await
}

/// Lists the processes with the host's `ps`, as Docker does, since only `ps` understands all of its options.
fn run_ps(options: &[String], pids: &[i32]) -> Result<TopContainerReply, ApiError> {
    let object = format!("ps {}", options.join(" "));
    let ran = Command::new("ps").args(options).stdin(Stdio::null()).output();
    let output = ran.map_err(|error| {
        let reason = format!("failed to run on this node: {error}");
        ApiError::unavailable(object.clone(), reason).hint("install procps on the node, or omit the options")
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_string();
        return Err(ApiError::invalid(object, stderr));
    }
    filter_ps_output(&String::from_utf8_lossy(&output.stdout), pids).ok_or_else(|| {
        let reason = "the output has no PID column, which is needed to select the container's processes";
        ApiError::invalid(object, reason).hint("add it, as in -o pid,comm")
    })
}

/// Selects the lines of the given processes. Returns `None` if there is no PID column.
fn filter_ps_output(text: &str, pids: &[i32]) -> Option<TopContainerReply> {
    let mut lines = text.lines();
    let titles: Vec<String> = lines.next()?.split_whitespace().map(str::to_string).collect();
    let pid_column = titles.iter().position(|title| title == "PID")?;
    // The last column may contain spaces.
    let fields = |line: &str| -> Vec<String> {
        let mut rest = line.trim_start();
        let mut fields = Vec::new();
        while fields.len() + 1 < titles.len() {
            let (field, after) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            fields.push(field.to_string());
            rest = after.trim_start();
        }
        fields.push(rest.trim_end().to_string());
        fields
    };
    let is_in_container = |fields: &Vec<String>| fields[pid_column].parse().is_ok_and(|pid| pids.contains(&pid));
    let processes = lines
        .map(fields)
        .filter(is_in_container)
        .map(|fields| TopProcess { fields })
        .collect();
    Some(TopContainerReply { titles, processes })
}

/// Returns one line of `ps -ef`, or `None` if the process has exited.
fn process(pid: i32, now: Timestamp, command_bytes_max: usize) -> Option<TopProcess> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let file = fs::File::open(format!("/proc/{pid}/cmdline")).ok()?;
    let mut command = Vec::new();
    file.take(command_bytes_max as u64).read_to_end(&mut command).ok()?;
    // The name in parentheses may contain any character (proc_pid_stat(5)).
    let name = stat.split_once('(')?.1.rsplit_once(')')?.0;
    let rest = stat.rsplit_once(')')?.1;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let number = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<u64>().ok())
            .unwrap_or(0)
    };
    let ticks = clock_ticks();
    let seconds = (number(11) + number(12)) / ticks;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime: f64 = uptime.split_whitespace().next()?.parse().ok()?;
    let age = (uptime - number(19) as f64 / ticks as f64).max(0.0);
    let started = now.0 / 1000 - age as u64;
    let uid = status
        .lines()
        .find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next());
    let command = String::from_utf8_lossy(&command).replace('\0', " ");
    let command = match command.trim() {
        "" => format!("[{name}]"),
        command => command.to_string(),
    };
    let fields = vec![
        user_name(uid?),
        pid.to_string(),
        fields.get(1).unwrap_or(&"0").to_string(),
        if age > 0.0 {
            format!("{}", (seconds as f64 * 100.0 / age) as u64)
        } else {
            "0".to_string()
        },
        time_of_day(started),
        terminal(number(4)),
        format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
        command,
    ];
    Some(TopProcess { fields })
}

fn clock_ticks() -> u64 {
    let ticks = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok().flatten();
    ticks
        .and_then(|ticks| u64::try_from(ticks).ok())
        .filter(|ticks| *ticks > 0)
        .unwrap_or(100)
}

fn user_name(uid: &str) -> String {
    let parsed = uid.parse().ok().map(nix::unistd::Uid::from_raw);
    let user = parsed.and_then(|uid| nix::unistd::User::from_uid(uid).ok().flatten());
    user.map_or_else(|| uid.to_string(), |user| user.name)
}

fn time_of_day(seconds: u64) -> String {
    let at = jiff::Timestamp::from_second(i64::try_from(seconds).unwrap_or(0)).unwrap_or_default();
    at.to_zoned_datetime(jiff::tz::TimeZone::system())
        .strftime("%H:%M")
        .to_string()
}

/// Formats a terminal device: `pts/3` for a pseudo-terminal, `?` for none.
fn terminal(device: u64) -> String {
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xfff00);
    match major {
        0 => "?".to_string(),
        136..=143 => format!("pts/{}", minor + (major - 136) * 256),
        major => format!("{major}:{minor}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_output_is_filtered_to_the_container() {
        let text = "    PID COMMAND\n      1 /sbin/init splash\n     12 sleep 1000\n    120 sh\n";
        let found = filter_ps_output(text, &[12]).expect("a PID column");
        assert_eq!(found.titles, ["PID", "COMMAND"]);
        let fields: Vec<_> = found.processes.into_iter().map(|process| process.fields).collect();
        assert_eq!(fields, [["12", "sleep 1000"]]);
        assert_eq!(filter_ps_output("COMMAND\nsh\n", &[12]), None);
    }

    #[test]
    fn the_time_of_the_node_includes_idle_time() {
        let stat = "cpu  1 2 3 40 5 6 7 100 100 0\ncpu0 1 1\ncpu1 0 1\nintr 9\n";
        assert_eq!(cpu_ticks(stat), (2, 64));
    }

    #[test]
    fn this_process_is_shown_with_its_command() {
        let pid = i32::try_from(std::process::id()).expect("a pid");
        let now = Timestamp(1_700_000_000_000);
        assert_eq!(process(pid, now, 1).expect("it runs").fields[7].len(), 1);
        let shown = process(pid, now, COMMANDS_BYTES_MAX).expect("it runs");
        assert_eq!(shown.fields.len(), TITLES.len());
        assert_eq!(shown.fields[1], pid.to_string());
        let program = std::env::args().next().expect("a program has a name");
        assert!(shown.fields[7].starts_with(&program), "{:?}", shown.fields);
        assert_eq!(terminal(0), "?");
        assert_eq!(terminal(0x8803), "pts/3");
    }
}
