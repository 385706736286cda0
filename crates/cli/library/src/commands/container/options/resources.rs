//! Resource limit options.

use std::collections::BTreeMap;

use clap::Args;
use gantry_docker::options::{cgroup_v2_warning, cpu_quota};
use gantry_model::limits::PIDS_UNLIMITED;
use gantry_model::spec::{BlockIo, ContainerSpec, MEMORY_LIMIT_MIN, Resources, SwapLimit, Ulimit};
use gantry_model::{ApiError, ByteSize, MilliCpu};

use crate::output;
use crate::values::{invalid, pairs};

// Resource limit options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Resources")]
pub struct ResourceOptions {
    /// Number of CPUs, such as 1.5
    #[arg(long, value_name = "COUNT")]
    cpus: Option<String>,
    /// CPU shares (relative weight) [default: 1024]
    #[arg(short, long, value_name = "WEIGHT")]
    cpu_shares: Option<u64>,
    /// Limit the CPU CFS (Completely Fair Scheduler) period
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<u64>,
    /// Limit the CPU CFS (Completely Fair Scheduler) quota
    #[arg(long, value_name = "MICROSECONDS", conflicts_with = "cpus")]
    cpu_quota: Option<i64>,
    /// Limit the CPU real-time runtime in microseconds (cgroup v1)
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_rt_runtime: Option<i64>,
    /// Limit the CPU real-time period in microseconds (cgroup v1)
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_rt_period: Option<u64>,
    /// CPUs in which to allow execution, such as 0-3,7
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// Memory nodes in which to allow execution
    #[arg(long, value_name = "LIST")]
    cpuset_mems: Option<String>,
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "BYTES")]
    memory: Option<String>,
    /// Memory soft limit
    #[arg(long, value_name = "BYTES")]
    memory_reservation: Option<String>,
    /// Limit for memory plus swap (-1 for unlimited swap)
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    memory_swap: Option<String>,
    /// Tune container memory swappiness (0 to 100; cgroup v1)
    #[arg(long, value_name = "PERCENT", allow_hyphen_values = true)]
    memory_swappiness: Option<i64>,
    /// Disable the OOM killer (cgroup v1)
    #[arg(long)]
    oom_kill_disable: bool,
    /// Tune the host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "SCORE", allow_hyphen_values = true)]
    oom_score_adj: Option<i32>,
    /// Limit the number of processes and threads (-1 for unlimited)
    #[arg(long, value_name = "COUNT", allow_hyphen_values = true)]
    pids_limit: Option<i64>,
    /// Size of /dev/shm [default: 64m]
    #[arg(long, value_name = "BYTES")]
    shm_size: Option<String>,
    /// Ulimit options, such as nofile=1024:4096
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<String>,
    /// Set a namespaced kernel parameter
    #[arg(long, value_name = "KEY=VALUE")]
    sysctl: Vec<String>,
    /// Block I/O relative weight (10 to 1000)
    #[arg(long, value_name = "WEIGHT")]
    blkio_weight: Option<u16>,
    /// Block I/O relative weight for a device
    #[arg(long, value_name = "DEVICE:WEIGHT")]
    blkio_weight_device: Vec<String>,
    /// Limit the read rate (bytes per second) from a device
    #[arg(long, value_name = "DEVICE:BYTES")]
    device_read_bps: Vec<String>,
    /// Limit the write rate (bytes per second) to a device
    #[arg(long, value_name = "DEVICE:BYTES")]
    device_write_bps: Vec<String>,
    /// Limit the read rate (I/O per second) from a device
    #[arg(long, value_name = "DEVICE:COUNT")]
    device_read_iops: Vec<String>,
    /// Limit the write rate (I/O per second) to a device
    #[arg(long, value_name = "DEVICE:COUNT")]
    device_write_iops: Vec<String>,
}

impl ResourceOptions {
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<Resources, ApiError> {
        // A size of 0 would mean unlimited, so treat it as unset.
        container.shm_size = bytes("--shm-size", self.shm_size.as_deref())?.filter(|size| size.0 > 0);
        container.oom_score_adj = self.oom_score_adj.map(oom_score).transpose()?;
        container.ulimits = self.ulimit.iter().map(|text| ulimit(text)).collect::<Result<_, _>>()?;
        container.sysctls = pairs("--sysctl", &self.sysctl)?.into();
        self.limits()
    }

    /// Returns only the limits that `gantry update` can change, and warns of those that depend on the cgroup version.
    ///
    /// # Errors
    /// Fails if an option has an invalid value. The error names the option.
    pub fn limits(&self) -> Result<Resources, ApiError> {
        // In Docker, 0 means unlimited.
        let memory_limit = bytes("--memory", self.memory.as_deref())?.filter(|limit| limit.0 > 0);
        if let Some(limit) = memory_limit.filter(|limit| *limit < MEMORY_LIMIT_MIN) {
            let text = self.memory.as_deref().unwrap_or_default();
            let reason = format!("{} bytes is below the minimum of 6 MiB", limit.0);
            return Err(invalid("--memory", text, reason, "use at least 6m"));
        }
        let limits = Resources {
            cpu_limit: self.cpu_limit()?,
            memory_limit,
            memory_reservation: bytes("--memory-reservation", self.memory_reservation.as_deref())?.unwrap_or_default(),
            memory_swap_limit: self.swap(memory_limit)?,
            memory_swappiness: self.swappiness()?,
            oom_kill_disable: self.oom_kill_disable,
            pids_limit: self.pids()?,
            cpu_shares: self.cpu_shares,
            cpuset_cpus: self.cpuset_cpus.clone(),
            cpuset_mems: self.cpuset_mems.clone(),
            cpu_period_us: self.cpu_period,
            cpu_rt_runtime_us: self.cpu_rt_runtime,
            cpu_rt_period_us: self.cpu_rt_period,
            block_io: self.block_io()?.into(),
            ..Resources::default()
        };
        if let Some(warning) = cgroup_v2_warning(&limits) {
            output::warn(warning);
        }
        Ok(limits)
    }

    fn cpu_limit(&self) -> Result<Option<MilliCpu>, ApiError> {
        if let Some(text) = &self.cpus {
            let limit: MilliCpu = text.parse().map_err(|_| {
                invalid(
                    "--cpus",
                    text,
                    "invalid number of CPUs",
                    "use a decimal of at least 0.001, such as 0.5 or 2",
                )
            })?;
            // In Docker, 0 means unlimited.
            return Ok(Some(limit).filter(|limit| limit.0 > 0));
        }
        Ok(cpu_quota(self.cpu_quota.unwrap_or(0), self.cpu_period))
    }

    fn swap(&self, memory: Option<ByteSize>) -> Result<Option<SwapLimit>, ApiError> {
        let Some(text) = self.memory_swap.as_deref() else {
            return Ok(None);
        };
        if text == "-1" {
            return Ok(Some(SwapLimit::Unlimited));
        }
        let total = bytes("--memory-swap", Some(text))?.filter(|total| total.0 > 0);
        match (total, memory) {
            (None, _) => Ok(None),
            (Some(_), None) => Err(invalid(
                "--memory-swap",
                text,
                "requires a memory limit",
                "also set --memory",
            )),
            (Some(total), Some(memory)) if total < memory => {
                let reason = "must not be less than --memory, because it covers memory plus swap";
                Err(invalid(
                    "--memory-swap",
                    text,
                    reason,
                    "use a value of at least --memory, or -1 for unlimited",
                ))
            }
            (Some(total), Some(_)) => Ok(Some(SwapLimit::Total(total))),
        }
    }

    fn swappiness(&self) -> Result<Option<u8>, ApiError> {
        match self.memory_swappiness {
            None | Some(-1) => Ok(None),
            Some(percent) => match u8::try_from(percent) {
                Ok(percent @ 0..=100) => Ok(Some(percent)),
                _ => Err(invalid(
                    "--memory-swappiness",
                    &percent.to_string(),
                    "must be between 0 and 100",
                    "use a percentage",
                )),
            },
        }
    }

    fn pids(&self) -> Result<Option<u32>, ApiError> {
        match self.pids_limit {
            None | Some(0) => Ok(None),
            Some(-1) => Ok(Some(PIDS_UNLIMITED)),
            Some(count) => u32::try_from(count).map(Some).map_err(|_| {
                invalid(
                    "--pids-limit",
                    &count.to_string(),
                    "invalid process count",
                    "use a positive number, or -1 for unlimited",
                )
            }),
        }
    }

    fn block_io(&self) -> Result<BlockIo, ApiError> {
        if let Some(weight) = self.blkio_weight.filter(|weight| !(10..=1000).contains(weight)) {
            return Err(invalid(
                "--blkio-weight",
                &weight.to_string(),
                "must be between 10 and 1000",
                "use a weight such as 500",
            ));
        }
        let rates = |option: &str, texts: &[String]| {
            per_device(option, texts, |_, rate| {
                Ok(bytes(option, Some(rate))?.unwrap_or_default().0)
            })
        };
        let counts = |option: &str, texts: &[String]| {
            per_device(option, texts, |text, count| {
                let reason = format!("invalid count '{count}'");
                count
                    .parse::<u64>()
                    .map_err(|_| invalid(option, text, reason, "use DEVICE:COUNT"))
            })
        };
        let option = "--blkio-weight-device";
        let weights = per_device(option, &self.blkio_weight_device, |text, weight| {
            let reason = format!("invalid weight '{weight}': must be between 10 and 1000");
            let parsed = weight.parse::<u16>().ok().filter(|weight| (10..=1000).contains(weight));
            parsed.ok_or_else(|| invalid(option, text, reason, "use DEVICE:WEIGHT"))
        })?;
        Ok(BlockIo {
            weight: self.blkio_weight,
            device_weight: weights,
            device_read_bps: rates("--device-read-bps", &self.device_read_bps)?,
            device_write_bps: rates("--device-write-bps", &self.device_write_bps)?,
            device_read_iops: counts("--device-read-iops", &self.device_read_iops)?,
            device_write_iops: counts("--device-write-iops", &self.device_write_iops)?,
        })
    }
}

fn bytes(option: &str, text: Option<&str>) -> Result<Option<ByteSize>, ApiError> {
    let read = |text: &str| {
        let parsed = text.parse();
        parsed.map_err(|_| {
            invalid(
                option,
                text,
                "invalid byte size",
                "use a number with b, k, m, g or t, such as 64m",
            )
        })
    };
    text.map(read).transpose()
}

/// Parses the `DEVICE:VALUE` texts of an option. `parse` gets a whole text and its value.
fn per_device<T>(
    option: &str,
    texts: &[String],
    parse: impl Fn(&str, &str) -> Result<T, ApiError>,
) -> Result<BTreeMap<String, T>, ApiError> {
    let hint = "use /dev/NAME:VALUE, such as /dev/vda:1m";
    let entry = |text: &String| {
        let split = text.split_once(':').filter(|(path, _)| path.starts_with("/dev/"));
        let (path, value) = split.ok_or_else(|| invalid(option, text, "must start with a device path", hint))?;
        Ok((path.to_string(), parse(text, value)?))
    };
    texts.iter().map(entry).collect()
}

fn oom_score(score: i32) -> Result<i32, ApiError> {
    if (-1000..=1000).contains(&score) {
        return Ok(score);
    }
    Err(invalid(
        "--oom-score-adj",
        &score.to_string(),
        "must be between -1000 and 1000",
        "use a score such as 500",
    ))
}

fn ulimit(text: &str) -> Result<(String, Ulimit), ApiError> {
    let hint = "use NAME=SOFT or NAME=SOFT:HARD, such as nofile=1024:4096; -1 is unlimited";
    Ulimit::parse_named(text).map_err(|reason| invalid("--ulimit", text, reason, hint))
}
