//! Node filters. Each failure identifies the requirement that was not met.
//!
//! Filters run in the order of [`SchedulingContext::filter`]: first the node's record, then its allocations.

use gantry_model::explain::Filter;
use gantry_model::object::{Availability, NodeCondition, NodeStatus};
use gantry_model::spec::{ServiceAffinityRule, TaintEffect};
use gantry_model::{ByteSize, MilliCpu};

use crate::NodeIx;
use crate::affinity_term::TermKind;
use crate::constraint::{StaticFilterFailure, excluded, missing_device, static_failure};
use crate::context::SchedulingContext;
use crate::node_usage::NodeUsage;
use crate::nodes::Nodes;
use crate::reservation::{HostPort, Reservation};

/// Why a node failed a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FilterFailure {
    Removed,
    Down,
    ShuttingDown,
    Paused,
    Drained,
    DiskPressure,
    MemoryPressure,
    PidPressure,
    NetworkUnavailable,
    DiskUnwritable,
    Static(StaticFilterFailure),
    Volume,
    /// The service affinity rule at this index.
    ServiceAffinity(usize),
    /// The spread rule at this index of the affinity terms.
    LabelSpread(usize),
    /// Another replica waits for the capacity that is being freed.
    Nominated,
    Cpu {
        free: MilliCpu,
    },
    Memory {
        free: ByteSize,
    },
    /// Devices are counted in thousandths.
    Generic {
        kind: String,
        needed: u64,
        free: u64,
    },
    Port(HostPort),
    MaxPerNode {
        here: u32,
    },
    Address {
        usable: u64,
    },
    /// The topology domain at this level would exceed the maximum skew.
    Skew(usize),
}

impl FilterFailure {
    /// The filter's name.
    pub(crate) const fn filter(&self) -> Filter {
        match self {
            Self::Removed | Self::Down | Self::ShuttingDown => Filter::Ready,
            Self::Paused | Self::Drained => Filter::Availability,
            Self::DiskPressure => Filter::DiskPressure,
            Self::MemoryPressure => Filter::MemoryPressure,
            Self::PidPressure => Filter::PidPressure,
            Self::NetworkUnavailable => Filter::NetworkUnavailable,
            Self::DiskUnwritable => Filter::DiskUnwritable,
            Self::Static(StaticFilterFailure::Excluded(_)) => Filter::Isolation,
            Self::Static(StaticFilterFailure::Constraint(_)) => Filter::Constraint,
            Self::Static(StaticFilterFailure::Taint(_)) => Filter::Taint,
            Self::Static(StaticFilterFailure::Platform) => Filter::Platform,
            Self::Static(StaticFilterFailure::Device(_)) => Filter::Device,
            Self::Volume => Filter::Volume,
            Self::ServiceAffinity(_) => Filter::ServiceAffinity,
            Self::Cpu { .. } => Filter::Cpu,
            Self::Memory { .. } => Filter::Memory,
            Self::Generic { .. } => Filter::GenericResource,
            Self::Port(_) => Filter::HostPort,
            Self::MaxPerNode { .. } => Filter::MaxReplicasPerNode,
            Self::Address { .. } => Filter::Address,
            Self::Skew(_) | Self::LabelSpread(_) => Filter::Spread,
            Self::Nominated => Filter::Preemption,
        }
    }

    /// How close the node came to fitting; higher is closer. The closest failure of a kind is reported for all of them.
    pub(crate) const fn closeness(&self) -> u64 {
        match self {
            Self::Cpu { free } => free.0,
            Self::Memory { free } => free.0,
            Self::Generic { free, .. } => *free,
            Self::DiskPressure | Self::MemoryPressure | Self::PidPressure | Self::NetworkUnavailable => 0,
            Self::DiskUnwritable | Self::ShuttingDown => 0,
            Self::Removed | Self::Down | Self::Paused | Self::Drained | Self::Static(_) | Self::Volume => 0,
            Self::ServiceAffinity(_)
            | Self::LabelSpread(_)
            | Self::Nominated
            | Self::Port(_)
            | Self::MaxPerNode { .. }
            | Self::Address { .. }
            | Self::Skew(_) => 0,
        }
    }
}

impl SchedulingContext<'_> {
    /// Runs the filters on a node. Topology spread is not checked here, since it depends on the other nodes.
    pub(crate) fn filter(&self, node: NodeIx, used: &NodeUsage) -> Option<FilterFailure> {
        self.filter_record(used)
            .or_else(|| self.filter_affinity(node))
            .or_else(|| filter_resources(used, &self.reservation))
            .or_else(|| self.filter_counts(node, used))
    }

    /// Whether both requests fail the same filters on every node: their requirements are equal and independent of where
    /// their own replicas run.
    pub(crate) fn has_same_filters(&self, other: &Self) -> bool {
        let placement = &self.request.spec.placement;
        let is_position_independent =
            self.is_plain && other.is_plain && placement.preferences.is_empty() && placement.max_replicas_per_node == 0;
        is_position_independent
            && self.tenant() == other.tenant()
            // The hint for an isolated namespace has its name.
            && (self.isolation.is_none() || self.request.namespace == other.request.namespace)
            && *placement == other.request.spec.placement
            && self.request.spec.named_devices().eq(other.request.spec.named_devices())
            && self.reservation.needs_same_as(&other.reservation)
            && self.platform == other.platform
    }

    fn filter_record(&self, used: &NodeUsage) -> Option<FilterFailure> {
        let Some(node) = &used.node else {
            return Some(FilterFailure::Removed);
        };
        if node.status == NodeStatus::Down {
            return Some(FilterFailure::Down);
        }
        if node.is_shutting_down() {
            return Some(FilterFailure::ShuttingDown);
        }
        match node.availability {
            Availability::Pause | Availability::Drain if self.request.volumes.is_resuming => {}
            Availability::Pause if !self.request.spec.placement.ignores_cordon => return Some(FilterFailure::Paused),
            Availability::Drain => return Some(FilterFailure::Drained),
            Availability::Active | Availability::Pause if self.request.volumes.is_successor => {}
            Availability::Active | Availability::Pause => match node.blocking_condition() {
                Some(NodeCondition::ShuttingDown | NodeCondition::ShutDown) => {
                    return Some(FilterFailure::ShuttingDown);
                }
                Some(NodeCondition::DiskPressure) => return Some(FilterFailure::DiskPressure),
                Some(NodeCondition::MemoryPressure) => return Some(FilterFailure::MemoryPressure),
                Some(NodeCondition::PidPressure) => return Some(FilterFailure::PidPressure),
                Some(NodeCondition::NetworkUnavailable) => return Some(FilterFailure::NetworkUnavailable),
                Some(NodeCondition::DiskUnwritable(_)) => return Some(FilterFailure::DiskUnwritable),
                Some(NodeCondition::PortInUse(_) | NodeCondition::OperationFailing(_)) | None => {}
            },
        }
        self.filter_static(used)
    }

    /// Returns the failure that would remain even if the node were up and active.
    pub(crate) fn filter_static(&self, used: &NodeUsage) -> Option<FilterFailure> {
        let node = used.node.as_ref()?;
        let spec = &self.request.spec;
        excluded(node, self.tenant())
            .or_else(|| static_failure(node, &spec.placement, self.platform.as_deref(), TaintEffect::NoSchedule))
            .or_else(|| missing_device(node, spec.named_devices()))
            .map(FilterFailure::Static)
    }

    /// Whether volumes and service affinity allow the node.
    pub(crate) fn passes_affinity(&self, node: NodeIx) -> bool {
        self.is_plain || self.filter_affinity(node).is_none()
    }

    fn filter_affinity(&self, node: NodeIx) -> Option<FilterFailure> {
        let allowed = self.volumes_allow.as_ref();
        if allowed.is_some_and(|nodes| nodes.binary_search(&node).is_err()) {
            return Some(FilterFailure::Volume);
        }
        let index = self.violated_affinity(node)?;
        Some(match self.affinity_terms[index].kind {
            TermKind::Affinity => FilterFailure::ServiceAffinity(index),
            TermKind::Spread { .. } => FilterFailure::LabelSpread(index),
            TermKind::Nomination => FilterFailure::Nominated,
        })
    }

    /// Returns the index of the first violated service affinity rule.
    pub(crate) fn violated_affinity(&self, node: NodeIx) -> Option<usize> {
        self.affinity_terms.iter().position(|term| match term.rule {
            ServiceAffinityRule::Affinity => !term.is_near(node),
            ServiceAffinityRule::AntiAffinity => term.is_near(node),
            ServiceAffinityRule::Weight(_) => false,
        })
    }

    /// Whether the node has reached the service's per-node replica limit.
    pub(crate) fn is_full(&self, node: NodeIx) -> bool {
        let most = self.request.spec.placement.max_replicas_per_node;
        most > 0 && self.count(node).holding >= most
    }

    fn filter_counts(&self, node: NodeIx, used: &NodeUsage) -> Option<FilterFailure> {
        if self.is_full(node) {
            let here = self.count(node).holding;
            return Some(FilterFailure::MaxPerNode { here });
        }
        (used.addresses_free() == 0).then(|| FilterFailure::Address {
            usable: used.node.as_ref().map_or(0, |node| node.replica_capacity()),
        })
    }

    /// Re-checks the filters that change during placement, for a node that passed the static and affinity filters.
    #[inline]
    pub(crate) fn still_fits(&self, node: NodeIx, nodes: &Nodes) -> bool {
        let Some(hot) = nodes.hot().get(node as usize) else {
            return false;
        };
        let needed = &self.reservation;
        hot.fits((needed.cpu, needed.memory))
            && !self.is_full(node)
            && (!needed.has_extended_resources()
                || nodes.get(node).is_some_and(|used| has_extended_resources(used, needed)))
    }
}

/// Returns the first reserved resource that the node lacks.
fn filter_resources(used: &NodeUsage, needed: &Reservation) -> Option<FilterFailure> {
    let free = used.cpu_free();
    if needed.cpu > MilliCpu::ZERO && needed.cpu > free {
        return Some(FilterFailure::Cpu { free });
    }
    let free = used.memory_free();
    if needed.memory > ByteSize::ZERO && needed.memory > free {
        return Some(FilterFailure::Memory { free });
    }
    for (kind, value) in &needed.generic {
        let free = used.generic_free(kind);
        if free < *value {
            return Some(FilterFailure::Generic {
                kind: kind.clone(),
                needed: *value,
                free,
            });
        }
    }
    if let Some(shortage) = used.device_shortage(needed) {
        return Some(FilterFailure::Generic {
            kind: shortage.what.to_string(),
            needed: shortage.needed,
            free: shortage.free,
        });
    }
    let taken = |port: &&HostPort| used.ports.keys().any(|other| other.conflicts_with(**port));
    needed.ports.iter().find(taken).map(|port| FilterFailure::Port(*port))
}

/// Whether the node has the requested generic resources, devices and host ports.
fn has_extended_resources(used: &NodeUsage, needed: &Reservation) -> bool {
    let generic = needed
        .generic
        .iter()
        .all(|(kind, value)| used.generic_free(kind) >= *value);
    let taken = |port: &HostPort| used.ports.keys().any(|other| other.conflicts_with(*port));
    generic && used.device_shortage(needed).is_none() && !needed.ports.iter().any(taken)
}
