//! Datapath tests on simulated hosts. Needs root.
//!
//! `balancing` and `encryption` are separate binaries, because `tests/vm/run` selects them by name.

#[path = "../../examples/node/cluster.rs"]
mod cluster;
#[path = "../lab/mod.rs"]
mod lab;

mod datapath;
mod demand;
mod failover;
mod faults;
mod firewall;
mod flows;
mod gateways;
mod ipv6;
mod isolation;
mod local;
mod multicast;
mod names;
mod policies;
mod probes;
mod rules;
mod scale;
mod settling;
mod spare_namespaces;
mod traffic;
mod tunnels;
