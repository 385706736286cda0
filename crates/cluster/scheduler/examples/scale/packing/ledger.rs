//! Records where pods are, independently of the scheduler under test, and keeps the virtual clock.
//!
//! **Invariant:** no node is overcommitted, not even during a move, when a pod occupies two nodes.

use std::collections::BTreeMap;

use super::bound::NodeBound;
use super::trace::{CPU, Size, difference, fits, sum};

/// Gantry's default limit of replicas on a node.
pub const PODS_MAX: u64 = 238;

/// Decides about pods that arrive one at a time, and records the decisions in the ledger.
pub trait Scheduler {
    /// Places a pod. One that fits nowhere is withdrawn.
    fn add(&mut self, ledger: &mut Ledger, pod: usize, size: Size);

    /// Places pods in order, numbered from 0.
    fn add_all(&mut self, ledger: &mut Ledger, pods: &[Size]) {
        for (pod, size) in pods.iter().enumerate() {
            self.add(ledger, pod, *size);
        }
    }

    /// Removes a pod, if it was placed.
    fn remove(&mut self, ledger: &mut Ledger, pod: usize) {
        ledger.remove(pod);
    }

    /// Advances the clock to `time`, in seconds.
    fn run_until(&mut self, ledger: &mut Ledger, time: u64) {
        ledger.advance(time);
    }
}

#[derive(Clone, Copy)]
pub struct PlacedPod {
    pub size: Size,
    pub node: usize,
    /// The node to which the pod is moving.
    pub target: Option<usize>,
}

#[derive(Clone)]
pub struct Ledger {
    /// The reservation of the global service. Nodes grow by as much, so that the packing problem stays the same.
    pub global: Size,
    pub capacity: Vec<Size>,
    pub free: Vec<Size>,
    /// The number of pods on each node, without the global service.
    pub pods_on: Vec<u64>,
    pub placed: BTreeMap<usize, PlacedPod>,
    pub rejected: u64,
    pub moves: u64,
    /// Seconds since the start.
    pub now: u64,
    total: Size,
    bound: NodeBound,
    node_seconds: f64,
    node_seconds_min: f64,
    /// In millicores: those of the nodes in use, and those that pods reserve.
    core_seconds: f64,
    core_seconds_reserved: f64,
}

impl Ledger {
    pub fn new(nodes: &[Size], global: Size) -> Self {
        Self {
            global,
            capacity: nodes.iter().map(|node| sum(*node, global)).collect(),
            free: nodes.to_vec(),
            pods_on: vec![0; nodes.len()],
            placed: BTreeMap::new(),
            rejected: 0,
            moves: 0,
            now: 0,
            total: Size::default(),
            bound: NodeBound::new(nodes),
            node_seconds: 0.0,
            node_seconds_min: 0.0,
            core_seconds: 0.0,
            core_seconds_reserved: 0.0,
        }
    }

    /// Iterates over the nodes with enough of each resource. The free GPU capacity may be split over several devices.
    pub fn nodes_with_room(&self, size: Size) -> impl Iterator<Item = usize> {
        let pods_max = PODS_MAX - u64::from(self.global != Size::default());
        (0..self.free.len()).filter(move |node| self.pods_on[*node] < pods_max && fits(size, self.free[*node]))
    }

    /// Records a placement or, without a node, a rejection.
    pub fn record(&mut self, pod: usize, size: Size, node: Option<usize>) {
        let Some(node) = node else {
            self.rejected += 1;
            return;
        };
        self.reserve(node, size);
        self.total = sum(self.total, size);
        self.placed.insert(
            pod,
            PlacedPod {
                size,
                node,
                target: None,
            },
        );
    }

    pub fn remove(&mut self, pod: usize) {
        let Some(placed) = self.placed.remove(&pod) else { return };
        self.total = difference(self.total, placed.size);
        self.release(placed.node, placed.size);
        if let Some(target) = placed.target {
            self.release(target, placed.size);
        }
    }

    pub fn start_move(&mut self, pod: usize, target: usize) {
        let placed = self.placed.get_mut(&pod).expect("only placed pods move");
        assert!(placed.target.is_none(), "pod {pod} is already moving");
        placed.target = Some(target);
        let size = placed.size;
        self.reserve(target, size);
        self.moves += 1;
    }

    pub fn finish_move(&mut self, pod: usize) {
        let placed = self.placed[&pod];
        self.remove(pod);
        self.record(pod, placed.size, Some(placed.target.expect("the move has started")));
    }

    pub fn advance(&mut self, time: u64) {
        let seconds = (time - self.now) as f64;
        self.node_seconds += seconds * self.nodes_in_use() as f64;
        self.node_seconds_min += seconds * self.nodes_min() as f64;
        let in_use = (0..self.capacity.len()).filter(|node| self.pods_on[*node] > 0);
        let cores: u64 = in_use.map(|node| self.capacity[node][CPU] - self.global[CPU]).sum();
        self.core_seconds += seconds * cores as f64;
        self.core_seconds_reserved += seconds * self.total[CPU] as f64;
        self.now = time;
    }

    pub fn nodes_in_use(&self) -> usize {
        self.pods_on.iter().filter(|pods| **pods > 0).count()
    }

    /// Returns a lower bound on the nodes that the placed pods need.
    pub fn nodes_min(&self) -> usize {
        self.bound
            .nodes_for(self.total)
            .max(self.placed.len().div_ceil(PODS_MAX as usize))
    }

    /// Returns the node-hours so far, in percent above the bound.
    pub fn excess_node_hours(&self) -> f64 {
        100.0 * (self.node_seconds - self.node_seconds_min) / self.node_seconds_min.max(1.0)
    }

    /// Returns the core-hours of the nodes in use so far, in percent above those that pods have reserved.
    pub fn excess_core_hours(&self) -> f64 {
        100.0 * (self.core_seconds - self.core_seconds_reserved) / self.core_seconds_reserved.max(1.0)
    }

    fn reserve(&mut self, node: usize, size: Size) {
        assert!(fits(size, self.free[node]), "node {node} is overcommitted");
        self.free[node] = difference(self.free[node], size);
        self.pods_on[node] += 1;
    }

    fn release(&mut self, node: usize, size: Size) {
        self.free[node] = sum(self.free[node], size);
        self.pods_on[node] -= 1;
    }
}
