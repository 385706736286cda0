//! Published ports as the allocator compares them, and the ranges from which their numbers are chosen.

use std::net::IpAddr;

use gantry_model::spec::{PORT_AUTO_MAX, PORT_AUTO_MIN, PolicyPorts, PortSpec, Protocol};

/// A published port. The order of the fields keeps the keys of one number together, with the wildcard first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortKey {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
    /// `None` stands for all addresses.
    pub(super) address: Option<IpAddr>,
}

impl PortKey {
    /// Returns the key of a port that has a published number.
    pub(super) fn of(port: &PortSpec) -> Option<Self> {
        Some(Self::with_number(port, port.published?))
    }

    /// Returns the key that a port would have with this published number.
    pub(super) fn with_number(port: &PortSpec, number: u16) -> Self {
        Self {
            protocol: port.protocol,
            number,
            address: port.host_ip,
        }
    }

    /// Returns the key of a port that is published on all addresses.
    pub(super) fn wildcard(protocol: Protocol, number: u16) -> Self {
        Self {
            protocol,
            number,
            address: None,
        }
    }
}

/// A port that needs a published number.
pub(super) struct PortRequest<'a> {
    pub(super) port: &'a PortSpec,
    pub(super) candidates: Candidates,
    /// How its container port is published in the stored service.
    pub(super) former: Option<PortKey>,
}

impl PortRequest<'_> {
    /// Whether the key has the port's protocol and a number that the port may keep.
    pub(super) fn is_in_range(&self, key: &PortKey) -> bool {
        let mut ranges = self.candidates.all.iter();
        key.protocol == self.port.protocol && ranges.any(|(first, last)| (*first..=*last).contains(&key.number))
    }
}

/// The first and last number of each range from which a port is chosen.
pub(super) struct Candidates {
    /// At least one. A service keeps a number that it has in these.
    pub(super) all: Vec<(u16, u16)>,
    /// The parts that are not reserved for an isolated namespace, from which a new number is taken.
    pub(super) unreserved: Vec<(u16, u16)>,
}

/// Whether a port cannot be published on both addresses. `None` stands for all addresses.
pub(super) fn overlaps(address: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    other.is_none() || address.is_none() || other == address
}

/// Returns the first and last number of each range from which a port is chosen; at least one. `given` are the ports of an isolated
/// namespace. If it has none, admission refuses the number from the usual range.
pub(super) fn ranges(port: &PortSpec, given: &[PolicyPorts]) -> Vec<(u16, u16)> {
    if let (Some(first), Some(last)) = (port.published, port.published_last) {
        return vec![(first, last)];
    }
    let of_protocol = given.iter().filter(|range| range.protocol == port.protocol);
    let mut ranges: Vec<(u16, u16)> = of_protocol.map(|range| (range.first, range.last)).collect();
    if ranges.is_empty() {
        ranges.push((PORT_AUTO_MIN, PORT_AUTO_MAX));
    }
    ranges
}

/// Returns what remains of the ranges without the numbers of `removed`.
pub(super) fn subtract(ranges: &[(u16, u16)], removed: PolicyPorts) -> Vec<(u16, u16)> {
    let mut remaining = Vec::new();
    for &(first, last) in ranges {
        if first < removed.first {
            remaining.push((first, last.min(removed.first - 1)));
        }
        if last > removed.last {
            remaining.push((first.max(removed.last + 1), last));
        }
    }
    remaining
}
