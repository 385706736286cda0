//! The replicas that the cluster assigns to this node: a supervisor, one worker per replica, and the steps that prepare a container.

mod connections;
mod drain;
pub(crate) mod files;
mod joins;
mod pod;
mod prepare;
mod project_files;
pub(crate) mod supervisor;
pub(crate) mod template;
mod traffic;
mod worker;

pub(crate) use prepare::containers;
