//! A machine pool under faults of its provider, its machines and the leader. See `docs/reference/providers.md`.
//!
//! Production code runs for admission, the state, the controller, registration and the scaler. The provider, enrollment and the agents are
//! modelled. A run checks:
//!
//! | Invariant | Meaning |
//! |---|---|
//! | `data` | No machine with data is deleted |
//! | `deletion` | The provider is asked to delete only a machine of the pool that has no node and cannot join |
//! | `fewest` | No machine is added beyond the maximum, or while the others and those on their way suffice |
//! | `leak` | After the faults, each machine has a node, or is reported as lost after a restore or the removal of its node |
//! | `convergence` | After the printed remedies, all replicas run, the pool shrinks with them, and the cluster writes nothing |
//!
//! Out of scope: consensus, and data that is created between the last inspection of a node and its removal.

#[cfg(test)]
mod tests;
mod world;

use gantry_model::object::{Availability, MachinePhase};
use gantry_state::{Op, State};

pub use self::world::Bug;
use self::world::{World, identity, service};
use crate::Violation;
use crate::models::cloud::Fault;

/// Each machine has room for two replicas.
const REPLICAS_MAX: u32 = 8;

/// Each round of remedies reveals up to five further lost machines.
const REMEDY_ROUNDS_MAX: u32 = 10;

/// Runs the faults of a seed, and returns the first violation.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, verbose: bool) -> Option<Violation> {
    let mut world = World::new(seed, &[&format!("name=workers,cpu=2,min={},max=4", seed % 2)]);
    world.bug = bug;
    world.is_verbose = verbose;
    world.has_slow_writes = world.rng.one_in(2);
    let mut backup = None;
    let mut may_lose = false;
    for _ in 0..40 {
        may_lose |= disturb(&mut world, &mut backup);
        let seconds = *[1, 2, 5, 15, 45].get(world.rng.below(5) as usize)?;
        world.run(seconds);
    }
    heal(&mut world, may_lose);
    check_convergence(&mut world);
    world.violation
}

/// Takes a random step. Returns whether it may leave a lost machine.
fn disturb(world: &mut World, backup: &mut Option<State>) -> bool {
    let step = world.rng.below(20);
    world.log(&("step", step));
    match step {
        0..=5 => {
            let replicas = world.rng.below(u64::from(REPLICAS_MAX) + 3) as u32;
            world.apply("web", service(replicas, 1));
        }
        6..=8 => world.elect(),
        9..=10 => world.cloud.fault = world.rng.pick(&Fault::ALL),
        11..=12 => world.cloud.fault = None,
        13 => *backup = Some(world.state.clone()),
        14 => {
            let Some(backup) = backup else { return false };
            world.restore(backup);
            return true;
        }
        _ => disturb_machine(world, step),
    }
    false
}

fn disturb_machine(world: &mut World, step: u64) {
    let names = Vec::from_iter(world.cloud.instances.keys().cloned());
    let Some(name) = names.get(world.rng.below(names.len() as u64) as usize) else {
        return;
    };
    let Some(instance) = world.cloud.instances.get_mut(name) else {
        return;
    };
    let node = instance.identity.and_then(|id| world.state.node(id));
    match step {
        15 => instance.is_cut_off = !instance.is_cut_off,
        16 => {
            world.cloud.instances.remove(name);
            world.cloud.destroyed.insert(name.clone());
        }
        _ if instance.is_rejected => {}
        _ => {
            let is_removable = |availability| availability == Availability::Drain && world.slow_write.is_some();
            instance.has_data |= node.is_some_and(|node| !is_removable(node.availability));
        }
    }
}

/// Ends the faults, checks for leaks, and applies the remedies for lost machines and for nodes without a machine.
fn heal(world: &mut World, may_lose: bool) {
    world.cloud.fault = None;
    world.has_slow_writes = false;
    for instance in world.cloud.instances.values_mut() {
        instance.is_cut_off = false;
    }
    world.apply("web", service(0, 1));
    settle(world);
    let mut rounds = 0;
    while apply_remedies(world, may_lose) && world.violation.is_none() {
        rounds += 1;
        if rounds > REMEDY_ROUNDS_MAX {
            world.violate("leak", format!("the remedies do not end: {:?}", world.report));
        }
        settle(world);
    }
    // Without any machine, the list is empty, and proves nothing.
    if world.cloud.instances.is_empty() {
        for machine in world
            .state
            .clone()
            .machines()
            .filter(|machine| machine.phase == MachinePhase::Running)
        {
            world.write(world.removal(machine.id));
        }
    }
}

/// Does what the report asks of the operator. Returns whether the next report will ask for more.
fn apply_remedies(world: &mut World, may_lose: bool) -> bool {
    let has_omitted = world
        .report
        .pools
        .values()
        .any(|text| text.contains("more lost machine"));
    let mut has_more = has_omitted;
    for (name, instance) in world.cloud.instances.clone() {
        let usable_identity = instance.identity.filter(|_| !instance.is_rejected);
        let is_recreated = world.cloud.destroyed.contains(&name);
        let record = world.state.machines().find(|machine| machine.name == name);
        match (record.map(|machine| (machine.phase, machine.id)), usable_identity) {
            // It cannot use the certificate of its node, which therefore stays down.
            (Some((MachinePhase::Running, id)), None) if is_recreated || instance.is_rejected => {
                world.write(world.removal(id));
                has_more = true;
            }
            (Some((MachinePhase::Running, _)), _) => {}
            (Some((MachinePhase::Lost, _)), Some(id)) if may_lose && !world.state.is_revoked(&id.to_string()) => {
                world.write(vec![Op::put(identity(id, None))]);
            }
            (Some((MachinePhase::Lost, _)), _) if may_lose || is_recreated => drop(world.cloud.instances.remove(&name)),
            (None, _) if may_lose && has_omitted => {}
            (record, _) => world.violate("leak", format!("{name} exists, and is {record:?}")),
        }
    }
    has_more
}

fn check_convergence(world: &mut World) {
    world.apply("web", service(REPLICAS_MAX, 1));
    settle(world);
    let running = world.state.counts().replicas_running;
    if running != u64::from(REPLICAS_MAX) {
        world.violate("convergence", format!("{running} replicas run: {:?}", world.report));
    }
    world.apply("web", service(0, 1));
    settle(world);
    let with_data = world
        .cloud
        .instances
        .values()
        .filter(|instance| instance.has_data)
        .count();
    let left = world.cloud.instances.len();
    if left != with_data.max(world.pools[0].min as usize) {
        world.violate("convergence", format!("{left} machines are left: {:?}", world.report));
    }
}

fn settle(world: &mut World) {
    if !world.settle() {
        let last = world.state.events().next_back();
        world.violate(
            "convergence",
            format!("the cluster does not come to rest: {last:?}, {:?}", world.report),
        );
    }
}
