//! The control plane: the server process and the leader's tasks.
//!
//! A thin driver of the pure crates. `grpc` and `kubernetes` translate the requests of clients into `operations`, `session` serves the
//! agents, and `leader_tasks` runs the leader's controller; the `leader` crate decides what they write and send. All writes go through
//! `raft`, and all components follow its change feed.
//!
//! From the bottom up: `audit`, `current_call`, `lookup`, `leader_state` and `context`; `watch_engine`; `access`; the writes that several
//! services share (`identities`, `node_images`, `volume_backups`); `registry` and `leader_tasks`; `session`; `admission`; `operations`; `grpc` and
//! `kubernetes`; `collectors` and `notifier`; `server`.
//!
//! **Invariant:** state that must survive a failover is never held only in memory.
//!
//! Out of scope: decision logic (layer 1) and agent code. Server and agent share only `proto/`.

mod access;
mod accounts;
mod address;
mod admission;
mod agent_client;
mod agreement;
mod audit;
pub mod backup;
mod clocks;
mod collectors;
mod confidential;
mod config;
mod console;
mod console_session;
mod context;
mod current_call;
mod docker;
mod enrollment;
mod grpc;
mod http;
mod identities;
mod image_resolver;
mod init;
mod join;
mod keys;
mod kubernetes;
mod leader_state;
mod leader_tasks;
mod leadership;
mod lookup;
mod memory;
mod metrics;
mod node_images;
mod node_volumes;
mod notifications;
mod notifier;
mod operations;
mod peer;
mod recovery;
mod registry;
mod renewal;
mod repairs;
mod replica_connection;
mod restore;
mod retries;
mod reverse_tunnel;
mod revocation;
mod server;
mod session;
mod volume_backups;
mod watch_engine;
mod webhook_client;

pub use config::{InitConfig, JoinConfig, SERVER_PORT, ServerConfig};
pub use grpc::run_manifest_trial_if_invoked;
pub use init::{InitReport, identity_dir, init};
pub use keys::{export_identity, unlock};
pub use restore::restore;
pub use server::run;
