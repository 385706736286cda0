//! Injects faults, heals the cluster, and checks that every service converges. Odd seeds use Kubernetes objects.
//!
//! `GANTRY_SIMULATIONS` sets the number of seeds; `GANTRY_SIMULATION_SEED` replays one.

use gantry_model::object::{Availability, NodeStatus, RelocationCause, RelocationRequest, RolloutState};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{DurationMs, ReplicaId, ServiceId};
use gantry_reconcile::converged;
use gantry_state::Op;

use crate::world::World;
use crate::world::agents::NodeSize;
use crate::world::users::random_spec;

/// Returns the seeds of a randomized test: `count` of them, unless the environment selects others.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("GANTRY_SIMULATION_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("GANTRY_SIMULATIONS").unwrap_or(count),
    }
}

#[test]
fn after_faults_every_service_converges() {
    for seed in seeds(30) {
        let failed = std::panic::catch_unwind(|| run(seed)).is_err();
        assert!(!failed, "replay with GANTRY_SIMULATION_SEED={seed}");
    }
}

/// The newest replica of the last slot ended before the update, which reaches that slot later than its progress deadline.
#[test]
fn a_replica_that_ended_long_ago_does_not_fail_an_update() {
    run(440);
}

/// Returns a cluster whose agents fail at random. With an odd seed, its users create Kubernetes objects instead of services.
pub fn chaotic(seed: u64) -> World {
    let mut world = World::new(seed);
    for name in ["alpha", "beta", "gamma"] {
        world.join(name, &NodeSize::default());
    }
    world.chaos = true;
    if !seed.is_multiple_of(2) {
        world.start_kubernetes(seed);
        let rounds = world.rng.below(12) as usize;
        world.rounds(rounds);
    }
    world
}

fn run(seed: u64) {
    let mut world = chaotic(seed);
    for _ in 0..80 {
        inject_event(&mut world);
    }
    heal(&mut world);
    settle(&mut world);
    if world.kubernetes_seed.is_some() {
        return world.assert_objects_converged();
    }
    for service in world.service_ids() {
        assert_converged(&mut world, service);
    }
}

pub fn inject_event(world: &mut World) {
    let services = world.service_ids();
    let nodes = world.node_ids();
    let service = world.rng.pick(&services);
    let node = world.rng.pick(&nodes);
    match (world.rng.below(16), service, node) {
        (0..=2, _, _) if let Some(seed) = world.kubernetes_seed => world.send_random_requests(seed),
        (3, Some(service), _) if world.kubernetes_seed.is_some() && world.rng.one_in(3) => {
            let revision = world.state.service(service).expect("just listed").revision;
            world.broken.insert((service, revision));
        }
        (3 | 13, _, _) if world.kubernetes_seed.is_some() => world.rounds(2),
        (0, _, _) => {
            let name = ["web", "db", "job"][world.rng.below(3) as usize];
            let spec = random_spec(&mut world.rng);
            let id = world.apply_spec(name, spec);
            if let Some(service) = world.state.service(id)
                && world.rng.one_in(3)
            {
                let revision = service.revision;
                world.broken.insert((id, revision));
            }
        }
        (1, Some(service), _) => {
            let count = world.rng.below(6) as u32;
            world.scale(service, count);
        }
        (2, Some(service), _) if world.rng.one_in(2) => world.roll_back(service),
        (3, Some(service), _) if world.rng.one_in(6) => world.delete_service(service),
        (4, _, Some(node)) => {
            let status = [NodeStatus::Down, NodeStatus::Ready][world.rng.below(2) as usize];
            world.edit_node(node, |node| node.status = status);
        }
        (5, _, Some(node)) => {
            let choices = [Availability::Active, Availability::Pause, Availability::Drain];
            let availability = choices[world.rng.below(3) as usize];
            world.edit_node(node, |node| node.availability = availability);
        }
        (6, _, Some(node)) => {
            let zone = ["a", "b"][world.rng.below(2) as usize];
            world.edit_node(node, |node| {
                node.labels.insert("zone".to_string(), zone.to_string());
            });
        }
        (7, _, Some(node)) if world.rng.one_in(8) => {
            world.remove_node(node);
            let name = format!("n{}", world.fresh_id());
            world.join(&name, &NodeSize::default());
        }
        (8, _, _) => world.fail_over(),
        (9, _, _) => world.acknowledge_all(),
        (10, _, _) => {
            let by = world.rng.below(20_000);
            world.advance(DurationMs(by));
        }
        (11 | 12, Some(service), _) => {
            world.reconcile_once(service);
        }
        (13, Some(service), _) if world.rng.one_in(2) => relocate(world, service),
        _ => world.agents_step(),
    }
    if world.rng.one_in(2)
        && let Some(service) = service
    {
        world.reconcile_once(service);
    }
}

/// Requests the relocation of a random replica of the service.
fn relocate(world: &mut World, service: ServiceId) {
    let replicas: Vec<ReplicaId> = world.state.replicas_of(service).map(|replica| replica.id).collect();
    let Some(replica) = world.rng.pick(&replicas) else {
        return;
    };
    world.write(vec![Op::relocate(
        replica,
        RelocationRequest::new(RelocationCause::Balance, "rebalancing"),
    )]);
}

/// Makes all nodes healthy, stops injecting faults, and gives every service a working spec.
pub fn heal(world: &mut World) {
    world.chaos = false;
    for node in world.node_ids() {
        world.edit_node(node, |node| {
            node.status = NodeStatus::Ready;
            node.availability = Availability::Active;
        });
    }
    if world.kubernetes_seed.is_some() {
        return world.repair_objects();
    }
    for service in world.service_ids() {
        let stored = world.state.service(service).expect("just listed").clone();
        if stored.deleting {
            continue;
        }
        let mut spec = (*stored.spec).clone();
        spec.placement = Default::default();
        spec.ports.clear();
        spec.depends_on.clear();
        spec.job = Default::default();
        spec.restart_generation += 1;
        world.apply_spec(stored.name.as_str(), spec);
    }
}

pub fn settle(world: &mut World) {
    for _ in 0..400 {
        world.reconcile_all();
        world.agents_step();
        world.acknowledge_all();
        world.advance(DurationMs::secs(2));
    }
    world.reconcile_all();
}

pub fn assert_converged(world: &mut World, id: ServiceId) {
    let service = world.state.service(id).expect("just listed").clone();
    let progress = converged(&world.state, id);
    let context = || format!("{progress:?} {:#?}", world.describe());
    assert!(progress.done && !progress.failed, "{}", context());
    let rollout = service.rollout.as_deref().map(|rollout| rollout.state);
    assert_eq!(rollout, Some(RolloutState::Completed), "{}", context());
    let wanted: u32 = progress.wanted;
    let run: Vec<_> = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.desired == Desired::Run)
        .collect();
    let fills = |phase: Phase| {
        phase
            == if service.spec.mode.is_job() {
                Phase::Completed
            } else {
                Phase::Running
            }
    };
    let filling = run
        .iter()
        .filter(|replica| fills(replica.observed.phase) && replica.revision == service.revision);
    assert_eq!(filling.count(), wanted as usize, "{}", context());
    let holding = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.holds_resources())
        .count();
    let expected = if service.spec.mode.is_job() { 0 } else { wanted as usize };
    assert_eq!(holding, expected, "{}", context());
    let plan = world.plan(id);
    assert!(plan.is_empty() && plan.wake_at.is_none(), "{plan:?}");
}
