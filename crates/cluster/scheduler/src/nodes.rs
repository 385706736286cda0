//! Densely indexed nodes, so that a scan reads memory sequentially.
//!
//! **Invariant:** a node's index is stable while it has a record or allocations. It may be reused afterwards, which the
//! change log records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::id_map::IdMap;
use gantry_model::object::Node;
use gantry_model::{ByteSize, MilliCpu, NodeId};

use crate::NodeIx;
use crate::cost::size_of;
use crate::node_usage::{HotFields, NodeUsage, Occupancy};

/// All nodes that have a record or allocations.
#[derive(Debug, Clone, Default)]
pub(crate) struct Nodes {
    numbers: IdMap<NodeId, NodeIx>,
    used: Vec<Option<NodeUsage>>,
    hot: Vec<HotFields>,
    free: Vec<NodeIx>,
    /// The nodes that are not [in use](Occupancy::InUse).
    idle: BTreeSet<IdleNode>,
    /// Bitset of the other nodes.
    in_use: Vec<u64>,
    /// Bitset of nodes that fit the most recently requested size. Batches are sorted by size.
    fits: Vec<u64>,
    size: (MilliCpu, ByteSize),
    /// Total capacity of the schedulable nodes.
    capacity: Capacity,
    /// Indexes of changed records, in order. Derived caches replay this log.
    log: Vec<NodeIx>,
    /// How many entries of the log have been dropped.
    log_start: u64,
    /// The number of nodes that are reserved for each namespace, if any are.
    reserved: BTreeMap<String, usize>,
}

/// An idle node. The lowest is brought into use first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdleNode {
    pub(crate) devices_free: u16,
    pub(crate) occupancy: Occupancy,
    price: i8,
    size: Reverse<u64>,
    id: NodeId,
    pub(crate) node: NodeIx,
}

impl IdleNode {
    /// Returns `None` if the node is in use.
    fn of(node: NodeIx, hot: &HotFields) -> Option<Self> {
        (hot.occupancy != Occupancy::InUse).then(|| Self {
            devices_free: hot.devices_free,
            occupancy: hot.occupancy,
            price: hot.price,
            size: Reverse(size_of(MilliCpu(hot.cpu_free), ByteSize(hot.memory_free))),
            id: NodeId(hot.id),
            node,
        })
    }
}

/// Total capacity and allocation of the schedulable nodes, both without the reservations of global replicas.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Capacity {
    pub(crate) nodes: u64,
    pub(crate) nodes_in_use: u64,
    pub(crate) nodes_with_devices: u64,
    pub(crate) cpu: u64,
    pub(crate) memory: u64,
    pub(crate) cpu_allocated: u64,
    pub(crate) memory_allocated: u64,
    /// The part of `cpu` on nodes that are in use.
    pub(crate) cpu_in_use: u64,
    pub(crate) memory_in_use: u64,
}

impl Capacity {
    fn of(used: &NodeUsage) -> Self {
        if !used.node.as_ref().is_some_and(Node::is_schedulable) {
            return Self::default();
        }
        let (cpu, memory) = used.packable();
        let is_in_use = used.occupancy() == Occupancy::InUse;
        Self {
            nodes: 1,
            nodes_in_use: is_in_use.into(),
            nodes_with_devices: u64::from(!used.devices.pools.is_empty()),
            cpu: cpu.0,
            memory: memory.0,
            cpu_allocated: (used.allocated.cpu - used.global.cpu).0,
            memory_allocated: (used.allocated.memory - used.global.memory).0,
            cpu_in_use: if is_in_use { cpu.0 } else { 0 },
            memory_in_use: if is_in_use { memory.0 } else { 0 },
        }
    }

    fn replace(&mut self, before: Self, after: Self) {
        let fields = [
            (&mut self.nodes, before.nodes, after.nodes),
            (&mut self.nodes_in_use, before.nodes_in_use, after.nodes_in_use),
            (
                &mut self.nodes_with_devices,
                before.nodes_with_devices,
                after.nodes_with_devices,
            ),
            (&mut self.cpu, before.cpu, after.cpu),
            (&mut self.memory, before.memory, after.memory),
            (&mut self.cpu_allocated, before.cpu_allocated, after.cpu_allocated),
            (
                &mut self.memory_allocated,
                before.memory_allocated,
                after.memory_allocated,
            ),
            (&mut self.cpu_in_use, before.cpu_in_use, after.cpu_in_use),
            (&mut self.memory_in_use, before.memory_in_use, after.memory_in_use),
        ];
        for (field, before, after) in fields {
            *field = field.saturating_sub(before).saturating_add(after);
        }
    }

    /// Returns how many average nodes are needed for the current allocations plus `cpu` and `memory`.
    pub(crate) fn nodes_needed(&self, cpu: u64, memory: u64) -> u64 {
        let needed = |taken: u64, whole: u64| {
            let nodes = u128::from(taken) * u128::from(self.nodes);
            u64::try_from(nodes.div_ceil(u128::from(whole.max(1)))).unwrap_or(u64::MAX)
        };
        needed(self.cpu_allocated.saturating_add(cpu), self.cpu)
            .max(needed(self.memory_allocated.saturating_add(memory), self.memory))
    }
}

/// Number of log entries retained in addition to one per node.
const LOG_MIN: usize = 1024;

impl Nodes {
    /// Returns the exclusive upper bound of node indexes.
    pub(crate) fn len(&self) -> usize {
        self.used.len()
    }

    pub(crate) fn number(&self, id: NodeId) -> Option<NodeIx> {
        self.numbers.get(&id).copied()
    }

    pub(crate) fn get(&self, node: NodeIx) -> Option<&NodeUsage> {
        self.used.get(node as usize)?.as_ref()
    }

    pub(crate) fn by_id(&self, id: NodeId) -> Option<&NodeUsage> {
        self.get(self.number(id)?)
    }

    pub(crate) fn hot(&self) -> &[HotFields] {
        &self.hot
    }

    /// How many nodes are in use.
    pub(crate) fn in_use(&self) -> u64 {
        (self.numbers.len() - self.idle.len()) as u64
    }

    /// Returns one 64-node word of the bitset of nodes in use.
    pub(crate) fn in_use_mask(&self, word: usize) -> u64 {
        self.in_use.get(word).copied().unwrap_or(0)
    }

    /// Sets the size that [`Nodes::fits_mask`] refers to.
    pub(crate) fn set_request_size(&mut self, size: (MilliCpu, ByteSize)) {
        if std::mem::replace(&mut self.size, size) != size {
            for (word, nodes) in self.fits.iter_mut().zip(self.hot.chunks(64)) {
                *word = nodes.iter().rfold(0, |word, hot| word << 1 | u64::from(hot.fits(size)));
            }
        }
    }

    /// Returns one 64-node word of the bitset of nodes that fit.
    pub(crate) fn fits_mask(&self, word: usize) -> u64 {
        self.fits.get(word).copied().unwrap_or(0)
    }

    /// Iterates over the idle nodes, in ascending order.
    pub(crate) fn idle(&self) -> impl Iterator<Item = IdleNode> {
        self.idle.iter().copied()
    }

    /// Returns how many of the `idle` nodes it takes to provide these millicores and bytes, or else their number.
    pub(crate) fn count_to_cover(&self, idle: impl Iterator<Item = IdleNode>, mut missing: (u64, u64)) -> usize {
        let mut count = 0;
        for IdleNode { node, .. } in idle {
            if missing == (0, 0) {
                break;
            }
            let hot = &self.hot[node as usize];
            missing = (
                missing.0.saturating_sub(hot.cpu_free),
                missing.1.saturating_sub(hot.memory_free),
            );
            count += 1;
        }
        count
    }

    pub(crate) const fn capacity(&self) -> Capacity {
        self.capacity
    }

    /// All nodes in order of number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeIx, &NodeUsage)> {
        let numbered = (0..).zip(&self.used);
        numbered.filter_map(|(number, used)| used.as_ref().map(|used| (number, used)))
    }

    /// The nodes in order of id.
    pub(crate) fn sorted(&self) -> BTreeMap<NodeId, NodeIx> {
        self.iter().map(|(number, used)| (used.id, number)).collect()
    }

    /// Returns a node's index, assigning one if the node is new.
    pub(crate) fn ensure(&mut self, id: NodeId) -> NodeIx {
        if let Some(number) = self.number(id) {
            return number;
        }
        let used = NodeUsage::new(id);
        let hot = used.hot();
        let number = match self.free.pop() {
            Some(number) => {
                self.used[number as usize] = Some(used);
                self.hot[number as usize] = hot;
                number
            }
            None => {
                self.used.push(Some(used));
                self.hot.push(hot);
                NodeIx::try_from(self.used.len() - 1).expect("fewer nodes than addresses")
            }
        };
        self.numbers.insert(id, number);
        self.idle.extend(IdleNode::of(number, &hot));
        self.in_use.resize(self.used.len().div_ceil(64), 0);
        self.fits.resize(self.in_use.len(), 0);
        number
    }

    /// Sets or clears a node's record.
    pub(crate) fn set_record(&mut self, id: NodeId, node: Option<Node>) {
        let number = self.ensure(id);
        self.count_reservations(number, node.as_ref());
        self.edit(number, |used| used.set_record(node));
        self.log(number);
        self.remove_if_empty(number);
    }

    /// Counts the reservations of a node's new record instead of those of its current one.
    fn count_reservations(&mut self, number: NodeIx, new: Option<&Node>) {
        let used = self.used.get(number as usize).and_then(Option::as_ref);
        let old = used.and_then(|used| used.node.as_ref());
        for namespace in old.into_iter().flat_map(Node::reserved_for) {
            match self.reserved.get_mut(namespace) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => {
                    self.reserved.remove(namespace);
                }
            }
        }
        for namespace in new.into_iter().flat_map(Node::reserved_for) {
            *self.reserved.entry(namespace.to_string()).or_default() += 1;
        }
    }

    /// Whether any node is reserved for the namespace.
    pub(crate) fn is_any_reserved_for(&self, namespace: &str) -> bool {
        self.reserved.contains_key(namespace)
    }

    /// Updates a node's usage.
    pub(crate) fn edit(&mut self, node: NodeIx, change: impl FnOnce(&mut NodeUsage)) {
        let index = node as usize;
        if let Some(used) = self.used.get_mut(index).and_then(Option::as_mut) {
            let before = Capacity::of(used);
            let idle_before = IdleNode::of(node, &self.hot[index]);
            change(used);
            self.capacity.replace(before, Capacity::of(used));
            self.hot[index] = used.hot();
            let idle = IdleNode::of(node, &self.hot[index]);
            if idle != idle_before {
                self.in_use[index / 64] ^= u64::from(idle.is_some() != idle_before.is_some()) << (index % 64);
                if let Some(idle_before) = idle_before {
                    self.idle.remove(&idle_before);
                }
                self.idle.extend(idle);
            }
            let word = &mut self.fits[index / 64];
            let bit = index % 64;
            *word = *word & !(1 << bit) | u64::from(self.hot[index].fits(self.size)) << bit;
        }
    }

    pub(crate) fn remove_if_empty(&mut self, node: NodeIx) {
        let index = node as usize;
        if let Some(id) = self.get(node).filter(|used| used.is_empty()).map(|used| used.id) {
            if let Some(idle) = IdleNode::of(node, &self.hot[index]) {
                self.idle.remove(&idle);
            }
            self.used[index] = None;
            self.hot[index] = HotFields::default();
            self.numbers.remove(&id);
            self.free.push(node);
        }
    }

    fn log(&mut self, node: NodeIx) {
        if self.log.len() > LOG_MIN + self.used.len() {
            self.log_start += self.log.len() as u64;
            self.log.clear();
        }
        self.log.push(node);
    }

    /// Returns the end position of the change log.
    pub(crate) fn log_end(&self) -> u64 {
        self.log_start + self.log.len() as u64
    }

    /// Returns the records changed since `seen`, or `None` if the log has been truncated.
    pub(crate) fn changed_since(&self, seen: u64) -> Option<&[NodeIx]> {
        let from = usize::try_from(seen.checked_sub(self.log_start)?).ok()?;
        self.log.get(from..)
    }
}
