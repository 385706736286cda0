//! What a client can do with the cluster, whichever API it uses. gRPC, the Kubernetes API and the console all end here.
//!
//! `crate::access` has authorized the call. An operation reads a linearizable view, has `gantry_leader::admission` decide, and `commit` checks
//! the policy and stores the decision with its audit record. Other operations are forwarded to the leader or to an agent.
//!
//! **Invariant:** nothing here imports `grpc` or `kubernetes`, and neither of those imports the other (`cargo xtask tidy`).

pub mod access;
pub mod actions;
pub mod advice;
pub mod applications;
pub mod bindings;
pub mod ca;
pub mod ci;
mod commit;
pub mod conditions;
pub mod consolidation;
pub mod csi_volumes;
pub mod data;
pub mod deletion;
pub mod dynamic_admission;
mod editors;
pub mod events;
pub mod exec;
pub mod explain;
mod follow;
pub mod health;
pub mod image_removal;
pub mod image_transfer;
pub mod lists;
pub mod logs;
pub mod machines;
pub mod members;
pub mod messages;
mod multicast;
pub mod nodes;
pub mod notification_channels;
pub mod plan;
mod plan_room;
pub mod releases;
mod room;
pub mod services;
pub mod settings;
pub mod sign_in;
pub mod suspension;
pub mod tags;
mod tls_renewal;
pub mod tls_secret;
pub mod tokens;
mod users;
pub mod version;
pub mod volume_backups;
pub mod volume_clones;
pub mod volume_moves;
pub mod volume_recovery;
pub mod webhook_client;
pub mod workloads;
