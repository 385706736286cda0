//! The demand for the machines of a pool, and the faults of those and of their provider.

use gantry_model::object::LABEL_MACHINE_POOL;
use gantry_model::spec::Mode;

use super::{FAULT_PHASE_MS, Fault, Host, NODES, SPARE_NODES, ScriptAction, Step};
use crate::models::cloud;
use crate::rng::Rng;
use crate::specs;

/// Adds a service that only the pool can run, and that is scaled. The pool also serves the pending replicas of all other services.
pub(super) fn add(steps: &mut Vec<Step>, rng: &mut Rng) {
    let replicas = rng.between(1, 4) as u32;
    let mut spec = specs::plain(Mode::Replicated { replicas });
    let constraint = format!("node.labels.{LABEL_MACHINE_POOL}=={}", specs::POOL);
    spec.placement
        .constraints
        .push(constraint.parse().expect("a valid constraint"));
    spec.template.containers[0].resources.cpu_reservation = specs::BURST_CPU;
    steps.push(Step::apply(rng.between(1_500, 4_000), specs::BURST, spec));
    for _ in 0..rng.below(3) {
        let replicas = rng.pick(&[0, 0, 1, 3, 5]).unwrap_or(0);
        steps.push(Step::scale(rng.between(10_000, FAULT_PHASE_MS), specs::BURST, replicas));
    }
    for _ in 0..rng.below(4) {
        let machine = NODES + SPARE_NODES + rng.below(2) as usize;
        let fault = match rng.below(6) {
            0 => Fault::NodeDown(machine),
            1 => Fault::AgentDown(machine),
            2 => Fault::Isolate(Host::Node(machine)),
            _ => Fault::Provider(rng.pick(&cloud::Fault::ALL).unwrap_or(cloud::Fault::Refuses)),
        };
        let duration_ms = rng.between(2_000, 15_000);
        let at = rng.between(3_000, FAULT_PHASE_MS);
        steps.push(Step::new(at, ScriptAction::Fault { fault, duration_ms }));
    }
}
