//! Deterministic simulation of a whole cluster in one thread: the production cores with simulated clocks, networks,
//! disks and machines.
//!
//! Production code runs for the state machine, admission, the controller with `reconcile` and `scheduler`, leases,
//! sessions with their assignment sets and acknowledgements, and the agent's assignment set and replica lifecycles.
//! Their environment is modelled: consensus (a library in production), connections, disks, containers and the data
//! path.
//!
//! A run plays a script of client actions and faults. All faults then heal, and the cluster must converge within a
//! bounded time. Invariants are checked throughout, against the committed log. In half of the runs the clients use the Kubernetes API,
//! through the production translator. [`data`] is a scenario for the contents of volumes, [`machines`] one for machine pools,
//! and [`csi`] one for attachments.
//!
//! **Invariant:** the same script always produces a bit-identical run.

mod bugs;
pub mod csi;
pub mod data;
pub mod kubernetes;
pub mod machines;
mod rng;
mod run;
mod script;
mod specs;
mod world;

pub use bugs::InjectedBug;
pub use run::{RunResult, run, run_all, shrink};
pub use script::{Fault, Host, Script, ScriptAction, Step};
pub use specs::initial_objects;
pub use world::check::Violation;
