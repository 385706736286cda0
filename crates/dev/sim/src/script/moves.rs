//! The reasons for which replicas move: to make room, to empty nodes, to relieve them, and after an eviction.

use gantry_model::ByteSize;
use gantry_model::spec::{Mode, Strategy};
use serde_json::json;

use super::{FAULT_PHASE_MS, Fault, NODES, ScriptAction, Step};
use crate::kubernetes::{PODS_MAX, Request, Workload};
use crate::rng::Rng;
use crate::specs;

/// Adds a replica of 40 % on each node, then one of 70 %, and a consolidation.
pub(super) fn add_room_and_consolidation(steps: &mut Vec<Step>, rng: &mut Rng) {
    steps.extend((0..NODES).map(|number| deploy(3_000, &format!("small-{number}"), 1_600)));
    steps.push(deploy(rng.between(6_000, 20_000), "large", 2_900));
    let consolidate = ScriptAction::Consolidate {
        once: rng.one_in(2),
        headroom: rng.below(2) as u32,
    };
    steps.push(Step::new(rng.between(10_000, FAULT_PHASE_MS), consolidate));
}

/// Adds processes outside the cluster that take most of a node's memory.
pub(super) fn add_shortages(steps: &mut Vec<Step>, rng: &mut Rng) {
    for _ in 0..rng.between(1, 4) {
        let fault = Fault::MemoryHog(rng.below(NODES as u64) as usize, rng.between(2_200, 3_400));
        let duration_ms = rng.between(5_000, 25_000);
        let at = rng.between(3_000, FAULT_PHASE_MS - 5_000);
        steps.push(Step::new(at, ScriptAction::Fault { fault, duration_ms }));
    }
    let mut consolidations = steps
        .iter()
        .filter(|step| matches!(step.action, ScriptAction::Consolidate { .. }));
    let Some(at) = consolidations.next().map(|step| step.at).filter(|_| rng.one_in(2)) else {
        return;
    };
    // All nodes become short just before it, so that relief has no target, and the consolidation must find none either.
    for node in 0..NODES {
        let fault = Fault::MemoryHog(node, 3_400);
        let duration_ms = 15_000;
        steps.push(Step::new(at - 2_000, ScriptAction::Fault { fault, duration_ms }));
    }
}

/// In a quarter of the runs, scales the Deployment to one pod, cordons three nodes and evicts pods, as `kubectl drain` does.
pub(super) fn add_eviction_of_last_pod(steps: &mut Vec<Step>, rng: &mut Rng) {
    if !rng.one_in(4) {
        return;
    }
    let at = rng.between(10_000, FAULT_PHASE_MS - 4_000);
    let scale = Request::Patch(Workload::Deployment.object(), json!({"spec": {"replicas": 1}}));
    steps.push(Step::new(at - 4_000, ScriptAction::Kubernetes(scale)));
    for node in 0..NODES - 1 {
        for (delay, to) in [(0, "pause"), (3_000, "active")] {
            let to = to.to_string();
            steps.push(Step::new(at + delay, ScriptAction::Availability { node, to }));
        }
    }
    for pod in 0..PODS_MAX {
        let evict = ScriptAction::Kubernetes(Request::EvictPod(pod));
        steps.push(Step::new(at + 500 + 100 * pod as u64, evict));
    }
}

fn deploy(at: u64, service: &str, memory_mib: u64) -> Step {
    let mut spec = specs::plain(Mode::Replicated { replicas: 1 });
    spec.placement.strategy = Some(Strategy::Spread);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(memory_mib);
    Step::apply(at, service, spec)
}
