//! Container supervision as pure state machines: events in, actions out.
//!
//! [`ContainerMachine`] supervises one container of any kind, as directed by a [`ContainerPolicy`]. [`Machine`] combines
//! the containers of a replica: it orders their starts and stops, and derives the replica's status. The agent and the
//! simulator execute the actions and feed their results back as events. Both machines are plain data, persisted at every
//! transition and resumed after an agent restart.
//!
//! **Invariant:** the reported phase never decreases, and `Observed::sequence` increases with each report.
//! **Invariant:** once the leader has requested a stop, no container of the replica is started again.
//! **Invariant:** a terminal phase is reported only after the replica's network and rootfs are released, so its address
//! is free.
//! Out of scope: clocks, processes, files, sockets, image pulls, and traffic routing (decided by the leader).

mod checks;
mod container;
mod health;
mod membership;
mod policy;
mod replica;
mod restart;
mod set;

pub use checks::{Check, CheckKind};
pub use container::{
    Attempt, ContainerAction, ContainerEvent, ContainerMachine, EXIT_UNKNOWN, Ending, Failure, HookKind, KILL_AGAIN,
    Operation, PREPARE_ATTEMPTS_MAX, PREPARE_RETRY, RecoveredContainer, Stage, StopCause, StopOptions,
};
pub use membership::{CommandError, CommandKind, MemberCommand, MemberEvent};
pub use policy::{ContainerPolicy, Member, Policy, Role};
pub use replica::{
    ANY_PORT, Action, Event, LISTEN_TIMEOUT, ListenPhase, Machine, PortWait, PortWarning, REMOVE_RETRY, Size, State,
    Termination, list_ports,
};
pub use restart::BACKOFF_RESET_AFTER;
pub use set::{AssignmentSet, Delta, DeltaMismatch, Update};
