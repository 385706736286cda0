//! Keeps the free devices of a node usable. A device is a unit of any generic resource other than disk space and PIDs.
//!
//! A device is stranded if its node lacks the CPU or memory that the cluster's replicas reserve per device of that kind. If they
//! reserve 4 cores per GPU, a node with 3 free GPUs and 16 free cores can give 4 cores to other work; giving 12 strands 2 GPUs.
//! A kind that no replica reserves is never stranded.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Node;

use crate::reservation::{Reservation, is_device};

/// Further kinds on one node are filtered but not scored, which bounds the work that an agent's report can cause.
const KINDS_MAX: usize = 16;

/// A node's devices of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DevicePool {
    pub(crate) kind: String,
    pub(crate) allocatable: u64,
    pub(crate) free: u64,
}

impl DevicePool {
    /// Returns the devices that the agent reports or discovers and that an operator declares, as if all were free.
    pub(crate) fn all_of(node: &Node) -> Vec<Self> {
        let reported = node.facts.generic.iter().map(|resource| resource.kind.as_str());
        let discovered = node
            .facts
            .devices
            .iter()
            .flatten()
            .filter_map(|name| Some(name.split_once('=')?.0));
        let declared = node.declared_capacity().map(|(kind, _)| kind);
        let kinds: BTreeSet<&str> = reported
            .chain(discovered)
            .chain(declared)
            .filter(|kind| is_device(kind))
            .collect();
        let pools = kinds.into_iter().take(KINDS_MAX).map(|kind| {
            let allocatable = node.allocatable_generic(kind);
            Self {
                kind: kind.to_string(),
                allocatable,
                free: allocatable,
            }
        });
        pools.filter(|pool| pool.allocatable > 0).collect()
    }
}

/// The total reservation of the replicas that have devices, by kind. Global replicas are left out: no more of them will come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceDemand(BTreeMap<String, KindTotals>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct KindTotals {
    devices: u128,
    cpu_millis: u128,
    memory_bytes: u128,
}

impl DeviceDemand {
    pub(crate) fn add(&mut self, reservation: &Reservation) {
        for (kind, count) in reservation.devices().filter(|_| !reservation.is_global) {
            let totals = self.0.entry(kind.to_string()).or_default();
            totals.devices += u128::from(count);
            totals.cpu_millis += u128::from(reservation.cpu.0);
            totals.memory_bytes += u128::from(reservation.memory.0);
        }
    }

    /// Reverts an earlier [`DeviceDemand::add`].
    pub(crate) fn subtract(&mut self, reservation: &Reservation) {
        for (kind, count) in reservation.devices().filter(|_| !reservation.is_global) {
            let Some(totals) = self.0.get_mut(kind) else { continue };
            totals.devices -= u128::from(count);
            totals.cpu_millis -= u128::from(reservation.cpu.0);
            totals.memory_bytes -= u128::from(reservation.memory.0);
            if totals.devices == 0 {
                self.0.remove(kind);
            }
        }
    }

    /// Prepares the scoring of a replica, which counts as part of the demand.
    pub(crate) fn scorer_for(&self, reservation: &Reservation) -> DeviceScorer {
        let mut demand = self.clone();
        demand.add(reservation);
        let kinds = demand.0.into_iter().map(|(kind, totals)| ScoredKind {
            requested: reservation.generic.get(&kind).copied().unwrap_or(0),
            per_cpu_milli: totals.devices as f64 / totals.cpu_millis.max(1) as f64,
            per_memory_byte: totals.devices as f64 / totals.memory_bytes.max(1) as f64,
            kind,
        });
        DeviceScorer {
            kinds: kinds.collect(),
            size: (reservation.cpu.0 as f64, reservation.memory.0 as f64),
        }
    }
}

/// Computes the effect of one replica on the free devices of a node. Constant while a group is placed.
#[derive(Debug, Clone)]
pub(crate) struct DeviceScorer {
    kinds: Vec<ScoredKind>,
    /// The replica's millicores and bytes.
    size: (f64, f64),
}

#[derive(Debug, Clone)]
struct ScoredKind {
    kind: String,
    /// The number of devices that the replica reserves.
    requested: u64,
    /// The number of devices that a unit of CPU or memory serves.
    per_cpu_milli: f64,
    per_memory_byte: f64,
}

/// The effect of a placement on a node's free devices.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeviceImpact {
    /// Whether the node has free devices of a kind that the replica does not reserve.
    pub(crate) has_unwanted: bool,
    /// The number of devices that become stranded, rounded.
    pub(crate) stranded: u8,
}

impl DeviceScorer {
    /// Whether any replica reserves devices.
    pub(crate) fn has_demand(&self) -> bool {
        !self.kinds.is_empty()
    }

    /// Returns the effect on a node with these devices, and these free millicores and bytes.
    pub(crate) fn impact(&self, pools: &[DevicePool], (cpu, memory): (f64, f64)) -> DeviceImpact {
        let left = (cpu - self.size.0, memory - self.size.1);
        let mut has_unwanted = false;
        let mut stranded = 0.0;
        for pool in pools.iter().filter(|pool| pool.free > 0) {
            let scored = self.kinds.iter().find(|scored| scored.kind == pool.kind);
            has_unwanted |= scored.is_none_or(|scored| scored.requested == 0);
            if let Some(scored) = scored {
                stranded += scored.stranded(pool.free.saturating_sub(scored.requested), left);
                stranded -= scored.stranded(pool.free, (cpu, memory));
            }
        }
        DeviceImpact {
            has_unwanted,
            stranded: (stranded + 0.5) as u8,
        }
    }
}

impl ScoredKind {
    /// Returns how many of the free devices these millicores and bytes cannot serve.
    fn stranded(&self, devices: u64, (cpu, memory): (f64, f64)) -> f64 {
        let served = (cpu * self.per_cpu_milli).min(memory * self.per_memory_byte);
        (devices as f64 - served).max(0.0)
    }
}
