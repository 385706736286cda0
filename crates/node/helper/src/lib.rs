//! Helpers: confined processes that do the file work of a namespace, in a cgroup of that namespace.
//!
//! Builds, the unpacking of layers, imports, `cp` and backups read and create files of any owner, and their user decides how many and how
//! large. The agent therefore only decides what to do, and sends that to a helper as a [`Job`]. The kernel counts the helper's memory and
//! CPU time, and kills the helper instead of the agent.
//!
//! # Example
//!
//! A replica of the namespace `shop` needs a layer. The image store calls [`Helpers::run`] with a job, and with [`Grant`]s of the layer's
//! blob and of an empty directory. That creates the cgroup `work/ns-shop`, and starts `gantry worker images` in it. The process confines
//! itself to an empty root, so it can reach no other files. It asks the agent for a [worker](gantry_worker) to decompress the blob, which
//! joins the same cgroup, and replies with the digest of what it has extracted. The cgroup is removed after its last process.
//!
//! **Invariant:** after [`gantry_worker::enable`], a job runs in a helper or fails. In other processes, a thread speaks the same protocol.
//! **Invariant:** when a call returns, the helper has closed the call's grants or has exited, so it writes to them no more.
//! **Invariant:** the agent holds one message of a helper at a time, of at most [`Job::OUTPUT_BYTES_MAX`].
//!
//! Out of scope: the jobs, and the confinement, which the agent passes to [`run`].

mod call;
mod cgroups;
mod grant;
mod helper;
mod helpers;
mod job;
mod message;
mod process;
mod serve;
mod setup;

pub use call::Call;
pub use cgroups::{StepCgroup, WorkLimits};
pub use grant::{Grant, with_input, with_output};
pub use helper::{CallError, Helper};
pub use helpers::Helpers;
pub use job::{AgentLink, Handler, Job, Session};
pub use process::Process;
pub use serve::run;
pub use setup::{Kind, Setup, VisiblePath};
