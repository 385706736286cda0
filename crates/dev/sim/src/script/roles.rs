//! A database whose members have roles, and are updated, scaled, drained and lost.

use gantry_model::DurationMs;
use gantry_model::spec::{Mode, ProbeAction, Replication, StartOrder, Stateful};

use super::storage::disturb;
use super::{FAULT_PHASE_MS, Step};
use crate::rng::Rng;
use crate::specs;

pub(super) fn add(steps: &mut Vec<Step>, rng: &mut Rng) {
    let mut spec = specs::plain(Mode::Replicated { replicas: 3 });
    spec.stateful = Some(Stateful {
        start: rng
            .pick(&[StartOrder::Ordered, StartOrder::Parallel])
            .unwrap_or(StartOrder::Ordered),
        exclusive: rng.one_in(3),
    });
    spec.update.batches_mut().monitor = DurationMs::ZERO;
    let command = |name: &str| vec![name.to_string()];
    spec.template.replication = Some(Box::new(Replication {
        role: Some(Replication::role_probe(ProbeAction::Exec(command("role")))),
        can_stop: command("can-stop"),
        switchover: command("switchover"),
        member_lost: command("member-lost"),
    }));
    steps.push(Step::apply(rng.between(1_500, 4_000), specs::QUORUM, spec));
    steps.push(Step::restart(rng.between(6_000, FAULT_PHASE_MS), specs::QUORUM));
    if rng.one_in(3) {
        let replicas = rng.between(2, 4) as u32;
        steps.push(Step::scale(rng.between(6_000, FAULT_PHASE_MS), specs::QUORUM, replicas));
    }
    disturb(steps, specs::QUORUM, rng);
}
