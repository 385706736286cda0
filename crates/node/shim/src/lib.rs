//! The shim: a small static process that starts and supervises one container, so that the container, its output and its
//! exit status do not depend on the agent.
//!
//! The shim receives a [`plan::Task`] over the socket on its stdin and responds once. It then runs as a daemon that
//! owns the container's standard streams, serves [`wire`] requests on a socket in the bundle, and writes the exit
//! record. Alternatively it only starts the container and exits, as an OCI runtime does.
//!
//! **Invariant:** the shim is always single-threaded; all code after a clone relies on that.
//! **Invariant:** the exit record is on disk before any client is notified of the exit.
//! **Invariant:** a path that an image or volume can influence is only resolved inside the container's root.
//! Out of scope: policy. `gantry-runtime` chooses the capabilities, seccomp filter and mounts.

mod cgroups;
mod channel;
mod container;
mod copy_up;
mod daemon;
mod devices;
mod exec;
mod failure;
mod filesystem;
mod forward;
mod hooks;
mod identity;
mod launch;
mod lease;
mod log;
mod mount_point;
mod mounts;
mod namespaces;
mod output;
pub mod plan;
mod pod_log;
mod process;
mod program;
mod reaper;
mod record;
mod stdio;
mod task;
pub mod users;
pub mod wire;

pub use channel::start_held;
pub use copy_up::populate;
pub use failure::Failure;
pub use launch::run;
pub use lease::{LeaseRecord, since_boot_ms};
pub use log::{Rotation, Stream, format_timestamp};
pub use reaper::PAUSE_PROGRAM;
pub use record::{
    EXIT_FILE, ExitRecord, SHIM_LOG_FILE, SOCKET_FILE, START_SOCKET_FILE, STATE_FILE, StateRecord, start_ticks,
};
