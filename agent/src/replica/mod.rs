//! The per-replica worker and its preparation steps.

mod connections;
mod drain;
pub(crate) mod files;
mod joins;
mod pod;
mod prepare;
mod project_files;
pub(crate) mod template;
mod traffic;
mod worker;

pub(crate) use prepare::containers;
pub(crate) use worker::{Command, Worker, WorkerExit};
