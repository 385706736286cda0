//! Per-replica allocations and per-service usage.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::spec::ServiceAffinityRule;
use gantry_model::{ServiceId, SmallMap, Timestamp};

use crate::NodeIx;
use crate::reservation::Reservation;

/// The resources allocated to a placed replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allocation {
    pub(crate) node: NodeIx,
    pub(crate) service: ServiceId,
    pub(crate) revision: u32,
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) reservation: Arc<Reservation>,
    /// Whether it holds resources. If not, only its address is still recorded.
    pub(crate) holds: bool,
    /// Whether its desired state is running.
    pub(crate) wanted: bool,
    /// When it failed, if it did.
    pub(crate) failed_at: Option<Timestamp>,
}

/// Replicas of one revision of a service on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// Holding resources.
    pub(crate) holding: u32,
    /// Of these, desired to run.
    pub(crate) wanted: u32,
}

impl Count {
    /// Returns how many of these replicas a rule sees. Terminating ones count for anti-affinity but not for affinity.
    pub(crate) const fn seen_by(self, rule: ServiceAffinityRule) -> u32 {
        match rule {
            ServiceAffinityRule::AntiAffinity => self.holding,
            ServiceAffinityRule::Affinity | ServiceAffinityRule::Weight(_) => self.wanted,
        }
    }

    /// Whether a rule sees any of these replicas.
    pub(crate) const fn counts_for(self, rule: ServiceAffinityRule) -> bool {
        self.seen_by(rule) > 0
    }
}

/// The replica counts and failures of one service, by node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceUsage {
    pub(crate) counts: SmallMap<(NodeIx, u32), Count>,
    failures: BTreeMap<(NodeIx, Timestamp), u32>,
}

impl ServiceUsage {
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.failures.is_empty()
    }

    /// Returns the sorted nodes with at least `threshold` failures since `since`.
    pub(crate) fn failing(&self, since: Timestamp, threshold: u32) -> Vec<NodeIx> {
        let mut failing: Vec<(NodeIx, u32)> = Vec::new();
        for ((node, at), count) in &self.failures {
            if *at < since {
                continue;
            }
            match failing.last_mut() {
                Some((last, sum)) if last == node => *sum += count,
                Some(_) | None => failing.push((*node, *count)),
            }
        }
        failing.retain(|(_, sum)| *sum >= threshold);
        failing.into_iter().map(|(node, _)| node).collect()
    }

    pub(crate) fn allocate(&mut self, allocation: &Allocation) {
        if let Some(at) = allocation.failed_at {
            *self.failures.entry((allocation.node, at)).or_default() += 1;
        }
        if allocation.holds {
            let count = self
                .counts
                .or_insert((allocation.node, allocation.revision), Count::default());
            count.holding += 1;
            count.wanted += u32::from(allocation.wanted);
        }
    }

    pub(crate) fn release(&mut self, allocation: &Allocation) {
        if let Some(at) = allocation.failed_at
            && let Some(count) = self.failures.get_mut(&(allocation.node, at))
        {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.failures.remove(&(allocation.node, at));
            }
        }
        if !allocation.holds {
            return;
        }
        let key = (allocation.node, allocation.revision);
        if let Some(count) = self.counts.get_mut(&key) {
            count.holding = count.holding.saturating_sub(1);
            count.wanted = count.wanted.saturating_sub(u32::from(allocation.wanted));
            if *count == Count::default() {
                self.counts.remove(&key);
            }
        }
    }

    /// The failures with their nodes, for comparing two views.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (NodeIx, Timestamp, u32)> {
        self.failures.iter().map(|((node, at), count)| (*node, *at, *count))
    }
}
