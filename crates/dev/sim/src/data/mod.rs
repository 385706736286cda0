//! Operator commands, faults and restores of the cluster against volumes with contents. See `docs/design/volumes.md`.
//!
//! Production code runs for admission, the state, the controller, registration, retention and a node's choice of its next action. The
//! disks, the agent's actions and the control plane's loops are modelled. A run checks:
//!
//! | Invariant | Meaning |
//! |---|---|
//! | `last-copy` | The last copy of a write is purged only if an operator has given it up, and after its retention period or under disk pressure |
//! | `older-data` | No replica starts without a write, unless a command has chosen that |
//! | `planned-stop` | No automatic promotion loses a write after a clean reboot, or a clean stop of an agent |
//! | `node-removal` | `node rm` without `--abandon-volumes` takes no write that no node that is up has |
//! | `convergence` | After the faults and the printed remedies, the project runs and the cluster writes nothing |
//! | `needless-dispute` | No operator is needed if no copy was deleted, lost or out of reach |
//!
//! Out of scope: consensus, the data path and partitions in which replicas keep running, which the rest of this crate covers.
//! Also the writes of a replica from before a recovery that its node has started again, in the seconds until a recovered cluster has reconciled its volumes.

mod check;
mod machine;
mod maintenance;
mod operator;
mod oracle;
pub(crate) mod project;
mod recovery;
mod script;
mod world;

pub use script::{Audience, Command, Layout, Place, Script, Standby, Step};

use crate::rng::Rng;
use crate::{InjectedBug, Violation};
use world::World;

/// Runs a script, and returns the first violation.
#[must_use]
pub fn run(script: &Script, bug: Option<InjectedBug>, verbose: bool) -> Option<Violation> {
    let mut world = World::new(script.layout, bug, verbose);
    for step in &script.steps {
        world.log(|| format!("== {:?}, then {:?} rounds", step.command, step.rounds));
        world.rng = Rng::new(step.seed);
        world.execute(step.command);
        match step.rounds {
            Some(rounds) => world.run_with_delays(rounds),
            None => _ = world.settle(),
        }
        if world.violation.is_some() {
            return world.violation;
        }
        for node in 0..script::NODES {
            world.check_effects(node);
            world.write_data(node);
            world.machines[node].has_disk_pressure = false;
        }
        world.log_disks();
    }
    world.heal();
    world.violation
}

/// Removes steps from a failing script while the same invariant is violated, in at most `runs_max` runs.
#[must_use]
pub fn shrink(script: &Script, bug: Option<InjectedBug>, invariant: &str, runs_max: usize) -> Script {
    let with = |steps: Vec<Step>| Script {
        layout: script.layout,
        steps,
    };
    let fails =
        |steps: &[Step]| run(&with(steps.to_vec()), bug, false).is_some_and(|failure| failure.invariant == invariant);
    with(crate::run::shrink_steps(script.steps.clone(), fails, runs_max))
}
