//! Applies a node's service network to the kernel: links, routes, nftables rules, replica network namespaces and the
//! DNS server.
//!
//! [`NodeDatapath`] applies a [`Plan`](gantry_netplan::Plan) to the kernel and gives each replica a network namespace;
//! [`DnsServer`] resolves the plan's names. [`LocalNetwork`] does the same for standalone containers, which have a
//! separate address pool.
//!
//! **Invariant:** applied state outlives the agent; a new agent takes over without packet loss.
//! **Invariant:** rules change in one transaction. If a packet in flight can see both the old and the new rules, either
//! leads it to an endpoint, so no new connection sees a partial update.
//! **Invariant:** everything created here is identifiable (by link and table name, route protocol or directory), and
//! [`NodeDatapath::teardown`] removes all of it.
//! Out of scope: computing the rules and DNS names (`gantry-netplan`).

mod builds;
mod config;
mod connection_counters;
mod conntrack;
mod conntrack_cleaner;
mod datapath;
mod demand;
mod dns;
mod encrypted;
mod endpoint;
mod error;
mod firewall;
mod floating;
mod flows;
mod host_ports;
mod interface;
mod inventory;
mod ipv6;
mod link_events;
mod links;
mod local;
mod mtu;
mod namespace;
mod netfilter;
mod netlink;
mod nft;
mod nft_comparison;
mod nft_netlink;
mod node;
mod overlay;
mod ping;
mod probes;
mod program;
mod reachability;
mod repair_backoff;
mod resets;
mod routes;
mod set_counters;
mod silence;
mod sockets;
mod spare_namespaces;
mod stable_addresses;
mod sysctl;
mod tcp_endpoints;
mod tunnel;
mod udp_endpoints;
mod watch;
mod wireguard;

pub use builds::load_build_rules;
pub use config::Config;
pub use connection_counters::{ConnectionCounters, ConnectionCounts, CountsByReplica};
pub use datapath::multicast::MulticastUse;
pub use datapath::{NetworkProblems, NodeDatapath, Report};
pub use demand::ConnectionDemand;
#[cfg(feature = "fuzzing")]
pub use dns::fuzzing;
pub use dns::{Broker, DnsConfig, DnsServer, Upstreams, ZoneUpdate, run_dns_broker, run_dns_process};
pub use encrypted::TunnelStatus;
pub use error::NetworkError;
pub use firewall::{BlockingRule, FirewallReport, Packet, PacketPath};
pub use floating::FloatingAnnouncer;
pub use host_ports::{RecentListeners, local_addresses};
pub use interface::{StaticAddress, set_mac_address, set_static_addresses};
pub use links::mac_of;
pub use local::{LocalAttachment, LocalConfig, LocalNetwork, LocalPort};
pub use probes::{InboundTraffic, Probe, ProbeOutcome, ProbePath, ProbeScope, Prober};
pub use sockets::{Connection, Connections, HostSocket, ListeningPorts, Transfer};
pub use tunnel::DegradedPath;
pub use watch::Drift;
pub use wireguard::run_tunnel_daemon;
