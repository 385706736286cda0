//! Decides who gets addresses, ports and hostnames, and which networks, pools and network policies may exist.

pub mod addresses;
pub mod frontends;
pub mod hosts;
pub(super) mod network_policies;
pub mod networks;
pub mod pools;
pub(super) mod port_handover;
