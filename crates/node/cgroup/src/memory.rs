//! The memory controller: hard limit, reservation, swap and usage. As in Docker and the OCI spec, the swap limit is the
//! total of memory and swap.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_model::ByteSize;

use crate::error::{
    Setting, parse_keyed, read, read_keyed, read_number, read_optional, read_optional_number, write, write_setting,
};
use crate::path::CgroupPath;
use crate::{CgroupError, Limit};

/// The file and key of the OOM kill counter in v2.
pub(crate) const OOM_V2: (&str, &str) = ("memory.events", "oom_kill");
/// The file and key of the OOM kill counter in v1.
pub(crate) const OOM_V1: (&str, &str) = ("memory.oom_control", "oom_kill");

/// In v1 files, values from this one up mean unlimited. It is the largest page-aligned value (`mm/memcontrol-v1.c`).
const UNLIMITED_V1: u64 = 0x7fff_ffff_ffff_0000;

/// A swap limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Swap {
    /// A limit on memory plus swap.
    Total(Limit),
    /// As much swap as memory, if the kernel has swap accounting. Docker's default when only memory is limited.
    SameAsMemory,
}

/// Memory limits, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// Hard limit.
    pub limit: Option<Limit>,
    /// Memory that the cgroup keeps under host memory pressure: `memory.low`, or the v1 soft limit.
    pub reservation: Option<Limit>,
    /// Swap limit.
    pub swap: Option<Swap>,
    /// Threshold above which the cgroup is throttled and reclaimed from (v2 only).
    pub high: Option<Limit>,
    /// Swappiness, 0 to 100 (v1 only).
    pub swappiness: Option<u64>,
    /// Whether processes wait for memory instead of being OOM killed (v1 only).
    pub oom_kill_disable: Option<bool>,
    /// Whether an OOM kill takes down all processes in the cgroup (v2 only).
    pub oom_group: Option<bool>,
    /// Limit on kernel memory for TCP buffers (v1 only).
    pub kernel_tcp: Option<Limit>,
    /// Whether to reject a limit below the current usage instead of reclaiming or killing down to it.
    pub check_before_update: bool,
}

impl MemoryLimits {
    /// Creates limits with `limit` of memory and the same amount of swap.
    #[must_use]
    pub fn at_most(limit: ByteSize) -> Self {
        Self {
            limit: Some(Limit::Max(limit.0)),
            swap: Some(Swap::SameAsMemory),
            ..Self::default()
        }
    }

    /// Returns the limit on memory plus swap, or `None` if swap is unspecified.
    fn total(&self) -> Option<Limit> {
        match (self.swap, self.limit) {
            (Some(Swap::Total(total)), _) => Some(total),
            (Some(Swap::SameAsMemory), Some(Limit::Max(limit))) => Some(Limit::Max(limit.saturating_mul(2))),
            // Unlimited memory requires an unlimited total.
            (Some(Swap::SameAsMemory) | None, Some(Limit::Unlimited)) => Some(Limit::Unlimited),
            (Some(Swap::SameAsMemory), None) | (None, _) => None,
        }
    }

    fn has_explicit_swap(&self) -> bool {
        matches!(self.swap, Some(Swap::Total(_)))
    }
}

fn check(limits: &MemoryLimits) -> Result<(), CgroupError> {
    let (Some(Limit::Max(limit)), Some(Swap::Total(Limit::Max(total)))) = (limits.limit, limits.swap) else {
        return Ok(());
    };
    if total >= limit {
        return Ok(());
    }
    Err(CgroupError::Invalid {
        controller: "memory",
        setting: "swap",
        value: total.to_string(),
        reason: format!("the memory+swap total must be at least the memory limit {limit}"),
    })
}

pub(crate) fn apply(cgroup: &CgroupPath, limits: &MemoryLimits) -> Result<(), CgroupError> {
    check(limits)?;
    if limits.check_before_update {
        check_usage(cgroup, limits)?;
    }
    match cgroup {
        CgroupPath::V2(group) => apply_v2(group, limits),
        CgroupPath::V1(group) => apply_v1(group, limits),
    }
}

/// Sets the protection of a v2 cgroup to the sum of its children's.
pub(crate) fn protect_children(group: &Path) -> Result<(), CgroupError> {
    let mut total: u64 = 0;
    for child in std::fs::read_dir(group).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            // The child may be removed meanwhile.
            total = total.saturating_add(read_number(&child.path().join("memory.low")).unwrap_or(0));
        }
    }
    write(&group.join("memory.low"), &total.to_string())
}

fn check_usage(cgroup: &CgroupPath, limits: &MemoryLimits) -> Result<(), CgroupError> {
    let file = match cgroup {
        CgroupPath::V2(_) => "memory.current",
        CgroupPath::V1(_) => "memory.usage_in_bytes",
    };
    let used = read_number(&cgroup.path().join(file))?;
    match limits.limit {
        Some(Limit::Max(limit)) if limit < used => Err(CgroupError::Invalid {
            controller: "memory",
            setting: "limit",
            value: limit.to_string(),
            reason: format!("{used} bytes are in use"),
        }),
        _ => Ok(()),
    }
}

fn unsupported(setting: &str, value: impl ToString, reason: &'static str, hint: &'static str) -> CgroupError {
    CgroupError::Unsupported {
        controller: "memory",
        setting: setting.to_string(),
        value: value.to_string(),
        reason,
        hint,
    }
}

fn apply_v2(group: &Path, limits: &MemoryLimits) -> Result<(), CgroupError> {
    if let Some(swappiness) = limits.swappiness {
        let hint = "omit it and limit swap instead";
        return Err(unsupported(
            "memory.swappiness",
            swappiness,
            "cgroup v2 has no per-cgroup swappiness",
            hint,
        ));
    }
    if limits.oom_kill_disable == Some(true) {
        let reason = "cgroup v2 cannot disable the OOM killer";
        return Err(unsupported(
            "memory.oom_control",
            1,
            reason,
            "omit it, and set memory.high to throttle before the limit",
        ));
    }
    if let Some(tcp) = limits.kernel_tcp.filter(|tcp| *tcp != Limit::Unlimited) {
        let reason = "cgroup v2 counts TCP buffers as ordinary memory";
        return Err(unsupported(
            "memory.kmem.tcp.limit_in_bytes",
            tcp,
            reason,
            "omit it and limit memory instead",
        ));
    }
    set_swap_v2(group, limits)?;
    let files = [
        ("memory.max", limits.limit),
        ("memory.low", limits.reservation),
        ("memory.high", limits.high),
    ];
    for (file, value) in files {
        if let Some(value) = value {
            write(&group.join(file), &value.v2())?;
        }
    }
    match limits.oom_group {
        Some(all) => write(&group.join("memory.oom.group"), if all { "1" } else { "0" }),
        None => Ok(()),
    }
}

/// v2 limits swap separately, so the memory limit is subtracted from the total.
fn set_swap_v2(group: &Path, limits: &MemoryLimits) -> Result<(), CgroupError> {
    let swap = match limits.total() {
        None => return Ok(()),
        Some(Limit::Unlimited) => Limit::Unlimited,
        Some(Limit::Max(total)) => {
            let memory = match limits.limit {
                Some(limit) => limit,
                None => match read_number(&group.join("memory.max"))? {
                    u64::MAX => Limit::Unlimited,
                    limit => Limit::Max(limit),
                },
            };
            let Limit::Max(memory) = memory else {
                return Err(CgroupError::Invalid {
                    controller: "memory",
                    setting: "swap",
                    value: total.to_string(),
                    reason: "a memory+swap total requires a memory limit: set that too".to_string(),
                });
            };
            let swap = total.checked_sub(memory).ok_or_else(|| CgroupError::Invalid {
                controller: "memory",
                setting: "swap",
                value: total.to_string(),
                reason: format!("the memory+swap total must be at least the memory limit {memory}"),
            })?;
            Limit::Max(swap)
        }
    };
    let path = group.join("memory.swap.max");
    let is_optional = !limits.has_explicit_swap() || matches!(swap, Limit::Unlimited | Limit::Max(0));
    if is_optional && !path.exists() {
        return Ok(());
    }
    write_setting(&path, &swap_setting(&swap.v2()))
}

fn swap_setting(value: &str) -> Setting<'_> {
    Setting {
        controller: "memory",
        value,
        reason: "this kernel has no per-cgroup swap accounting",
        hint: "boot with swapaccount=1, or omit the swap limit",
    }
}

fn apply_v1(group: &Path, limits: &MemoryLimits) -> Result<(), CgroupError> {
    if let Some(high) = limits.high.filter(|high| *high != Limit::Unlimited) {
        return Err(unsupported(
            "memory.high",
            high,
            "cgroup v1 has no throttling threshold",
            "use the limit or the reservation",
        ));
    }
    if limits.oom_group == Some(true) {
        let reason = "cgroup v1 kills one process at a time";
        return Err(unsupported("memory.oom.group", 1, reason, "use cgroup v2, or omit it"));
    }
    set_limit_and_swap_v1(group, limits)?;
    if let Some(reservation) = limits.reservation {
        write(&group.join("memory.soft_limit_in_bytes"), &reservation.v1())?;
    }
    if let Some(tcp) = limits.kernel_tcp {
        write(&group.join("memory.kmem.tcp.limit_in_bytes"), &tcp.v1())?;
    }
    if let Some(swappiness) = limits.swappiness {
        if swappiness > 100 {
            return Err(CgroupError::Invalid {
                controller: "memory",
                setting: "swappiness",
                value: swappiness.to_string(),
                reason: "expected 0 to 100".to_string(),
            });
        }
        write(&group.join("memory.swappiness"), &swappiness.to_string())?;
    }
    match limits.oom_kill_disable {
        Some(disable) => write(&group.join("memory.oom_control"), if disable { "1" } else { "0" }),
        None => Ok(()),
    }
}

/// The kernel requires the memory limit to stay at or below the total, so the total is written first when growing.
fn set_limit_and_swap_v1(group: &Path, limits: &MemoryLimits) -> Result<(), CgroupError> {
    let memory_file = group.join("memory.limit_in_bytes");
    let total_file = group.join("memory.memsw.limit_in_bytes");
    let set_memory = || limits.limit.map_or(Ok(()), |limit| write(&memory_file, &limit.v1()));
    let counts_swap = total_file.exists();
    let total = limits
        .total()
        .filter(|total| counts_swap || (limits.has_explicit_swap() && *total != Limit::Unlimited));
    let Some(total) = total else { return set_memory() };
    let set_total = || write_setting(&total_file, &swap_setting(&total.v1()));
    let grows = match total {
        Limit::Unlimited => true,
        Limit::Max(total) => read_number(&memory_file)? < total,
    };
    let is_new = counts_swap && read_number(&total_file)? >= UNLIMITED_V1;
    if grows && !is_new {
        set_total()?;
        return set_memory();
    }
    set_memory()?;
    set_total()
}

/// Memory usage, in bytes unless noted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// Total usage, including the page cache.
    pub usage: ByteSize,
    /// Page cache.
    pub cache: ByteSize,
    /// Usage without the inactive page cache, as in `docker stats`.
    pub working_set: ByteSize,
    /// Peak usage, or `None` if the kernel does not track it (v2 before Linux 5.19).
    pub peak: Option<ByteSize>,
    /// The memory limit.
    pub limit: Option<ByteSize>,
    /// Number of times the limit was hit.
    pub limit_hits: u64,
    /// Swap usage, or `None` without swap accounting.
    pub swap: Option<ByteSize>,
    /// The limit on swap (v2), or on memory plus swap (v1).
    pub swap_limit: Option<ByteSize>,
    /// Kernel memory charged to the cgroup.
    pub kernel: ByteSize,
    /// Number of OOM kills.
    pub oom_kills: u64,
    /// All entries of `memory.stat`, under the kernel's names.
    pub details: BTreeMap<String, u64>,
}

fn details(text: &str) -> BTreeMap<String, u64> {
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs
        .filter_map(|(name, number)| Some((name.to_string(), number.trim().parse().ok()?)))
        .collect()
}

pub(crate) fn stats(cgroup: &CgroupPath) -> Result<MemoryStats, CgroupError> {
    match cgroup {
        CgroupPath::V2(group) => stats_v2(group),
        CgroupPath::V1(group) => stats_v1(group),
    }
}

/// Returns the memory limit, or `None` if there is none.
pub(crate) fn limit(cgroup: &CgroupPath) -> Result<Option<u64>, CgroupError> {
    let file = match cgroup {
        CgroupPath::V2(group) => group.join("memory.max"),
        CgroupPath::V1(group) => group.join("memory.limit_in_bytes"),
    };
    Ok(read_optional_number(&file)?.filter(|limit| *limit < UNLIMITED_V1))
}

fn stats_v2(group: &Path) -> Result<MemoryStats, CgroupError> {
    let text = read(&group.join("memory.stat"))?;
    let usage = read_number(&group.join("memory.current"))?;
    let bytes_of = |file: &str| read_optional_number(&group.join(file)).map(|number| number.map(ByteSize));
    let limit_of = |file: &str| bytes_of(file).map(|limit| limit.filter(|limit| limit.0 != u64::MAX));
    let events = read_optional(&group.join("memory.events"))?.unwrap_or_default();
    Ok(MemoryStats {
        usage: ByteSize(usage),
        cache: ByteSize(parse_keyed(&text, "file")),
        working_set: ByteSize(usage.saturating_sub(parse_keyed(&text, "inactive_file"))),
        peak: bytes_of("memory.peak")?,
        limit: limit_of("memory.max")?,
        limit_hits: parse_keyed(&events, "max"),
        swap: bytes_of("memory.swap.current")?,
        swap_limit: limit_of("memory.swap.max")?,
        kernel: ByteSize(parse_keyed(&text, "kernel")),
        oom_kills: parse_keyed(&events, OOM_V2.1),
        details: details(&text),
    })
}

fn stats_v1(group: &Path) -> Result<MemoryStats, CgroupError> {
    let text = read(&group.join("memory.stat"))?;
    let usage = read_number(&group.join("memory.usage_in_bytes"))?;
    let bytes_of = |file: &str| read_optional_number(&group.join(file)).map(|number| number.map(ByteSize));
    let limit_of = |file: &str| bytes_of(file).map(|limit| limit.filter(|limit| limit.0 < UNLIMITED_V1));
    let both = bytes_of("memory.memsw.usage_in_bytes")?;
    Ok(MemoryStats {
        usage: ByteSize(usage),
        cache: ByteSize(parse_keyed(&text, "total_cache")),
        working_set: ByteSize(usage.saturating_sub(parse_keyed(&text, "total_inactive_file"))),
        peak: bytes_of("memory.max_usage_in_bytes")?,
        limit: limit_of("memory.limit_in_bytes")?,
        limit_hits: read_number(&group.join("memory.failcnt"))?,
        swap: both.map(|both| ByteSize(both.0.saturating_sub(usage))),
        swap_limit: limit_of("memory.memsw.limit_in_bytes")?,
        kernel: bytes_of("memory.kmem.usage_in_bytes")?.unwrap_or(ByteSize::ZERO),
        oom_kills: read_keyed(&group.join(OOM_V1.0), OOM_V1.1)?,
        details: details(&text),
    })
}
