//! Deterministic simulation of a whole cluster in one thread: the production cores with simulated clocks, networks,
//! disks and machines.
//!
//! Production code runs for the state machine, admission, the controller with `reconcile` and `scheduler`, leases,
//! sessions with their assignment sets and acknowledgements, and the agent's assignment set and replica lifecycles.
//! Their environment is modelled: consensus (a library in production), connections, disks, containers and the data
//! path.
//!
//! A run plays a script of client actions and faults, with a random subset of the [features](Feature). All faults then heal, and the
//! cluster must come to rest within a bounded time. Invariants are checked throughout, against the committed log.
//! `docs/design/simulator.md` lists the features and their checks.
//!
//! The cluster is never restored from a backup. Three scenarios without consensus cover that, and an operator's remedies: [`data`] for
//! the contents of volumes, [`machines`] for machine pools, and [`csi`] for attachments.
//!
//! **Invariant:** the same script always produces a bit-identical run.

mod bugs;
mod coverage;
pub mod csi;
pub mod data;
pub mod kubernetes;
pub mod machines;
mod models;
mod rng;
mod run;
mod script;
mod specs;
mod world;

pub use bugs::InjectedBug;
pub use coverage::{Coverage, Occurrences};
pub use run::{RunResult, run, run_all, shrink};
pub use script::{Fault, Feature, Host, Script, ScriptAction, Step};
pub use specs::initial_objects;
pub use world::check::Violation;
