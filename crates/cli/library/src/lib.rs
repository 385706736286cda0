//! The client commands of `gantry`, which build without a container runtime, a database or Linux-only crates.
//!
//! A module of `commands` defines the arguments of one command group and prints its results. What several commands do, such as
//! resolving a name, building an image or deploying a project, is in `workflows`.
//!
//! **Invariant:** no command imports another (`cargo xtask tidy`).
//!
//! **Invariant:** stdout carries only results. Progress, warnings and errors go to stderr.
//!
//! **Invariant:** the CLI makes no decisions that belong to the cluster.
//!
//! Out of scope: the daemons, and the commands that open a server's data directory (`gantry-cli`).

pub mod address;
mod args;
mod commands;
mod complete;
mod failure;
mod filter;
mod input;
mod interrupt;
pub mod output;
mod platform;
pub mod prompt;
mod temporary;
mod terminal;
mod unsupported_flags;
mod value_error;
mod values;
mod workflows;

pub use args::Global;
pub use commands::cluster::Command as ClusterCommand;
pub use commands::container::run::EXIT_NOT_RUN;
pub use commands::{Command, run, run_cluster};
pub use failure::{Failure, Outcome, file_error};
pub use terminal::stderr_is_tty;
pub use value_error::ValueError;
pub use values::userns;
pub use workflows::provision::init::{SshArgs, init_over_ssh};
pub use workflows::volumes::short_id;
