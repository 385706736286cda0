//! Gangs, which compete for devices or wait for machines.

use gantry_model::spec::{Gang, GenericResource, Mode, ServiceSpec};

use super::steps::applied_specs;
use super::{FAULT_PHASE_MS, Step};
use crate::rng::Rng;
use crate::specs;

/// Puts the random numbered services into two gangs, and adds a third. Their replicas need one GPU each. The services of the pool and of
/// the CSI volume may become gangs too.
pub(super) fn add(steps: &mut Vec<Step>, rng: &mut Rng) {
    for (service, spec) in applied_specs(steps) {
        if spec.mode == Mode::Global || spec.stateful.is_some() {
            continue;
        }
        if specs::NAMES.contains(&service) {
            let name = if service == "web" { "front" } else { "back" };
            join(spec, name, rng.one_in(3).then_some(3));
            reserve_gpu(spec);
        } else if [specs::BURST, specs::STORE].contains(&service) && rng.one_in(2) {
            join(spec, service, None);
        }
    }
    // Two nodes are never removed, and have four GPUs.
    let replicas = rng.between(2, 4) as u32;
    let mut spec = specs::plain(Mode::Replicated { replicas });
    join(&mut spec, specs::TRAIN, None);
    reserve_gpu(&mut spec);
    spec.placement.priority = rng.pick(&[0, 0, 10]).unwrap_or(0);
    steps.push(Step::apply(rng.between(2_000, 20_000), specs::TRAIN, spec));
    if rng.one_in(3) {
        steps.push(Step::restart(rng.between(20_000, FAULT_PHASE_MS), specs::TRAIN));
    }
}

fn join(spec: &mut ServiceSpec, gang: &str, min_replicas: Option<u32>) {
    let name = gang.to_string();
    spec.placement.gang = Some(Gang { name, min_replicas });
}

fn reserve_gpu(spec: &mut ServiceSpec) {
    let gpu = GenericResource {
        kind: specs::GPU.to_string(),
        value: 1,
    };
    spec.template.containers[0].resources.generic_reservations = vec![gpu];
}
