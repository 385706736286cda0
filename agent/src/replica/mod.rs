//! The replicas that the cluster assigns to this node: a supervisor, one worker per replica, and the steps that prepare a container.

mod connections;
mod devices;
mod drain;
mod error;
mod image_preparer;
mod joins;
mod pod_files;
mod prepare;
mod project_files;
mod seccomp;
pub(crate) mod supervisor;
mod template;
mod traffic;
mod values;
mod volumes;
mod worker;

pub(crate) use prepare::containers;
