//! Keeps pods in Gantry's scheduler cache, each as a service with one replica, or with two during a move.
//!
//! **Invariant:** each replica is granted the GPU capacity that it asked for, and no device is overcommitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::object::{Node, Slot};
use gantry_model::spec::{GPU_KIND, GenericResource, Mode};
use gantry_model::{ByteSize, MilliCpu, NodeId};
use gantry_scheduler::{
    Binding, Decision, NotRelocatable, PlannedRelocation, Request, Resident, Residents, SchedulerCache,
};

use super::ledger::Ledger;
use super::trace::{CPU, GPU, MEMORY, Size, WHOLE_GPU};
use crate::{NOW, cluster};

pub struct Replicas {
    pub cache: SchedulerCache,
    pub residents: ReplicasByNode,
    created: u64,
}

/// For each node, its replicas by pod.
pub struct ReplicasByNode(Vec<BTreeMap<usize, Replica>>);

struct Replica {
    request: Request,
    binding: Binding,
    is_moving: bool,
}

impl Replicas {
    pub fn new(ledger: &Ledger) -> Self {
        let nodes = (1..)
            .zip(&ledger.capacity)
            .map(|(number, size)| node_record(number, *size));
        let mut cache = cluster::cache_of(nodes.collect());
        let count = ledger.capacity.len() as u64;
        if ledger.global != Size::default() {
            let mut spec = cluster::spec(1, ledger.global[CPU], ledger.global[MEMORY]);
            spec.mode = Mode::Global;
            let mut requests = cluster::requests(0, &Arc::new(spec), count);
            for (number, request) in (1..).zip(&mut requests) {
                request.node = Some(NodeId(number));
                request.slot = Slot::Node(NodeId(number));
            }
            let decisions = cache.place(&requests, NOW);
            assert!(
                decisions.iter().all(|decision| decision.result.is_ok()),
                "a global replica was rejected"
            );
        }
        Self {
            cache,
            residents: ReplicasByNode((0..count).map(|_| BTreeMap::new()).collect()),
            created: 0,
        }
    }

    /// Returns the request for a new replica of a pod.
    pub fn request(&mut self, pod: usize, size: Size) -> Request {
        let mut spec = cluster::spec(1, size[CPU], size[MEMORY]);
        if size[GPU] > 0 {
            let resources = &mut spec.template.containers[0].resources;
            resources.generic_reservations.push(GenericResource {
                kind: GPU_KIND.to_string(),
                value: size[GPU].div_ceil(WHOLE_GPU),
            });
            resources.device_permille = (size[GPU] < WHOLE_GPU).then_some(size[GPU] as u16);
        }
        self.created += 1;
        cluster::request(pod as u64 + 1, self.created, &Arc::new(spec))
    }

    /// Schedules a new replica of a pod, and returns its node.
    pub fn place(&mut self, pod: usize, size: Size, preferred: Option<NodeId>) -> Option<usize> {
        let request = self.request(pod, size);
        let directed = Request {
            prepared_on: preferred,
            ..request.clone()
        };
        let binding = self.cache.place(&[directed], NOW).pop()?.result.ok()?;
        let node = index_of(binding.node);
        let granted: u64 = binding.devices.iter().map(|grant| grant.permille).sum();
        assert_eq!(granted, size[GPU], "pod {pod} was granted the wrong devices");
        for grant in &binding.devices {
            let held = self.residents.held(node, &grant.name);
            assert!(
                held + grant.permille <= WHOLE_GPU,
                "{} of node {node} is overcommitted",
                grant.name
            );
        }
        self.residents.0[node].insert(
            pod,
            Replica {
                request,
                binding,
                is_moving: false,
            },
        );
        Some(node)
    }

    pub fn remove(&mut self, ledger: &mut Ledger, pod: usize) {
        let Some(placed) = ledger.placed.get(&pod) else { return };
        for node in placed.target.into_iter().chain([placed.node]) {
            self.release(pod, node);
        }
        ledger.remove(pod);
    }

    /// Places the successor of a move that was just planned or confirmed, and returns its pod.
    pub fn start_move(&mut self, ledger: &mut Ledger, planned: &PlannedRelocation) -> usize {
        let source = index_of(planned.from);
        let target = index_of(planned.to);
        let mut on_source = self.residents.0[source].iter();
        let found = on_source.find(|(_, replica)| replica.request.replica == planned.request.replica);
        let pod = *found.expect("the replica is on the source of its move").0;
        let chosen = self.place(pod, ledger.placed[&pod].size, Some(planned.to));
        assert_eq!(chosen, Some(target), "the successor of pod {pod} has missed its target");
        self.residents.get_mut(pod, source).is_moving = true;
        self.residents.get_mut(pod, target).is_moving = true;
        ledger.start_move(pod, target);
        pod
    }

    /// Stops the predecessor, unless the pod was removed meanwhile.
    pub fn finish_move(&mut self, ledger: &mut Ledger, pod: usize) {
        let Some(placed) = ledger.placed.get(&pod) else { return };
        self.release(pod, placed.node);
        ledger.finish_move(pod);
        self.residents.get_mut(pod, ledger.placed[&pod].node).is_moving = false;
    }

    fn release(&mut self, pod: usize, node: usize) {
        let replica = self.residents.0[node]
            .remove(&pod)
            .expect("the ledger has the pod on this node");
        self.cache.undo(&[Decision {
            replica: replica.request.replica,
            result: Ok(replica.binding),
        }]);
    }
}

impl ReplicasByNode {
    fn get_mut(&mut self, pod: usize, node: usize) -> &mut Replica {
        self.0[node].get_mut(&pod).expect("the pod was placed on this node")
    }

    /// Returns the thousandths of a device that are granted.
    fn held(&self, node: usize, device: &str) -> u64 {
        let grants = self.0[node].values().flat_map(|replica| &replica.binding.devices);
        grants
            .filter(|grant| grant.name == device)
            .map(|grant| grant.permille)
            .sum()
    }
}

impl Residents for ReplicasByNode {
    fn on(&mut self, _cache: &SchedulerCache, node: NodeId) -> Vec<Resident> {
        let residents = self.0[index_of(node)].values().map(|replica| Resident {
            obstacle: replica.is_moving.then_some(NotRelocatable::Unstable),
            ..Resident::relocatable(replica.request.clone())
        });
        residents.collect()
    }
}

/// Returns the node's index in the ledger.
pub fn index_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

fn node_record(number: u64, size: Size) -> Node {
    let mut node = cluster::node(number, MilliCpu(size[CPU]), ByteSize::mib(size[MEMORY]));
    let devices = (0..size[GPU] / WHOLE_GPU).map(|index| format!("{GPU_KIND}={index}"));
    node.facts.devices = Some(devices.collect());
    node
}
