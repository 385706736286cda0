//! Properties of any plan, in cluster states produced by random user actions, faults and the reconciler itself. Half of the clusters have
//! Kubernetes objects, whose additional invariants are in `world::pod_invariants`.
//!
//! `PROPTEST_CASES` sets how many plans are checked: 400 by default, 20,000 in `tests/run long`.

use std::collections::BTreeSet;

use gantry_model::object::{Availability, Replica};
use gantry_model::phase::Desired;
use gantry_model::spec::Mode;
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::Request;
use gantry_sim::kubernetes::{self, Workload, api};
use gantry_state::{Key, Object, Op};
use serde_json::json;

use crate::simulation::{chaotic, heal, inject_event, settle};
use crate::world::World;
use crate::world::agents::NodeSize;
use crate::world::users::random_spec;

/// Plans checked per cluster under fault injection.
const PLANS_PER_CLUSTER: usize = 100;

/// Changes tried per converged cluster.
const CHANGES_PER_CLUSTER: usize = 20;

/// Rounds in which a pod stops and its successor becomes ready.
const REPLACEMENT_ROUNDS: usize = 10;

fn cases() -> usize {
    let configured = std::env::var("PROPTEST_CASES").ok().and_then(|text| text.parse().ok());
    configured.unwrap_or(400)
}

/// Counts the replicas that the service's plan creates, and those it takes out of service.
fn effect(world: &mut World, service: ServiceId) -> (usize, usize) {
    let plan = world.plan(service);
    let new = |op: &&Op| matches!(op, Op::Put(object) if matches!(object.as_ref(), Object::Replica(_)));
    let serves = |id| world.state.replica(id).is_some_and(Replica::is_endpoint);
    let ended = |op: &&Op| matches!(op, Op::SetDesiredState { replica, .. } | Op::EvictUnreachable { replica, .. } if serves(*replica));
    (
        plan.ops.iter().filter(new).count(),
        plan.ops.iter().filter(ended).count(),
    )
}

/// Runs enough clusters to reach the configured number of cases.
fn try_clusters(cases_per_cluster: usize, check: fn(u64)) {
    for seed in 0..cases().div_ceil(cases_per_cluster) as u64 {
        let failed = std::panic::catch_unwind(|| check(seed)).is_err();
        assert!(!failed, "with seed {seed}");
    }
}

/// Safety: each plan is checked before it is written, and the state after it (`world::invariants`).
#[test]
fn plans_are_deterministic_and_safe() {
    try_clusters(PLANS_PER_CLUSTER, |seed| {
        let mut world = chaotic(seed ^ 0x9A7);
        let mut plans = 0;
        while plans < PLANS_PER_CLUSTER {
            inject_event(&mut world);
            for service in world.service_ids() {
                let before = world.next_id();
                let plan = world.plan(service);
                world.set_next_id(before);
                assert_eq!(world.plan(service), plan, "replanning gives the same plan");
                world.reconcile_once(service);
                plans += 1;
            }
        }
    });
}

/// Permutation independence: the same objects, stored in another order and with other ids for the replicas, give the same plan.
#[test]
fn plans_are_independent_of_ids_and_write_order() {
    try_clusters(PLANS_PER_CLUSTER, |seed| {
        let mut world = chaotic(seed ^ 0x0DD);
        let mut plans = 0;
        while plans < PLANS_PER_CLUSTER {
            inject_event(&mut world);
            let mut copy = permuted(&mut world);
            for service in world.service_ids() {
                assert_eq!(
                    actions(&mut copy, service),
                    actions(&mut world, service),
                    "{:#?}",
                    world.describe()
                );
                plans += 1;
            }
        }
    });
}

fn permuted(world: &mut World) -> World {
    let mask = world.rng.next() | 1 << 63;
    let other = |id: &mut ReplicaId| id.0 ^= mask;
    let stored = world.state.objects();
    let mut objects: Vec<Object> = stored.map(|stored| Object::clone(&stored.object)).collect();
    for object in &mut objects {
        if let Object::Replica(replica) = object {
            other(&mut replica.id);
        } else if let Object::Service(service) = object
            && let Some(rollout) = &mut service.rollout
        {
            rollout.failed.iter_mut().for_each(other);
        }
    }
    objects.sort_by_cached_key(|_| world.rng.next());
    let mut copy = World::new(0);
    copy.now = world.now;
    copy.acks.lease_ended = world.acks.lease_ended.clone();
    copy.acks.drained = world.acks.drained.iter().map(|id| ReplicaId(id.0 ^ mask)).collect();
    copy.write(objects.into_iter().map(|object| Op::Put(Box::new(object))).collect());
    copy
}

/// Describes a plan's actions without replica IDs.
fn actions(world: &mut World, service: ServiceId) -> (Vec<String>, Option<Timestamp>) {
    let plan = world.plan(service);
    let identify = |id: ReplicaId| {
        world
            .state
            .replica(id)
            .map(|replica| (replica.slot, replica.created_at))
    };
    let action = |op: &Op| match op {
        Op::Put(object) => match object.as_ref() {
            Object::Replica(replica) => {
                format!("create {} of {} held {}", replica.slot, replica.revision, replica.held)
            }
            Object::Service(service) => {
                let rollout = service
                    .rollout
                    .as_deref()
                    .map(|rollout| (rollout.to, rollout.state, rollout.stage, rollout.failed.len()));
                format!("store {} {rollout:?} {}", service.revision, service.job.ended.is_some())
            }
            other => format!("store {:?}", other.key()),
        },
        Op::Delete(Key::Replica(id)) => format!("delete {:?}", identify(*id)),
        Op::SetDesiredState { replica, desired, .. } | Op::EvictUnreachable { replica, desired, .. } => {
            format!("{desired:?} {:?}", identify(*replica))
        }
        other => format!("{:?}", std::mem::discriminant(other)),
    };
    let place = |request: &Request| format!("place {} {:?} {:?}", request.slot, request.avoid, request.volumes_on);
    let mut actions: Vec<String> = plan
        .ops
        .iter()
        .map(action)
        .chain(plan.place.iter().map(place))
        .collect();
    actions.sort();
    (actions, plan.wake_at)
}

/// Idempotence and minimal disruption: a converged cluster does not change, and a change affects only the replicas it
/// concerns.
#[test]
fn converged_cluster_changes_minimally() {
    try_clusters(CHANGES_PER_CLUSTER, |seed| {
        let mut world = chaotic(seed ^ 0x5E7);
        if world.kubernetes_seed.is_none() {
            for name in ["web", "db"] {
                let spec = random_spec(&mut world.rng);
                world.apply_spec(name, spec);
            }
        }
        for _ in 0..40 {
            inject_event(&mut world);
        }
        heal(&mut world);
        settle(&mut world);
        for _ in 0..CHANGES_PER_CLUSTER {
            let settled = (world.state.clone(), world.cache.clone());
            for service in world.service_ids() {
                let plan = world.plan(service);
                assert!(plan.is_empty() && plan.wake_at.is_none(), "{plan:?}");
            }
            match world.kubernetes_seed {
                Some(_) => change_one_object(&mut world),
                None => change_one_thing(&mut world),
            }
            (world.state, world.cache) = settled;
            let later = world.rng.below(100_000);
            world.advance(DurationMs(later));
        }
    });
}

fn change_one_thing(world: &mut World) {
    let services = world.service_ids();
    let nodes = world.node_ids();
    let node = world.rng.pick(&nodes).expect("removed nodes are replaced");
    let replicated = |world: &World, service| match world.state.service(service)?.spec.mode {
        Mode::Replicated { replicas } => Some(replicas),
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => None,
    };
    let scaled = world
        .rng
        .pick(&services)
        .and_then(|id| Some((id, replicated(world, id)?)));
    let leaves = match (world.rng.below(4), scaled) {
        (0, Some((service, replicas))) => {
            scale_by_one(world, service, replicas);
            false
        }
        (1, _) => {
            world.edit_node(node, |node| node.availability = Availability::Drain);
            true
        }
        (2, _) => {
            world.edit_node(node, |node| node.availability = Availability::Pause);
            false
        }
        _ => {
            world.join("late", &NodeSize::default());
            false
        }
    };
    for service in services {
        if replicated(world, service).is_none() {
            continue;
        }
        let there = world
            .endpoints(service)
            .iter()
            .filter(|replica| leaves && replica.node == Some(node))
            .count();
        let is_exclusive = world
            .state
            .service(service)
            .is_some_and(|service| service.spec.is_exclusive());
        // Exclusive replicas stop first, one at a time.
        let expected = if is_exclusive { (0, there.min(1)) } else { (there, 0) };
        assert_eq!(
            effect(world, service),
            expected,
            "only replicas on a drained node move: {:#?}",
            world.describe()
        );
    }
}

fn scale_by_one(world: &mut World, service: ServiceId, replicas: u32) {
    world.scale(service, replicas + 1);
    let more = effect(world, service);
    assert_eq!(more, (1, 0), "one more replica");
    world.scale(service, replicas);
    assert_eq!(effect(world, service), (0, 0), "as before");
    if replicas == 0 {
        return;
    }
    world.scale(service, replicas - 1);
    let fewer = effect(world, service);
    assert_eq!(fewer, (0, 1), "one replica fewer");
    world.scale(service, replicas);
    let serving = |replica: &&Replica| replica.desired == Desired::Run && replica.is_endpoint();
    let serving = world.state.replicas_of(service).filter(serving).count();
    assert_eq!(serving, replicas as usize, "nothing was written");
}

/// Scaling starts or stops one pod. A node's labels concern only the DaemonSet, and a cordon concerns no running pod.
fn change_one_object(world: &mut World) {
    let before = ready_pods(world);
    let nodes = world.node_ids();
    let node = world.rng.pick(&nodes).expect("removed nodes are replaced");
    let has_daemons = api::get(&world.state, &Workload::DaemonSet.object()).is_some();
    let expected = match world.rng.below(4) {
        0 => scale_object(world, Workload::Deployment),
        1 => scale_object(world, Workload::StatefulSet),
        2 => {
            world.edit_node(node, |node| node.labels.clear());
            (0, usize::from(has_daemons))
        }
        _ => {
            world.edit_node(node, |node| node.availability = Availability::Pause);
            (0, 0)
        }
    };
    world.rounds(REPLACEMENT_ROUNDS);
    let after = ready_pods(world);
    let started = after.difference(&before).count();
    let stopped = before.difference(&after).count();
    assert_eq!((started, stopped), expected, "{:#?}", world.describe());
}

/// Scales a workload by one pod, if it exists. Returns how many pods must start, and how many must stop.
fn scale_object(world: &mut World, workload: Workload) -> (usize, usize) {
    let Some(object) = api::get(&world.state, &workload.object()) else {
        return (0, 0);
    };
    let current = object["spec"]["replicas"].as_u64().expect("it has a default");
    let (replicas, expected) = match current == 0 || world.rng.one_in(2) {
        true => (current + 1, (1, 0)),
        false => (current - 1, (0, 1)),
    };
    let patch = kubernetes::Request::Patch(workload.object(), json!({"spec": {"replicas": replicas}}));
    assert!(world.request(&patch), "refused: {patch:?}");
    expected
}

fn ready_pods(world: &World) -> BTreeSet<ReplicaId> {
    let ready = world.state.replicas().filter(|replica| replica.is_ready());
    ready.map(|replica| replica.id).collect()
}
