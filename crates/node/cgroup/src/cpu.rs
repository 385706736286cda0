//! The CPU controller: weight, quota per period, real-time budget, and usage.

use std::num::NonZero;
use std::path::Path;
use std::sync::LazyLock;

use gantry_model::MilliCpu;

use crate::error::{
    Setting, parse_keyed, read, read_number, read_optional, read_optional_number, write, write_setting,
};
use crate::path::CgroupPath;
use crate::{CgroupError, Limit};

/// The default quota period, as in the kernel and Docker.
const PERIOD_US: u64 = 100_000;
/// The smallest quota that the kernel accepts (`kernel/sched/core.c`, min_cfs_quota_period).
const QUOTA_US_MIN: u64 = 1_000;
/// The range of v1 shares (`kernel/sched/sched.h`, MIN_SHARES and MAX_SHARES). The kernel silently clamps other values.
const SHARES_MIN: u64 = 2;
const SHARES_MAX: u64 = 262_144;
/// The range of v2 weights (`kernel/cgroup.h`, CGROUP_WEIGHT_MIN and MAX).
const WEIGHT_MIN: u64 = 1;
const WEIGHT_MAX: u64 = 10_000;
/// The default weight in v1 and in v2.
const SHARES_DEFAULT: u64 = 1024;
const WEIGHT_DEFAULT: u64 = 100;
/// Nanoseconds, the unit of v1, per microsecond.
const NS_PER_US: u64 = 1_000;

/// CPU limits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuLimits {
    /// Relative weight under CPU contention: 2 to 262,144, default 1024.
    pub shares: Option<u64>,
    /// The thousandths of the node's CPUs that the cgroup has reserved, from which its weight follows unless it has `shares`.
    ///
    /// The weight rises linearly from the default, so a reservation never lowers it, to a hundred times that for the whole node, which
    /// is the maximum of v2. Beside 20 busy cgroups with the default weight, a fully reserved node still gives each 83 % of its own.
    pub reserved_permille: Option<u64>,
    /// CPU time per period, in microseconds.
    pub quota_us: Option<Limit>,
    /// Length of the period in microseconds, default 100,000.
    pub period_us: Option<u64>,
    /// Maximum unused quota that may accumulate.
    pub burst_us: Option<u64>,
    /// Whether the cgroup runs only when the CPU is otherwise idle.
    pub idle: Option<bool>,
    /// Real-time runtime per real-time period, in microseconds (v1 only).
    pub realtime_runtime_us: Option<i64>,
    /// Length of the real-time period (v1 only).
    pub realtime_period_us: Option<u64>,
}

impl CpuLimits {
    /// Creates limits with a quota of `limit` over the default period.
    #[must_use]
    pub fn at_most(limit: MilliCpu) -> Self {
        Self::at_most_per(limit, PERIOD_US)
    }

    /// Creates limits with a quota of `limit` over a period of `period_us` microseconds.
    #[must_use]
    pub fn at_most_per(limit: MilliCpu, period_us: u64) -> Self {
        let quota = (limit.0.saturating_mul(period_us) / 1000).max(QUOTA_US_MIN);
        Self {
            quota_us: Some(Limit::Max(quota)),
            period_us: Some(period_us),
            ..Self::default()
        }
    }
}

/// Returns the CPUs that this process may use.
#[must_use]
pub fn node_cpu() -> MilliCpu {
    // Finding that out reads several files.
    static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));
    MilliCpu::cores(*CORES as u64)
}

/// Returns the weight for [`CpuLimits::reserved_permille`], given the default weight.
fn reserved_weight(limits: &CpuLimits, default: u64) -> Option<u64> {
    let added = default * (WEIGHT_MAX / WEIGHT_DEFAULT - 1);
    Some(default + added * limits.reserved_permille?.min(1000) / 1000)
}

/// Converts v1 shares to a v2 weight with a curve through both minima, defaults (1024 maps to 100) and maxima, as runc
/// 1.4 and crun 1.23 do. The earlier linear mapping gave a container with default shares the lowest weight on its host.
fn shares_to_weight(shares: u64) -> u64 {
    if shares <= SHARES_MIN {
        return WEIGHT_MIN;
    }
    if shares >= SHARES_MAX {
        return WEIGHT_MAX;
    }
    let log = (shares as f64).log2();
    let exponent = (log * log + 125.0 * log) / 612.0 - 7.0 / 34.0;
    // Within 1 to 10,000 by construction.
    10f64.powf(exponent).ceil() as u64
}

pub(crate) fn apply(cgroup: &CgroupPath, limits: &CpuLimits) -> Result<(), CgroupError> {
    if let Some(shares) = limits.shares
        && !(SHARES_MIN..=SHARES_MAX).contains(&shares)
    {
        return Err(CgroupError::Invalid {
            controller: "cpu",
            setting: "shares",
            value: shares.to_string(),
            reason: format!("expected {SHARES_MIN} to {SHARES_MAX}"),
        });
    }
    match cgroup {
        CgroupPath::V2(group) => apply_v2(group, limits),
        CgroupPath::V1(group) => apply_v1(group, limits),
    }
}

fn set_idle(group: &Path, idle: bool) -> Result<(), CgroupError> {
    let setting = Setting {
        controller: "cpu",
        value: if idle { "1" } else { "0" },
        reason: "this kernel does not support idle cgroups",
        hint: "use Linux 5.15 or later, or omit the setting",
    };
    write_setting(&group.join("cpu.idle"), &setting)
}

/// Sets the weight and idle flag. An idle cgroup rejects weights, so the order of writes depends on the direction of
/// the change.
fn set_weight(group: &Path, limits: &CpuLimits, file: &str, weight: Option<u64>) -> Result<(), CgroupError> {
    if limits.idle == Some(false) {
        set_idle(group, false)?;
    }
    if let Some(weight) = weight
        && limits.idle != Some(true)
    {
        write(&group.join(file), &weight.to_string())?;
    }
    if limits.idle == Some(true) {
        set_idle(group, true)?;
    }
    Ok(())
}

/// Sets the burst and quota. The burst must never exceed the quota, so it is lowered before the quota is set and raised
/// after.
fn with_burst(
    path: &Path,
    burst: Option<u64>,
    set_quota: impl FnOnce() -> Result<(), CgroupError>,
) -> Result<(), CgroupError> {
    let Some(burst) = burst else { return set_quota() };
    let value = burst.to_string();
    let setting = Setting {
        controller: "cpu",
        value: &value,
        reason: "this kernel does not support CPU burst",
        hint: "use Linux 5.14 or later, or omit the burst",
    };
    if read_optional_number(path)?.is_some_and(|current| burst < current) {
        write_setting(path, &setting)?;
        return set_quota();
    }
    set_quota()?;
    write_setting(path, &setting)
}

fn apply_v2(group: &Path, limits: &CpuLimits) -> Result<(), CgroupError> {
    reject_realtime(limits)?;
    let weight = limits
        .shares
        .map(shares_to_weight)
        .or(reserved_weight(limits, WEIGHT_DEFAULT));
    set_weight(group, limits, "cpu.weight", weight)?;
    with_burst(&group.join("cpu.max.burst"), limits.burst_us, || {
        if limits.quota_us.is_none() && limits.period_us.is_none() {
            return Ok(());
        }
        // Quota and period share one file, so an unchanged value is written back.
        let path = group.join("cpu.max");
        let current = read(&path)?;
        let (quota, period) = current.trim().split_once(' ').unwrap_or(("max", "100000"));
        let quota = limits.quota_us.map_or_else(|| quota.to_string(), Limit::v2);
        let period = limits
            .period_us
            .map_or_else(|| period.to_string(), |period| period.to_string());
        write(&path, &format!("{quota} {period}"))
    })
}

fn reject_realtime(limits: &CpuLimits) -> Result<(), CgroupError> {
    let runtime = limits.realtime_runtime_us.filter(|runtime| *runtime != 0);
    let period = limits.realtime_period_us.filter(|period| *period != 0);
    let (setting, value) = match (runtime, period) {
        (Some(runtime), _) => ("cpu.rt_runtime_us", runtime.to_string()),
        (None, Some(period)) => ("cpu.rt_period_us", period.to_string()),
        (None, None) => return Ok(()),
    };
    Err(CgroupError::Unsupported {
        controller: "cpu",
        setting: setting.to_string(),
        value,
        reason: "cgroup v2 has no real-time budget",
        hint: "omit it, and give the process a real-time priority through its scheduler setting",
    })
}

fn apply_v1(group: &Path, limits: &CpuLimits) -> Result<(), CgroupError> {
    set_weight(
        group,
        limits,
        "cpu.shares",
        limits.shares.or(reserved_weight(limits, SHARES_DEFAULT)),
    )?;
    with_burst(&group.join("cpu.cfs_burst_us"), limits.burst_us, || {
        set_quota_v1(group, limits)
    })?;
    set_realtime(group, limits)
}

/// Sets quota and period, which are separate files. The kernel checks their ratio against the parent's on each write,
/// so if one order is rejected, the other is used.
fn set_quota_v1(group: &Path, limits: &CpuLimits) -> Result<(), CgroupError> {
    let set_period = || match limits.period_us {
        Some(period) => write(&group.join("cpu.cfs_period_us"), &period.to_string()),
        None => Ok(()),
    };
    let set_quota = || match limits.quota_us {
        Some(quota) => write(&group.join("cpu.cfs_quota_us"), &quota.v1()),
        None => Ok(()),
    };
    if set_period().is_ok() {
        return set_quota();
    }
    set_quota()?;
    set_period()
}

fn set_realtime(group: &Path, limits: &CpuLimits) -> Result<(), CgroupError> {
    let set = |file: &str, value: String| {
        let setting = Setting {
            controller: "cpu",
            value: &value,
            reason: "this kernel does not support real-time group scheduling (CONFIG_RT_GROUP_SCHED)",
            hint: "omit it, or use a kernel that supports it",
        };
        write_setting(&group.join(file), &setting)
    };
    if let Some(period) = limits.realtime_period_us.filter(|period| *period != 0) {
        set("cpu.rt_period_us", period.to_string())?;
    }
    match limits.realtime_runtime_us {
        None | Some(0) => Ok(()),
        Some(runtime) => {
            raise_ancestor_budgets(group, runtime);
            set("cpu.rt_runtime_us", runtime.to_string())
        }
    }
}

/// Raises the real-time budgets of the ancestors: a new cgroup has none, and a child cannot exceed its parent. Failures
/// are reported by the subsequent write.
fn raise_ancestor_budgets(group: &Path, runtime: i64) {
    let budget = |group: &Path| {
        let text = std::fs::read_to_string(group.join("cpu.rt_runtime_us")).unwrap_or_default();
        text.trim().parse::<i64>().unwrap_or(0)
    };
    let is_group = |dir: &&Path| dir.join("cpu.rt_runtime_us").exists() && dir.join("notify_on_release").exists();
    let ancestors: Vec<&Path> = group.ancestors().skip(1).take_while(is_group).collect();
    // Skip the outermost ancestor, which is the hierarchy's root.
    for dir in ancestors.iter().rev().skip(1) {
        let spent: i64 = crate::freezer::subgroups(dir).iter().map(|child| budget(child)).sum();
        let wanted = spent.saturating_add(runtime);
        if budget(dir) < wanted {
            let _ = std::fs::write(dir.join("cpu.rt_runtime_us"), wanted.to_string());
        }
    }
}

/// CPU usage since the cgroup was created, in microseconds unless noted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuStats {
    /// Total CPU time.
    pub total_us: u64,
    /// Time in user mode.
    pub user_us: u64,
    /// Time in kernel mode.
    pub system_us: u64,
    /// Nanoseconds per CPU. Empty on v2, which does not track it.
    pub per_cpu_ns: Vec<u64>,
    /// Number of periods with a quota.
    pub periods: u64,
    /// Number of periods in which the cgroup was throttled.
    pub throttled_periods: u64,
    /// Total throttled time.
    pub throttled_us: u64,
}

/// Reads only [`CpuStats::throttled_us`].
pub(crate) fn throttled_us(cpu: &CgroupPath) -> Result<u64, CgroupError> {
    Ok(parse_throttled_us(cpu, &read(&cpu.path().join("cpu.stat"))?))
}

fn parse_throttled_us(cpu: &CgroupPath, stat: &str) -> u64 {
    match cpu {
        CgroupPath::V2(_) => parse_keyed(stat, "throttled_usec"),
        CgroupPath::V1(_) => parse_keyed(stat, "throttled_time") / NS_PER_US,
    }
}

/// Reads the CPU statistics from the `cpu` controller and, on v1, from `cpuacct`.
pub(crate) fn stats(cpu: &CgroupPath, cpuacct: &CgroupPath) -> Result<CpuStats, CgroupError> {
    let text = read_optional(&cpu.path().join("cpu.stat"))?.unwrap_or_default();
    let mut stats = CpuStats {
        periods: parse_keyed(&text, "nr_periods"),
        throttled_periods: parse_keyed(&text, "nr_throttled"),
        throttled_us: parse_throttled_us(cpu, &text),
        ..CpuStats::default()
    };
    match cpuacct {
        CgroupPath::V2(group) => {
            let text = read(&group.join("cpu.stat"))?;
            stats.total_us = parse_keyed(&text, "usage_usec");
            stats.user_us = parse_keyed(&text, "user_usec");
            stats.system_us = parse_keyed(&text, "system_usec");
        }
        CgroupPath::V1(group) => {
            let microseconds = |file: &str| read_number(&group.join(file)).map(|nanoseconds| nanoseconds / NS_PER_US);
            stats.total_us = microseconds("cpuacct.usage")?;
            stats.user_us = microseconds("cpuacct.usage_user")?;
            stats.system_us = microseconds("cpuacct.usage_sys")?;
            let per_cpu = read(&group.join("cpuacct.usage_percpu"))?;
            stats.per_cpu_ns = per_cpu
                .split_whitespace()
                .filter_map(|number| number.parse().ok())
                .collect();
        }
    }
    Ok(stats)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_conversion_preserves_minimum_default_and_maximum() {
        let expected = [(2, 1), (1024, 100), (262_144, 10_000), (512, 59), (2048, 174), (0, 1)];
        for (shares, weight) in expected {
            assert_eq!(shares_to_weight(shares), weight, "{shares} shares");
        }
        let all: Vec<u64> = (2..=262_144).step_by(97).map(shares_to_weight).collect();
        assert!(all.is_sorted());
    }

    #[test]
    fn millicpu_limit_becomes_a_quota() {
        let limits = CpuLimits::at_most(MilliCpu(1500));
        assert_eq!(
            (limits.quota_us, limits.period_us),
            (Some(Limit::Max(150_000)), Some(100_000))
        );
        assert_eq!(CpuLimits::at_most(MilliCpu(1)).quota_us, Some(Limit::Max(QUOTA_US_MIN)));
    }
}
