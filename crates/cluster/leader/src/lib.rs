//! The leader's logic, as state machines without clocks, threads or sockets.
//!
//! | module | responsibility |
//! |---|---|
//! | `account_token` | signs and verifies the tokens of service accounts |
//! | `admission` | turns API requests into transactions |
//! | `catalog` | records image locations, tags and removals |
//! | `controller` | reconciles the stored state, one transaction at a time |
//! | `autoscale` | scales services by load |
//! | `rebalance` | moves replicas to new nodes |
//! | `moves` | moves and restores volumes, and keeps their standby copies |
//! | `backups` | schedules the backups of volumes |
//! | `rotation` | rotates the nodes' tunnel keys |
//! | `dispatch` | computes node assignments and tracks acknowledgements |
//! | `watchers` | tracks what the clients that watch endpoints have been sent |
//! | `session`, `lease`, `register`, `report` | node liveness, registration and status reports |
//!
//! `control-plane` drives it with Raft, gRPC and a real clock; the simulator drives the same code with seeded fakes.
//!
//! **Invariant:** nothing here blocks, and anything that must survive a failover is also stored.
//! Out of scope: planning a service (`reconcile`), placement (`scheduler`), consensus.

pub mod account_token;
pub mod admission;
mod autoscale;
pub mod backups;
pub mod catalog;
mod controller;
mod declared;
pub mod dispatch;
pub mod duplicate;
pub mod image_access;
mod lease;
mod moves;
mod operations;
mod rebalance;
pub mod refused_nodes;
mod register;
mod report;
pub mod retention;
mod rotation;
mod session;
mod static_addresses;
pub mod watchers;
mod work;

pub use autoscale::{AUTOSCALE_INTERVAL, MetricSample};
pub use controller::{Clocks, Controller, EVENT_QUARANTINED, OutcomeUnknown, TermStatus, VolatileState};
pub use declared::record_once;
pub use lease::Leases;
pub use moves::suspend_volumes;
pub use register::{NodeInfo, is_valid_name, register, register_all};
pub use report::{Report, report};
pub use rotation::rotate_tunnels;
pub use session::{Session, SessionUpdate};
