//! Black-box test harness: runs the real binary on several simulated hosts on this machine.
//!
//! A [`Lab`] is a set of hosts in namespaces (`deploy/lab`); a [`Cluster`] is servers and agents running on them. Both
//! clean up on drop, including when a test fails. Apart from the history checker and the double of a hostile node, no
//! project crate is used: tests see only what a user sees, the command line and the network.
//!
//! Tests run concurrently in separate processes. Addresses, ports, `/run/gantry`, `/var/lib/gantry` and `/srv` are
//! private to a lab; any other file belongs in [`Cluster::dir`]. A test that cannot run on this machine prints one line,
//! `SKIP: reason`, to standard error and returns.

mod cluster;
mod confinement;
mod damage;
mod debian;
mod docker;
mod image;
mod inspect;
mod kubernetes;
mod lab;
mod load;
mod machine_faults;
mod netem;
mod random;
mod release;
mod remedy;
mod shared;
mod wait;

pub use cluster::{Cluster, ClusterSpec, binary, workspace_program};
pub use damage::Damage;
pub use debian::Debian;
pub use docker::{Docker, DockerCli};
pub use image::{busybox_rootfs, postgres_installation, postgres_rootfs, program_rootfs, programs_rootfs, web_rootfs};
pub use inspect::Container;
pub use kubernetes::Kubernetes;
pub use lab::{CommandOutput, Lab, Process};
pub use load::{Load, LoadStats, Stream, under_load};
pub use machine_faults::FileSystem;
pub use netem::{NetworkConditions, NetworkEmulator};
pub use random::{Random, setting};
pub use release::ReleaseKey;
pub use remedy::find_remedy;
pub use shared::SharedCluster;
pub use wait::{DEADLINE, Stopwatch, elapsed_ms, machine_ms, until, within};
