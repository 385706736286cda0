//! A cluster in which pods arrive one at a time, each as its own service. A pod that fits nowhere is withdrawn.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::object::Slot;
use gantry_model::spec::{GenericResource, Mode};
use gantry_model::{ByteSize, MilliCpu, NodeId};
use gantry_scheduler::{Decision, Request, SchedulerCache};

use super::trace::{CPU, GPUS, MEMORY, Size};
use crate::{NOW, cluster};

/// The reservation of the global service. Nodes grow by as much, so that the packing problem stays the same.
const GLOBAL: Size = [100, 128, 0];

/// Gantry's default limit of replicas on a node, minus the global one.
const PODS_MAX: u64 = 237;

/// What kube-scheduler scores in place of a missing request.
const KUBE_DEFAULT_REQUEST: Size = [100, 200, 0];

#[derive(Clone, Copy)]
pub enum Scheduler {
    Gantry,
    /// A model of kube-scheduler 1.34 with the plugins NodeResourcesFit (MostAllocated) and NodeResourcesBalancedAllocation.
    /// It scores all nodes, and breaks ties by their order.
    MostAllocated,
}

pub struct Replay {
    scheduler: Scheduler,
    cache: SchedulerCache,
    sizes: Vec<Size>,
    allocated: Vec<Size>,
    /// The number of pods on each node, without the global service.
    pub pods_on: Vec<u64>,
    placed: BTreeMap<usize, (usize, Size)>,
    decisions: BTreeMap<usize, Vec<Decision>>,
}

impl Replay {
    pub fn new(scheduler: Scheduler, sizes: &[Size]) -> Self {
        let nodes = (1..).zip(sizes).map(|(number, size)| {
            let mut node = cluster::node(number, MilliCpu(size[CPU]), ByteSize::mib(size[MEMORY]));
            node.facts.generic.extend(gpus(*size));
            node
        });
        Self {
            scheduler,
            cache: cluster::cache_of(nodes.collect()),
            sizes: sizes.to_vec(),
            allocated: vec![Size::default(); sizes.len()],
            pods_on: vec![0; sizes.len()],
            placed: BTreeMap::new(),
            decisions: BTreeMap::new(),
        }
    }

    pub fn with_global_service(scheduler: Scheduler, sizes: &[Size]) -> Self {
        let larger: Vec<Size> = sizes.iter().map(|size| sum(*size, GLOBAL)).collect();
        let mut replay = Self::new(scheduler, &larger);
        let mut spec = cluster::spec(1, GLOBAL[CPU], GLOBAL[MEMORY]);
        spec.mode = Mode::Global;
        let mut requests: Vec<Request> = cluster::requests(0, &Arc::new(spec), sizes.len() as u64);
        for (number, request) in (1..).zip(&mut requests) {
            request.node = Some(NodeId(number));
            request.slot = Slot::Node(NodeId(number));
        }
        replay.cache.place(&requests, NOW);
        replay.allocated.fill(GLOBAL);
        replay
    }

    /// Returns whether the pod was placed.
    pub fn add(&mut self, pod: usize, size: Size) -> bool {
        let mut feasible = (0..self.sizes.len()).filter(|node| self.has_room(*node, size));
        let chosen = match self.scheduler {
            Scheduler::Gantry => feasible.next().and_then(|_| self.place_with_gantry(pod, size)),
            Scheduler::MostAllocated => feasible.rev().max_by_key(|node| self.kube_score(*node, size)),
        };
        let Some(node) = chosen else { return false };
        self.allocated[node] = sum(self.allocated[node], size);
        assert!(
            fits(self.allocated[node], self.sizes[node]),
            "node {node} is overcommitted"
        );
        self.pods_on[node] += 1;
        self.placed.insert(pod, (node, size));
        true
    }

    pub fn remove(&mut self, pod: usize) {
        if let Some((node, size)) = self.placed.remove(&pod) {
            self.allocated[node] = std::array::from_fn(|resource| self.allocated[node][resource] - size[resource]);
            self.pods_on[node] -= 1;
            self.cache.undo(&self.decisions.remove(&pod).unwrap_or_default());
        }
    }

    pub fn nodes_in_use(&self) -> u64 {
        self.pods_on.iter().filter(|pods| **pods > 0).count() as u64
    }

    /// Returns the total size of the placed pods.
    pub fn total(&self) -> Size {
        self.placed.values().map(|(_, size)| *size).fold(Size::default(), sum)
    }

    fn has_room(&self, node: usize, size: Size) -> bool {
        self.pods_on[node] < PODS_MAX && fits(sum(self.allocated[node], size), self.sizes[node])
    }

    fn place_with_gantry(&mut self, pod: usize, size: Size) -> Option<usize> {
        let mut spec = cluster::spec(1, size[CPU], size[MEMORY]);
        spec.template.containers[0]
            .resources
            .generic_reservations
            .extend(gpus(size));
        let decisions = self
            .cache
            .place(&cluster::requests(pod as u64 + 1, &Arc::new(spec), 1), NOW);
        let node = decisions[0].result.as_ref().ok()?.node;
        self.decisions.insert(pod, decisions);
        Some(node.0 as usize - 1)
    }

    fn kube_score(&self, node: usize, size: Size) -> u64 {
        let request = if size == Size::default() {
            KUBE_DEFAULT_REQUEST
        } else {
            size
        };
        let after = sum(self.allocated[node], request);
        let percent: [f64; 3] =
            std::array::from_fn(|resource| (100 * after[resource]) as f64 / self.sizes[node][resource].max(1) as f64);
        // An extended resource is scored only for the pods that request it.
        let scored = if size[GPUS] > 0 { &percent[..] } else { &percent[..GPUS] };
        let most_allocated = scored.iter().map(|percent| *percent as u64).sum::<u64>() / scored.len() as u64;
        let balanced = 100.0 - (percent[CPU] - percent[MEMORY]).abs() / 2.0;
        most_allocated + balanced as u64
    }
}

pub fn sum(first: Size, second: Size) -> Size {
    [
        first[CPU] + second[CPU],
        first[MEMORY] + second[MEMORY],
        first[GPUS] + second[GPUS],
    ]
}

pub fn fits(size: Size, node: Size) -> bool {
    size[CPU] <= node[CPU] && size[MEMORY] <= node[MEMORY] && size[GPUS] <= node[GPUS]
}

fn gpus(size: Size) -> Option<GenericResource> {
    (size[GPUS] > 0).then(|| GenericResource {
        kind: "nvidia.com/gpu".to_string(),
        value: size[GPUS],
    })
}
