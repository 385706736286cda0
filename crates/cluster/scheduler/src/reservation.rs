//! The resources that one replica reserves on its node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gantry_model::spec::{PortMode, PortSpec, Protocol, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu};

/// Resources and ports of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) cpu: MilliCpu,
    pub(crate) memory: ByteSize,
    pub(crate) generic: BTreeMap<String, u64>,
    pub(crate) ports: Vec<HostPort>,
    /// Higher-priority replicas may preempt lower-priority ones.
    pub(crate) priority: i32,
}

/// A host port. An address of `None` means all addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostPort {
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
    pub(crate) address: Option<IpAddr>,
}

impl Reservation {
    /// Returns the reservation of a replica of `spec`. `numbered` are the service's ports with automatic numbers
    /// assigned.
    pub(crate) fn of(spec: &ServiceSpec, numbered: &[PortSpec]) -> Self {
        let generic = spec.reserved_generic().into_iter();
        let (cpu, memory) = spec.reserved();
        Self {
            cpu,
            memory,
            generic: generic.map(|(kind, value)| (kind.to_string(), value)).collect(),
            ports: host_ports(&spec.ports, numbered),
            priority: spec.placement.priority,
        }
    }

    /// Whether it reserves generic resources or host ports, which is uncommon.
    pub(crate) fn has_extended_resources(&self) -> bool {
        !self.generic.is_empty() || !self.ports.is_empty()
    }

    /// Whether it reserves CPU or memory.
    pub(crate) fn has_weight(&self) -> bool {
        self.cpu > MilliCpu::ZERO || self.memory > ByteSize::ZERO
    }
}

impl HostPort {
    /// Whether the two ports conflict on one node.
    pub(crate) fn conflicts_with(self, other: Self) -> bool {
        let overlap = match (self.address, other.address) {
            (Some(first), Some(two)) => first == two,
            (None, _) | (_, None) => true,
        };
        self.protocol == other.protocol && self.port == other.port && overlap
    }
}

fn host_ports(ports: &[PortSpec], numbered: &[PortSpec]) -> Vec<HostPort> {
    let host = ports.iter().filter(|port| port.mode == PortMode::Host);
    host.filter_map(|port| {
        Some(HostPort {
            protocol: port.protocol,
            port: port.published.or_else(|| number_of(port, numbered))?,
            address: port.host_ip.filter(|address| !address.is_unspecified()),
        })
    })
    .collect()
}

/// Returns the number assigned to an automatic port.
fn number_of(port: &PortSpec, numbered: &[PortSpec]) -> Option<u16> {
    let same = |other: &&PortSpec| {
        other.target == port.target
            && other.protocol == port.protocol
            && other.mode == port.mode
            && other.name == port.name
    };
    numbered.iter().find(same)?.published
}
