//! What it costs to keep a node in use, and which nodes bin packing therefore prefers.
//!
//! The cost of a node is its label [`LABEL_COST`], and else its size. Its *price* is its cost per size. Bin packing prefers
//! the lowest price, and at the same price the largest node, because that needs the fewest nodes and strands the least. For example,
//! without labels a node with 64 cores is used before two with 32; with `gantry.cost` of 100 for it and 30 for each of them, they are.

use std::collections::BTreeMap;

use gantry_model::object::{LABEL_COST, Node};
use gantry_model::{ByteSize, MilliCpu};

use crate::reservation::{Reservation, decrease};

/// The memory that adds as much to a node's size as one core. Google Cloud's N2 machines have a price ratio of about 7.5 GB per vCPU.
const BYTES_PER_CORE: u64 = 8 << 30;

/// Prices are compared in steps of about 19 %, so that the size decides between machines of one price list.
const PRICE_STEPS_PER_DOUBLING: f64 = 4.0;

/// Returns the size of an amount of CPU and memory, in millicores.
pub(crate) const fn size_of(cpu: MilliCpu, memory: ByteSize) -> u64 {
    cpu.0.saturating_add(memory.0 / (BYTES_PER_CORE / 1000))
}

/// The cost of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeCost {
    /// In thousandths of the label's unit.
    pub(crate) total: u64,
    /// The cost per size, on a logarithmic scale. It is 0 without a label.
    pub(crate) price: i8,
}

impl NodeCost {
    pub(crate) fn of(node: &Node) -> Self {
        let size = size_of(node.allocatable_cpu(), node.allocatable_memory()).max(1);
        // The label is a decimal number, which is parsed like a number of cores.
        let labeled = node
            .labels
            .get(LABEL_COST)
            .and_then(|value| value.parse::<MilliCpu>().ok());
        let total = labeled.map_or(size, |cost| cost.0);
        // The conversion saturates, so a cost of 0 gets the lowest price.
        let price = ((total as f64 / size as f64).log2() * PRICE_STEPS_PER_DOUBLING).round() as i8;
        Self { total, price }
    }
}

/// The sizes of the replicas that hold resources, without the global ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplicaSizes {
    by_cpu: BTreeMap<(MilliCpu, ByteSize), u32>,
    by_memory: BTreeMap<(ByteSize, MilliCpu), u32>,
}

impl ReplicaSizes {
    pub(crate) fn add(&mut self, reservation: &Reservation) {
        if !reservation.is_global && reservation.is_packable() {
            *self.by_cpu.entry((reservation.cpu, reservation.memory)).or_default() += 1;
            *self.by_memory.entry((reservation.memory, reservation.cpu)).or_default() += 1;
        }
    }

    /// Reverts an earlier [`Self::add`].
    pub(crate) fn subtract(&mut self, reservation: &Reservation) {
        if !reservation.is_global && reservation.is_packable() {
            decrease(&mut self.by_cpu, &(reservation.cpu, reservation.memory), 1);
            decrease(&mut self.by_memory, &(reservation.memory, reservation.cpu), 1);
        }
    }

    /// Iterates over the size with the most CPU, and that with the most memory.
    pub(crate) fn largest(&self) -> impl Iterator<Item = (MilliCpu, ByteSize)> {
        let most_cpu = self.by_cpu.keys().next_back().copied();
        let most_memory = self.by_memory.keys().next_back().map(|(memory, cpu)| (*cpu, *memory));
        most_cpu.into_iter().chain(most_memory)
    }
}
