//! A database on a CSI volume, under faults of its nodes, its driver and the leader. See `docs/design/csi.md`.
//!
//! Production code runs for the state, the controller with placement and attachments, registration and the nodes' CSI assignments.
//! The agents, the attacher and the storage are modelled. The storage attaches a disk to any number of nodes. A run checks:
//!
//! | Invariant | Meaning |
//! |---|---|
//! | `writers` | At most one machine has the volume mounted and can write to it |
//! | `attachments` | Without a restore, the volume has at most one attachment |
//! | `convergence` | After the faults, the volume is mounted, and the cluster writes nothing |
//! | `leak` | After the service is scaled to zero, no attachment or mount is left; nor, without a restore, an attached disk |
//!
//! Out of scope: consensus, provisioning and VolumeAttachments.

#[cfg(test)]
mod tests;
mod world;

use gantry_model::NodeId;
use gantry_model::object::Availability;
use gantry_state::State;

pub use self::world::Bug;
use self::world::{NODES, World};
use crate::Violation;
use crate::models::csi_machine::Power;
use crate::models::csi_project::Setup;

/// Runs the faults of a seed, and returns the first violation.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, verbose: bool) -> Option<Violation> {
    let setup = Setup {
        is_leased: seed & 1 == 0,
        detach_fences: seed & 2 == 0,
        skips_attach: seed & 12 == 12,
    };
    let mut world = World::new(seed, setup);
    world.bug = bug;
    world.is_verbose = verbose;
    world.is_unreliable = true;
    let mut backup = None;
    for _ in 0..30 {
        disturb(&mut world, &mut backup);
        let seconds = world.rng.pick(&[1, 1, 3, 8, 30]).unwrap_or(1);
        world.run(seconds);
    }
    heal(&mut world);
    check_convergence(&mut world);
    world.violation
}

/// Takes a random step, usually against the machine that has the volume.
fn disturb(world: &mut World, backup: &mut Option<State>) {
    let any = NodeId(world.rng.between(1, NODES));
    let node = world.writers().first().copied().unwrap_or(any);
    let step = world.rng.below(20);
    world.log(&("step", step, node, any));
    match step {
        0 => world.set_power(node, Power::CutOff),
        1 => world.set_power(node, Power::Hung),
        2 => world.set_power(node, Power::Off),
        3..=4 => world.take_out_of_service(node),
        5..=7 => world.edit_node(node, |record| record.set_availability(Availability::Drain)),
        8 => world.elect(),
        9 => world.scale(0),
        10..=11 => world.scale(1),
        12 => *backup = Some(world.state.clone()),
        13 => {
            if let Some(backup) = backup {
                world.restore(backup);
            }
        }
        _ => world.repair(any),
    }
}

fn heal(world: &mut World) {
    world.is_unreliable = false;
    for node in (1..=NODES).map(NodeId) {
        world.repair(node);
    }
    world.scale(1);
}

fn check_convergence(world: &mut World) {
    if !world.settle(|world| world.writers().len() == 1) {
        world.violate(
            "convergence",
            format!("the volume is not mounted for good: {}", world.explain()),
        );
    }
    world.scale(0);
    if !world.settle(World::is_clean) {
        let left = Vec::from_iter(world.state.csi_attachments());
        let message = format!("left over: {left:?}, {:?}", world.machines);
        world.violate("leak", message);
    }
}
