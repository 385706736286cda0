//! The control plane: the server process and the leader's tasks.
//!
//! A thin driver of the pure crates: the `leader` crate decides what the server writes and sends. All writes go through `raft`, and all
//! components follow its change feed. Each module imports only those that follow it in this table:
//!
//! | Module | Purpose |
//! |---|---|
//! | `server` | The process: starts everything else, and the leader's tasks when it is elected |
//! | `api` | Translates gRPC, the Kubernetes API, the Docker API and the console into operations |
//! | `operations` | What a client can do, whichever API it uses, with webhooks and admission policies |
//! | `session` | The streams from the agents |
//! | `leader_tasks` | The controller, and the other work of one term |
//! | `signatures` | Finds and verifies the signatures that images need |
//! | `registry` | The built-in image registry |
//! | `membership` | Creates and joins a cluster; certificates, keys, and the transport between servers |
//! | `access` | Authenticates, authorizes and audits every request |
//! | `recovery` | Backups of the state, repairs of a server, and the work after a restore |
//! | `agents` | The calls to the agents |
//! | `oidc` | The calls to OpenID Connect providers, and the verification of their tokens |
//! | `runner` | Wakes the leader's tasks, retries them, and survives their panics |
//! | `context` | What all of them share: the state, the current call, the leader's term, and watches |
//!
//! **Invariant:** state that must survive a failover is never held only in memory.
//!
//! Out of scope: decision logic (layer 1) and agent code. Server and agent share only `proto/`.

mod access;
mod agents;
mod api;
mod context;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod leader_tasks;
mod membership;
mod oidc;
mod operations;
mod recovery;
mod registry;
mod runner;
mod server;
mod session;
mod signatures;

pub use api::grpc::run_manifest_trial_if_invoked;
pub use gantry_leader::tasks::machines::Pool as MachinePool;
pub use membership::config::{InitConfig, JoinConfig, SERVER_PORT, ServerConfig};
pub use membership::init::{InitReport, identity_dir, init};
pub use membership::keys::{export_identity, unlock};
pub use membership::restore::restore;
pub use recovery::backup;
pub use server::run;
