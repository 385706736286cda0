//! A node and its allocated resources.

use std::collections::BTreeMap;

use gantry_model::object::Node;
use gantry_model::spec::{DeviceGrant, WHOLE_DEVICE};
use gantry_model::{ByteSize, MilliCpu, NodeId, SmallMap};

use crate::address::AddressAllocator;
use crate::allocation::Allocation;
use crate::cost::NodeCost;
use crate::devices::{DeviceShortage, NodeDevices};
use crate::load::{EstimateTotals, Load};
use crate::reservation::{HostPort, Reservation, decrease};

/// The usage of one node ID. The node's record may not have arrived yet, or may be deleted already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeUsage {
    pub(crate) id: NodeId,
    pub(crate) node: Option<Node>,
    /// Allocatable resources, derived from the record.
    pub(crate) cpu_allocatable: MilliCpu,
    pub(crate) memory_allocatable: ByteSize,
    pub(crate) cost: NodeCost,
    pub(crate) allocated: ResourceTotals,
    /// The part of `allocated` that belongs to terminating replicas.
    pub(crate) terminating: ResourceTotals,
    /// The rest of `allocated`, by priority.
    by_priority: SmallMap<i32, ResourceTotals>,
    /// The part of `allocated` that belongs to global services and jobs.
    pub(crate) global: ResourceTotals,
    /// The number of other replicas that reserve CPU, memory or devices.
    packable_replicas: u32,
    estimated: EstimateTotals,
    pub(crate) devices: NodeDevices,
    pub(crate) ports: BTreeMap<HostPort, u32>,
    pub(crate) addresses: AddressAllocator,
}

/// An amount of a node's resources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResourceTotals {
    pub(crate) cpu: MilliCpu,
    pub(crate) memory: ByteSize,
    pub(crate) generic: BTreeMap<String, u64>,
    pub(crate) replicas: u32,
}

impl ResourceTotals {
    fn add(&mut self, reservation: &Reservation) {
        self.cpu += reservation.cpu;
        self.memory += reservation.memory;
        for (kind, value) in &reservation.generic {
            let taken = self.generic.entry(kind.clone()).or_default();
            *taken = taken.saturating_add(*value);
        }
        self.replicas += 1;
    }

    fn subtract(&mut self, reservation: &Reservation) {
        self.cpu -= reservation.cpu;
        self.memory -= reservation.memory;
        for (kind, value) in &reservation.generic {
            decrease(&mut self.generic, kind, *value);
        }
        self.replicas = self.replicas.saturating_sub(1);
    }
}

/// What a node runs besides global replicas. Bin packing prefers the earlier variants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Occupancy {
    /// A replica that reserves CPU, memory or devices. All other nodes are idle.
    InUse,
    /// Only replicas without reservations. They are spread over all nodes, so counting those as in use would end bin packing.
    Unreserved,
    #[default]
    Empty,
}

/// The fields read in every node scan, packed for cache locality.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HotFields {
    pub(crate) id: u64,
    pub(crate) cpu_free: u64,
    pub(crate) memory_free: u64,
    pub(crate) cpu_allocated: u64,
    pub(crate) memory_allocated: u64,
    /// Reciprocal of the [packable](NodeUsage::packable) amount, or 0 if that is 0.
    pub(crate) cpu_scale: f64,
    pub(crate) memory_scale: f64,
    pub(crate) replicas: u32,
    pub(crate) addresses_free: u32,
    pub(crate) load: Load,
    /// Of all kinds together, rounded up.
    pub(crate) devices_free: u16,
    pub(crate) occupancy: Occupancy,
    /// See [`NodeCost::price`].
    pub(crate) price: i8,
}

impl HotFields {
    /// Whether the node has this much CPU and memory free, and a free address.
    #[inline]
    pub(crate) const fn fits(&self, (cpu, memory): (MilliCpu, ByteSize)) -> bool {
        (cpu.0 <= self.cpu_free) & (memory.0 <= self.memory_free) & (self.addresses_free > 0)
    }
}

impl NodeUsage {
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            node: None,
            cpu_allocatable: MilliCpu::ZERO,
            memory_allocatable: ByteSize::ZERO,
            cost: NodeCost::default(),
            allocated: ResourceTotals::default(),
            terminating: ResourceTotals::default(),
            by_priority: SmallMap::new(),
            global: ResourceTotals::default(),
            packable_replicas: 0,
            estimated: EstimateTotals::default(),
            devices: NodeDevices::default(),
            ports: BTreeMap::new(),
            addresses: AddressAllocator::default(),
        }
    }

    pub(crate) fn set_record(&mut self, node: Option<Node>) {
        self.cpu_allocatable = node.as_ref().map_or(MilliCpu::ZERO, Node::allocatable_cpu);
        self.memory_allocatable = node.as_ref().map_or(ByteSize::ZERO, Node::allocatable_memory);
        self.cost = node.as_ref().map(NodeCost::of).unwrap_or_default();
        self.devices.set_record(node.as_ref());
        self.node = node;
    }

    /// Returns the devices of a reservation that the node cannot grant.
    pub(crate) fn device_shortage<'a>(&self, needed: &'a Reservation) -> Option<DeviceShortage<'a>> {
        let node = self.node.as_ref().filter(|_| needed.device_claim.is_some())?;
        self.devices.shortage(node, needed)
    }

    /// Chooses the devices for a reservation that fits.
    pub(crate) fn choose_devices(&self, needed: &Reservation) -> Vec<DeviceGrant> {
        let node = self.node.as_ref().filter(|_| needed.device_claim.is_some());
        node.map_or_else(Vec::new, |node| self.devices.choose(node, needed))
    }

    /// Returns the CPU and memory that global replicas leave, which bin packing takes as the size of the node.
    pub(crate) fn packable(&self) -> (MilliCpu, ByteSize) {
        (
            self.cpu_allocatable - self.global.cpu,
            self.memory_allocatable - self.global.memory,
        )
    }

    pub(crate) const fn occupancy(&self) -> Occupancy {
        if self.packable_replicas > 0 {
            Occupancy::InUse
        } else if self.allocated.replicas > self.global.replicas {
            Occupancy::Unreserved
        } else {
            Occupancy::Empty
        }
    }

    /// Whether the node has neither a record nor allocations.
    pub(crate) fn is_empty(&self) -> bool {
        self.node.is_none() && self.allocated.replicas == 0 && self.addresses.is_empty()
    }

    /// Returns the node's display name.
    pub(crate) fn name(&self) -> String {
        self.node
            .as_ref()
            .map_or_else(|| self.id.to_string(), |node| node.name.clone())
    }

    pub(crate) fn cpu_free(&self) -> MilliCpu {
        self.cpu_allocatable - self.allocated.cpu
    }

    pub(crate) fn memory_free(&self) -> ByteSize {
        self.memory_allocatable - self.allocated.memory
    }

    pub(crate) fn generic_free(&self, kind: &str) -> u64 {
        let has = self.node.as_ref().map_or(0, |node| node.allocatable_generic(kind));
        has.saturating_sub(self.allocated.generic.get(kind).copied().unwrap_or_default())
    }

    /// Whether the reservation fits on the node.
    pub(crate) fn fits(&self, needed: &Reservation) -> bool {
        let generic = needed
            .generic
            .iter()
            .all(|(kind, value)| self.generic_free(kind) >= *value);
        let taken = |port: &HostPort| self.ports.keys().any(|other| other.conflicts_with(*port));
        needed.cpu <= self.cpu_free()
            && needed.memory <= self.memory_free()
            && generic
            && self.device_shortage(needed).is_none()
            && !needed.ports.iter().any(taken)
    }

    /// Addresses that further replicas may get, within the node's limit.
    pub(crate) fn addresses_free(&self) -> u64 {
        let usable = self.node.as_ref().map_or(0, |node| node.replica_capacity());
        usable.saturating_sub(self.addresses.held())
    }

    /// Sums the allocations of non-terminating replicas with a priority below `priority`.
    pub(crate) fn allocated_below(&self, priority: i32) -> (MilliCpu, ByteSize, u32) {
        let below = self.by_priority.iter().take_while(|(own, _)| **own < priority);
        below.fold(
            (MilliCpu::ZERO, ByteSize::ZERO, 0),
            |(cpu, memory, count), (_, taken)| (cpu + taken.cpu, memory + taken.memory, count + taken.replicas),
        )
    }

    pub(crate) fn hot(&self) -> HotFields {
        let scale = |whole: u64| if whole == 0 { 0.0 } else { 1.0 / whole as f64 };
        let (cpu, memory) = self.packable();
        let devices_free = self
            .devices
            .pools
            .iter()
            .map(|pool| pool.free_from(0).div_ceil(WHOLE_DEVICE))
            .fold(0, u64::saturating_add);
        HotFields {
            id: self.id.0,
            cpu_free: self.cpu_free().0,
            memory_free: self.memory_free().0,
            cpu_allocated: self.allocated.cpu.0,
            memory_allocated: self.allocated.memory.0,
            cpu_scale: scale(cpu.0),
            memory_scale: scale(memory.0),
            replicas: self.allocated.replicas,
            addresses_free: u32::try_from(self.addresses_free()).unwrap_or(u32::MAX),
            load: Load::new(
                self.estimated,
                (self.cpu_allocatable, self.memory_allocatable),
                self.memory_free(),
            ),
            devices_free: u16::try_from(devices_free).unwrap_or(u16::MAX),
            occupancy: self.occupancy(),
            price: self.cost.price,
        }
    }

    pub(crate) fn allocate(&mut self, allocation: &Allocation) {
        if let Some(address) = allocation.address {
            self.addresses.allocate(address, allocation.holds);
        }
        if !allocation.holds {
            return;
        }
        let reservation = &allocation.reservation;
        self.allocated.add(reservation);
        self.estimated.add(reservation.expected());
        self.devices
            .update(self.node.as_ref(), reservation, u64::saturating_add);
        if reservation.is_global {
            self.global.add(reservation);
        } else if reservation.is_packable() {
            self.packable_replicas += 1;
        }
        if allocation.wanted {
            self.by_priority
                .or_insert(reservation.priority, ResourceTotals::default())
                .add(reservation);
        } else {
            self.terminating.add(reservation);
        }
        for port in &reservation.ports {
            *self.ports.entry(*port).or_default() += 1;
        }
    }

    pub(crate) fn release(&mut self, allocation: &Allocation) {
        if let Some(address) = allocation.address {
            self.addresses.release(address, allocation.holds);
        }
        if !allocation.holds {
            return;
        }
        let reservation = &allocation.reservation;
        self.allocated.subtract(reservation);
        self.estimated.subtract(reservation.expected());
        self.devices
            .update(self.node.as_ref(), reservation, u64::saturating_sub);
        if reservation.is_global {
            self.global.subtract(reservation);
        } else if reservation.is_packable() {
            self.packable_replicas = self.packable_replicas.saturating_sub(1);
        }
        if allocation.wanted {
            if let Some(class) = self.by_priority.get_mut(&reservation.priority) {
                class.subtract(reservation);
                if class.replicas == 0 {
                    self.by_priority.remove(&reservation.priority);
                }
            }
        } else {
            self.terminating.subtract(reservation);
        }
        for port in &reservation.ports {
            decrease(&mut self.ports, port, 1);
        }
    }
}
