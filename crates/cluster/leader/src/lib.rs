//! The leader's logic, as state machines without clocks, threads or sockets.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | turns API requests into transactions |
//! | `advice` | recommends reservations from usage |
//! | `controller` | reconciles the stored state, one transaction at a time |
//! | `tasks` | autoscaling, rebalancing, machine pools, image pulls, ACME certificates, garbage collection and the rotation of tunnel keys |
//! | `follow` | updates the services that follow a tag, and rolls back failed updates |
//! | `volumes`, `volume_moves` | back up, delete, move and restore volumes, and keep their standby copies |
//! | `attachments` | gives CSI volumes to nodes, and takes them back |
//! | `nodes`, `session` | node liveness, registration and status reports |
//! | `dispatch` | computes node assignments and tracks acknowledgements |
//! | `watchers` | tracks what the clients that watch endpoints have been sent |
//! | `catalog`, `image_access` | record image locations, tags and removals, and who may use an image |
//! | `image_nodes` | chooses the nodes that build, import and store images |
//!
//! `control-plane` drives it with Raft, gRPC and a real clock; the simulator drives the same code with seeded fakes.
//!
//! **Invariant:** nothing here blocks, and anything that must survive a failover is also stored.
//! Out of scope: planning a service (`reconcile`), placement (`scheduler`), consensus.

pub mod admission;
pub mod advice;
pub mod attachments;
pub mod builds;
pub mod catalog;
mod client_counts;
pub mod clocks;
mod controller;
pub mod dispatch;
pub mod follow;
pub mod image_access;
pub mod image_nodes;
mod metric_source;
mod nodes;
pub mod refused_nodes;
mod session;
pub mod signatures;
pub mod tasks;
mod volume_moves;
pub mod volumes;
pub mod watchers;
mod writes;

pub use client_counts::ClientCounts;
pub use clocks::Clocks;
pub use controller::{Controller, OutcomeUnknown, TermStatus, VolatileState};
pub use metric_source::{NoMetricSource, metric_source};
pub use nodes::{
    Leases, NodeInfo, Report, Withdrawal, concealed_message, duplicate, is_valid_name, promotion_event, register,
    register_all, report, rerun_warning,
};
pub use session::{Session, SessionUpdate};
pub use tasks::autoscale::{AUTOSCALE_INTERVAL, MetricSample};
pub use tasks::tunnel_keys::rotate_tunnels;
pub use volume_moves::suspend_volumes;
pub use writes::record_once;
