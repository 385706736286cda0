//! The resources that one replica reserves on its node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use gantry_model::spec::{DeviceGrant, PortMode, PortSpec, Protocol, ServiceSpec, is_device};
use gantry_model::{ByteSize, MilliCpu};

use crate::load::{Estimate, Measured};

/// The generic resource that is counted in bytes.
pub(crate) const DISK: &str = "disk";

/// Resources and ports of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) cpu: MilliCpu,
    pub(crate) memory: ByteSize,
    /// The generic resources that are not devices.
    pub(crate) generic: BTreeMap<String, u64>,
    pub(crate) device_claim: Option<Box<DeviceClaim>>,
    pub(crate) ports: Vec<HostPort>,
    /// Higher-priority replicas may preempt lower-priority ones.
    pub(crate) priority: i32,
    /// Whether the replica belongs to a global service or job, and so runs on its node however the others are packed.
    pub(crate) is_global: bool,
    /// What the replica is expected to use by its spec. Nothing is reserved for it.
    pub(crate) estimate: Estimate,
    /// The stored estimate of its service, which takes precedence.
    pub(crate) measured: Option<Measured>,
}

/// The devices that a replica asks for, and those that it has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceClaim {
    /// Thousandths of devices, by kind.
    reserved: Vec<(String, u64)>,
    /// CDI names.
    named: Vec<String>,
    /// Valid only on the node on which the replica is placed.
    granted: Vec<DeviceGrant>,
}

impl DeviceClaim {
    /// Returns the claim of a replica that reserves these generic resources, if it has one.
    fn of(spec: &ServiceSpec, generic: &BTreeMap<&str, u64>) -> Option<Box<Self>> {
        let kinds = generic.iter().filter(|(kind, count)| **count > 0 && is_device(kind));
        let reserved = kinds.map(|(kind, _)| ((*kind).to_string(), spec.template.reserved_permille(kind)));
        // A global service that sees all devices monitors them. Counting it would leave no device in the cluster to reserve.
        let named = spec
            .named_devices()
            .filter(|name| !(is_global(spec) && name.ends_with("=all")));
        let mut claim = Self {
            reserved: reserved.collect(),
            named: named.map(str::to_string).collect(),
            granted: Vec::new(),
        };
        claim.named.sort_unstable();
        claim.named.dedup();
        (claim != Self::default()).then(|| Box::new(claim))
    }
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
        let generic = spec.reserved_generic();
        let device_claim = DeviceClaim::of(spec, &generic);
        let generic = generic.into_iter().filter(|(kind, _)| !is_device(kind));
        let (cpu, memory) = spec.reserved();
        Self {
            cpu,
            memory,
            generic: generic.map(|(kind, value)| (kind.to_string(), value)).collect(),
            device_claim,
            ports: host_ports(&spec.ports, numbered),
            priority: spec.placement.priority,
            is_global: is_global(spec),
            estimate: Estimate::of(spec),
            measured: None,
        }
    }

    /// Returns what the replica is expected to use.
    #[inline]
    pub(crate) fn expected(&self) -> Estimate {
        self.measured
            .map_or(self.estimate, |usage| Estimate::measured(usage, self.memory))
    }

    /// Whether it reserves generic resources, devices or host ports, which is uncommon.
    pub(crate) fn has_extended_resources(&self) -> bool {
        !self.generic.is_empty() || self.device_claim.is_some() || !self.ports.is_empty()
    }

    /// Iterates over the kinds of the devices that it reserves, with the thousandths of each.
    pub(crate) fn devices(&self) -> impl Iterator<Item = (&str, u64)> {
        let reserved = self.device_claim.iter().flat_map(|claim| &claim.reserved);
        reserved.map(|(kind, permille)| (kind.as_str(), *permille))
    }

    /// Returns the CDI names that it asks for.
    pub(crate) fn named_devices(&self) -> &[String] {
        self.device_claim.as_ref().map_or(&[], |claim| &claim.named)
    }

    /// Returns the devices that the replica has on its node.
    pub(crate) fn granted_devices(&self) -> &[DeviceGrant] {
        self.device_claim.as_ref().map_or(&[], |claim| &claim.granted)
    }

    /// Returns the reservation of a replica that has these devices.
    pub(crate) fn with_granted(mut self: Arc<Self>, granted: &[DeviceGrant]) -> Arc<Self> {
        if self.granted_devices() != granted {
            Arc::make_mut(&mut self).device_claim.get_or_insert_default().granted = granted.to_vec();
        }
        self
    }

    /// Whether it reserves CPU or memory.
    pub(crate) fn has_weight(&self) -> bool {
        self.cpu > MilliCpu::ZERO || self.memory > ByteSize::ZERO
    }

    /// Whether it reserves anything that bin packing considers.
    pub(crate) fn is_packable(&self) -> bool {
        self.has_weight() || self.devices().next().is_some()
    }

    /// Whether both reserve the same resources and ports.
    pub(crate) fn needs_same_as(&self, other: &Self) -> bool {
        (self.cpu, self.memory, &self.generic, &self.ports) == (other.cpu, other.memory, &other.generic, &other.ports)
            && self.devices().eq(other.devices())
            && self.named_devices() == other.named_devices()
    }
}

/// Whether the service has one replica on every eligible node.
pub(crate) const fn is_global(spec: &ServiceSpec) -> bool {
    spec.mode.slots().is_none()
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

/// Lowers a count, and removes it at zero.
pub(crate) fn decrease<K, V>(map: &mut BTreeMap<K, V>, key: &K, by: V)
where
    K: Ord,
    V: Copy + Default + PartialEq + PartialOrd + std::ops::Sub<Output = V>,
{
    if let Some(value) = map.get_mut(key) {
        *value = if *value > by { *value - by } else { V::default() };
        if *value == V::default() {
            map.remove(key);
        }
    }
}
