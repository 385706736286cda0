//! Replicas on a node with one GPU.

use gantry_model::phase::Observed;
use gantry_model::spec::{Amount, GenericResource, Replacement, RolloutEngine, RolloutLimits, ServiceSpec};
use gantry_model::{DurationMs, NodeId, ServiceId};
use gantry_reconcile::{Target, explain};
use gantry_state::Op;

use crate::world::World;
use crate::world::users::replicated;

/// Returns a spec with the rollout limits that a Deployment of one pod has by default.
fn deployment() -> ServiceSpec {
    let mut spec = replicated(1);
    spec.update = RolloutEngine::Window(RolloutLimits {
        obeys_trial: false,
        replacement: Replacement::Rolling,
        max_surge: Amount::Count(1),
        max_unavailable: Amount::Count(0),
        partition: 0,
        min_ready: DurationMs::ZERO,
        progress_deadline: DurationMs::ZERO,
    })
    .into();
    spec.template.containers[0].resources.generic_reservations = vec![GenericResource {
        kind: "a.com/gpu".to_string(),
        value: 1,
    }];
    spec
}

fn running() -> (World, NodeId, ServiceId) {
    let (mut world, nodes) = World::with_nodes(1);
    world.edit_node(nodes[0], |node| {
        node.facts.devices = Some(vec!["a.com/gpu=0".to_string()]);
    });
    let id = world.apply_spec("web", deployment());
    world.rounds(6);
    (world, nodes[0], id)
}

#[test]
fn a_replica_waits_for_a_late_cdi_spec_after_a_boot() {
    let (mut world, node, id) = running();
    let first = world.endpoints(id)[0].clone();
    let now = world.now;
    let observed = Observed {
        ready: false,
        sequence: first.observed.sequence + 1,
        ..first.observed.clone()
    };
    world.write(vec![Op::Observe {
        replica: first.id,
        observed,
    }]);
    world.edit_node(node, |node| {
        node.status_since = now;
        node.facts.devices = Some(Vec::new());
    });
    for is_kept in [true, false] {
        world.advance(DurationMs::secs(200));
        world.reconcile_all();
        let mut active = world.state.replicas().filter(|replica| replica.is_active());
        assert_eq!(active.any(|replica| replica.id == first.id), is_kept);
    }
}

#[test]
fn a_deployment_hands_its_only_gpu_over_once_the_old_pod_has_exited() {
    let (mut world, _, id) = running();
    let mut spec = deployment();
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    for _ in 0..40 {
        world.rounds(1);
        let granted = world
            .state
            .replicas()
            .filter(|replica| !replica.extra.devices.is_empty());
        assert!(granted.filter(|replica| !replica.observed.phase.is_terminal()).count() <= 1);
    }
    let serving: Vec<u32> = world.endpoints(id).iter().map(|replica| replica.revision).collect();
    assert_eq!(serving, [2], "{:#?}", world.describe());
}

#[test]
fn the_explanation_of_a_replica_names_its_device() {
    let (world, _, id) = running();
    let target = Target::Replica(world.endpoints(id)[0].id);
    let reasons = explain(&world.state, target).expect("it exists").reasons;
    assert!(
        reasons.iter().any(|reason| reason == "has device a.com/gpu=0"),
        "{reasons:?}"
    );
}
