//! Services with data that can change its node: on a CSI volume, or on a local one that moves or has a standby copy.

use gantry_model::spec::{Mode, StandbyPolicy, VolumePolicy};
use gantry_model::{DurationMs, Name};

use super::steps::applied_specs;
use super::{FAULT_PHASE_MS, Fault, Host, NODES, SPARE_NODES, ScriptAction, Step};
use crate::models::csi_project::Setup;
use crate::rng::Rng;
use crate::specs;

/// It outlasts a lease and the delay of a replacement.
const OUTAGE_MS: u64 = 16_000;

/// Returns what the CSI driver of a run and its service declare.
pub(crate) fn csi_setup(seed: u64) -> Setup {
    let mut rng = Rng::new(seed ^ 0xC51);
    Setup {
        is_leased: rng.one_in(2),
        detach_fences: rng.one_in(2),
        skips_attach: rng.one_in(4),
    }
}

/// Adds a service with a CSI volume.
pub(super) fn add_csi(steps: &mut Vec<Step>, setup: Setup, rng: &mut Rng) {
    let with_volume = setup.service(specs::IMAGE, 1);
    let mut spec = specs::plain(with_volume.mode);
    spec.template.containers[0].spec.mounts = with_volume.template.first().spec.mounts.clone();
    spec.placement = with_volume.placement;
    spec.stateful = with_volume.stateful;
    steps.push(Step::apply(rng.between(1_500, 4_000), specs::STORE, spec));
    disturb(steps, specs::STORE, rng);
}

/// Adds a service with a local volume, which has a standby copy in most runs, and moves of any volume.
pub(super) fn add_volumes(steps: &mut Vec<Step>, rng: &mut Rng) {
    let mut spec = specs::plain(Mode::Replicated { replicas: 1 });
    let mount = specs::volume(Some(specs::LEDGER));
    spec.template.containers[0].spec.mounts.push(mount);
    if !rng.one_in(3) {
        let standby = StandbyPolicy {
            every: DurationMs::secs(5),
            // The clocks of two nodes differ by up to two hours.
            promote_max_age: (!rng.one_in(3)).then_some(DurationMs::secs(3 * 3600)),
        };
        let policy = VolumePolicy {
            volume: Name::new(specs::LEDGER).expect("a valid name"),
            class: None,
            needs_no_copy: false,
            size: None,
            backup: None,
            standby: Some(standby),
        };
        spec.volume_policies = vec![policy].into();
    }
    steps.push(Step::apply(rng.between(1_500, 4_000), specs::LEDGER, spec));
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(5_000, FAULT_PHASE_MS - 3_000);
        let choice = rng.below(64) as usize;
        let node = rng.below(NODES as u64) as usize;
        steps.push(Step::new(at, ScriptAction::MoveVolume { choice, node }));
        if rng.one_in(4) {
            steps.push(Step::new(at + rng.below(3_000), ScriptAction::CancelVolumeMove));
        }
    }
    disturb(steps, specs::LEDGER, rng);
    if applied_specs(steps).any(|(service, _)| service == specs::BURST) && rng.one_in(2) {
        leave_volume_in_pool(steps, rng);
    }
}

/// Moves the ledger to the first machine of the pool, on which then only its volume remains.
fn leave_volume_in_pool(steps: &mut Vec<Step>, rng: &mut Rng) {
    let node = NODES + SPARE_NODES;
    let at = rng.between(18_000, 30_000);
    steps.push(Step::new(at, ScriptAction::MoveVolume { choice: 0, node }));
    steps.extend([specs::BURST, specs::LEDGER].map(|service| Step::scale(FAULT_PHASE_MS, service, 0)));
}

/// Adds the reasons for a service to leave its node: outages and drains of random nodes, a restart, and a stop.
pub(super) fn disturb(steps: &mut Vec<Step>, service: &str, rng: &mut Rng) {
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(6_000, FAULT_PHASE_MS - 8_000);
        let node = rng.below(NODES as u64) as usize;
        match rng.below(8) {
            0 => steps.push(outage(at, Fault::NodeDown(node))),
            1 => steps.push(outage(at, Fault::AgentDown(node))),
            2 | 3 => steps.push(outage(at, Fault::Isolate(Host::Node(node)))),
            4 | 5 => {
                let to = "drain".to_string();
                steps.push(Step::new(at, ScriptAction::Availability { node, to }));
            }
            6 => steps.push(Step::restart(at, service)),
            _ => steps.extend([
                Step::scale(at, service, 0),
                Step::scale(at + rng.below(8_000), service, 1),
            ]),
        }
    }
}

const fn outage(at: u64, fault: Fault) -> Step {
    let duration_ms = OUTAGE_MS;
    Step::new(at, ScriptAction::Fault { fault, duration_ms })
}
