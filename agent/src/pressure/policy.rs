//! Decides when a node is under pressure, which replica it evicts, and which containers the OOM killer prefers. The rules follow
//! the kubelet's.

use std::cmp::Reverse;

use gantry_cgroup::Headroom;
use gantry_model::object::NodeCondition;
use gantry_model::spec::{Resources, ServiceSpec};
use gantry_model::{ByteSize, DurationMs, ReplicaId, Timestamp};

use crate::config::EvictionConfig;

/// Pressure ends at this percentage of the threshold, so that a node near the threshold does not flap.
const RECOVERY_PERCENT: u64 = 150;
/// A shortage must last this long, so that a spike evicts nothing and the leader knows of it before it places the replacement. It is
/// also the time between two searches for a victim.
const EVICTION_DELAY_MIN: DurationMs = DurationMs::secs(2);
/// Evicting a replica that uses less than this percentage of the threshold would not help.
const VICTIM_PERCENT_MIN: u64 = 1;

/// Something that a node can run out of, in the order in which shortages are relieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Memory,
    Pids,
    DiskSpace,
    Inodes,
}

impl Resource {
    pub(super) const ALL: [Self; 4] = [Self::Memory, Self::Pids, Self::DiskSpace, Self::Inodes];

    pub(super) const fn condition(self) -> NodeCondition {
        match self {
            Self::Memory => NodeCondition::MemoryPressure,
            Self::Pids => NodeCondition::PidPressure,
            Self::DiskSpace | Self::Inodes => NodeCondition::DiskPressure,
        }
    }

    /// Returns the available amount below which pressure starts. It is 0 for a total of 0, which Btrfs reports for inodes.
    pub(super) fn threshold(self, total: u64) -> u64 {
        // A percentage, and an amount that suffices on a node of any size.
        let (percent, enough) = match self {
            Self::Memory => (10, 100 << 20),
            Self::Pids => (10, 1_000),
            Self::DiskSpace => (5, 1 << 30),
            Self::Inodes => (5, 50_000),
        };
        (total.saturating_mul(percent) / 100).min(enough)
    }

    pub(super) fn eviction_delay(self, config: EvictionConfig) -> DurationMs {
        match self {
            Self::Memory | Self::Pids => EVICTION_DELAY_MIN,
            Self::DiskSpace | Self::Inodes => config.disk_delay.max(EVICTION_DELAY_MIN),
        }
    }

    pub(super) fn reserved_by(self, spec: &ServiceSpec) -> u64 {
        let generic = |kind: &str| spec.reserved_generic().get(kind).copied().unwrap_or(0);
        match self {
            Self::Memory => spec.reserved().1.0,
            Self::Pids => generic("pids"),
            Self::DiskSpace => generic("disk"),
            Self::Inodes => 0,
        }
    }

    pub(super) fn format(self, amount: u64) -> String {
        match self {
            Self::Memory | Self::DiskSpace => ByteSize(amount).to_string(),
            Self::Pids => format!("{amount} process IDs"),
            Self::Inodes => format!("{amount} inodes"),
        }
    }
}

/// The headroom below one limit on a resource.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) resource: Resource,
    pub(super) headroom: Headroom,
    /// Whether an eviction would increase the headroom. It would not on a separate file system for images.
    pub(super) is_used_by_replicas: bool,
}

/// How far a resource is below its threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shortage {
    pub(super) missing: u64,
    threshold: u64,
}

/// The recent history of one resource.
#[derive(Debug, Clone, Default)]
pub(super) struct Tracker {
    pub(super) has_pressure: bool,
    /// Pressure does not end before this time.
    pub(super) held_until: Timestamp,
    /// The current shortage that evictions could end, and when it began.
    shortage: Option<(Shortage, Timestamp)>,
    /// When a victim was last searched for.
    searched_at: Timestamp,
}

impl Tracker {
    /// Takes the current headroom below each of the resource's limits.
    pub(super) fn update(&mut self, readings: impl Iterator<Item = Reading>, now: Timestamp) {
        let mut worst = None::<Shortage>;
        let mut has_recovered = now >= self.held_until;
        for reading in readings {
            let Headroom { available, total } = reading.headroom;
            let threshold = reading.resource.threshold(total);
            self.has_pressure |= available < threshold;
            has_recovered &= available >= threshold * RECOVERY_PERCENT / 100;
            let missing = threshold.saturating_sub(available);
            if reading.is_used_by_replicas && missing > worst.map_or(0, |worst| worst.missing) {
                worst = Some(Shortage { missing, threshold });
            }
        }
        let since = self.shortage.map_or(now, |(_, since)| since);
        self.shortage = worst.map(|shortage| (shortage, since));
        self.has_pressure &= !has_recovered;
    }

    /// Returns the shortage if it has lasted for `delay` and it is time to search for a victim.
    pub(super) fn take_due(&mut self, delay: DurationMs, now: Timestamp) -> Option<Shortage> {
        let (shortage, since) = self.shortage?;
        if now.since(since) < delay || now.since(self.searched_at) < EVICTION_DELAY_MIN {
            return None;
        }
        self.searched_at = now;
        Some(shortage)
    }
}

/// A replica that may be evicted, with its use of the scarce resource.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub(super) id: ReplicaId,
    pub(super) priority: i32,
    pub(super) usage: u64,
    pub(super) reserved: u64,
}

/// Chooses among the replicas that exceed their reservation first, then by lowest priority, then by largest excess. Chooses none if
/// evicting all of them would not end the shortage.
pub(super) fn victim(candidates: &[Candidate], shortage: Shortage) -> Option<Candidate> {
    let usage_min = shortage.threshold * VICTIM_PERCENT_MIN / 100;
    let useful = || {
        candidates
            .iter()
            .copied()
            .filter(move |candidate| candidate.usage > usage_min)
    };
    if useful().map(|candidate| candidate.usage).fold(0, u64::saturating_add) < shortage.missing {
        return None;
    }
    useful().min_by_key(|candidate| {
        let excess = i128::from(candidate.usage) - i128::from(candidate.reserved);
        (excess <= 0, candidate.priority, Reverse(excess))
    })
}

/// Returns the `oom_score_adj` of a replica's container that does not set one.
pub(crate) fn oom_score_adj(resources: &Resources) -> i32 {
    oom_score_on(resources, || crate::host::capacity::memory().unwrap_or(ByteSize::ZERO))
}

/// The kernel adds a process's share of the node's memory in thousandths, so one that exceeds its reservation scores above 1000.
/// Unlike the kubelet's, the result is never negative, which would require `CAP_SYS_RESOURCE` and prefer killing a server.
fn oom_score_on(resources: &Resources, node_memory: impl FnOnce() -> ByteSize) -> i32 {
    let reserved = resources.memory_reservation;
    if reserved == ByteSize::ZERO {
        return 1000;
    }
    if resources.memory_limit.is_some_and(|limit| limit <= reserved) {
        return 0;
    }
    let share = reserved.0.saturating_mul(1000) / node_memory().0.max(1);
    (1000 - i32::try_from(share).unwrap_or(1000)).clamp(3, 999)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(tracker: &mut Tracker, available_mib: u64, total_mib: u64, at: u64) -> bool {
        let available = available_mib << 20;
        let total = total_mib << 20;
        let reading = Reading {
            resource: Resource::DiskSpace,
            headroom: Headroom { available, total },
            is_used_by_replicas: true,
        };
        tracker.update([reading].into_iter(), Timestamp(at));
        tracker.has_pressure
    }

    #[test]
    fn pressure_needs_little_space_in_both_relative_and_absolute_terms() {
        for (available_mib, total_mib, has_pressure, expected) in [
            (0, 64, false, true),
            (3, 64, false, true),
            (4, 64, false, false),
            (4, 64, true, true),
            (5, 64, true, false),
            (10_000, 1_000_000, false, false),
            (1_000, 1_000_000, false, true),
            (1_200, 1_000_000, true, true),
            (1_600, 1_000_000, true, false),
            (0, 0, true, false),
        ] {
            let mut tracker = Tracker {
                has_pressure,
                ..Tracker::default()
            };
            let is_low = update(&mut tracker, available_mib, total_mib, 0);
            assert_eq!(is_low, expected, "{available_mib} of {total_mib} MiB");
        }
    }

    #[test]
    fn only_a_lasting_shortage_evicts_and_pressure_outlasts_the_eviction() {
        let mut tracker = Tracker::default();
        for (at, available_mib, is_due) in [(0, 0, false), (4_000, 4, false), (6_000, 0, false), (11_000, 0, true)] {
            update(&mut tracker, available_mib, 64, at);
            let due = tracker.take_due(DurationMs::secs(5), Timestamp(at));
            assert_eq!(due.is_some(), is_due, "at {at}");
        }
        tracker.held_until = Timestamp(20_000);
        assert!(update(&mut tracker, 64, 64, 19_000));
        assert!(!update(&mut tracker, 64, 64, 20_000));
    }

    #[test]
    fn victims_are_ranked_by_reservation_then_priority_then_excess() {
        let choose = |missing, replicas: &[(i32, u64, u64)]| {
            let candidate = |(id, &(priority, usage, reserved)): (u64, &(i32, u64, u64))| Candidate {
                id: ReplicaId(id),
                priority,
                usage,
                reserved,
            };
            let candidates: Vec<_> = (0..).zip(replicas).map(candidate).collect();
            let threshold = 1_000;
            victim(&candidates, Shortage { missing, threshold }).map(|chosen| chosen.id.0)
        };
        assert_eq!(choose(1, &[(0, 500, 500), (9, 100, 0)]), Some(1));
        assert_eq!(choose(1, &[(1, 500, 0), (0, 100, 0)]), Some(1));
        assert_eq!(choose(1, &[(0, 500, 450), (0, 100, 0)]), Some(1));
        assert_eq!(choose(1, &[(0, 10, 0), (9, 100, 0)]), Some(1), "too small to help");
        assert_eq!(choose(601, &[(0, 500, 0), (0, 100, 0)]), None, "the cause is elsewhere");
    }

    #[test]
    fn the_oom_score_falls_as_the_reservation_grows() {
        for (reserved, limit, expected) in [
            (0, None, 1000),
            (1, None, 999),
            (1024, Some(2048), 750),
            (8192, None, 3),
            (64, Some(64), 0),
        ] {
            let resources = Resources {
                memory_reservation: ByteSize::mib(reserved),
                memory_limit: limit.map(ByteSize::mib),
                ..Resources::default()
            };
            assert_eq!(oom_score_on(&resources, || ByteSize::mib(4096)), expected);
        }
    }
}
