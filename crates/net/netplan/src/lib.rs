//! One node's service network as data: the desired state of its kernel and DNS server, and the difference between two
//! such states.
//!
//! [`NodeNetwork`] collects the agent's assignments, [`NodeNetwork::plan`] turns them into a [`Plan`], and [`diff`]
//! compares two plans. [`NodeNetwork::plan_after`] builds a plan incrementally, sharing unchanged parts with the
//! previous one.
//!
//! **Invariant:** the same assignments produce a byte-identical plan, regardless of their order.
//!
//! **Invariant:** a change contains only what differs. Its cost depends on the size of the change, not of the cluster.
//!
//! Out of scope: netlink, processes, sockets and clocks (`gantry-datapath`), and address allocation (the leader).

mod address_counts;
mod addresses;
mod anchor;
mod balance;
mod builds;
mod demand;
mod diff;
pub mod floating;
mod flows;
mod gateways;
mod host;
mod incremental;
mod ipv6;
mod isolation;
mod key;
mod link_local;
mod mtu;
mod namespaces;
mod negotiation;
mod network;
mod plan;
mod policy;
mod probes;
mod render;
mod resets;
mod rules;
mod ruleset;
mod stable;
mod stale;
mod table;
mod traffic;
mod transport;
mod tunnel;
mod tunnel_filter;
mod warning;
mod zone;

pub use anchor::AnchorRules;
pub use balance::{LbAlgorithm, LbChain, LbEntry, LbTable, MatchKey, Target};
pub use builds::{BUILD_TABLE, render_build_rules};
pub use demand::{
    ARRIVALS_SET, Attempt, ClientKind, DemandPlan, HELD_LABEL, LocalClients, METER_TIMEOUT_S, QUEUED_LABEL, as_ipv4,
};
pub use diff::{Change, Transaction, diff};
pub use flows::{
    ACCEPTED_SET, OPENED_SET, RESET_SET, TCP_ENDPOINT_TIMEOUT_S, TCP_ENDPOINTS_SET, UDP_ENDPOINTS_SET, UDP_TIMEOUTS_S,
    flows_marker, render_flows,
};
pub use host::{AddressFamilies, HAS_SOCKET, Host, HostListener};
pub use ipv6::{ipv6_equivalent, mapped_ipv6, mapped_ipv6_net, unmapped_ipv4};
pub use isolation::ISOLATION_CHAIN;
pub use key::Key;
pub use mtu::MtuSearch;
pub use negotiation::{EncryptionStep, PeerDecision, PeerState};
pub use network::{Gateway, LocalDomain, LocalReplica, NodeNetwork, Peer, dns_servers};
pub use plan::{Plan, ReplicaInterface};
pub use probes::ProbeAddresses;
pub use render::{render_allow_lists, render_commands, render_ipv6, render_known_clients, render_nft};
pub use resets::{LOSS_GRACE, ResetAction, ResetFilter, ResetSchedule};
pub use rules::{DOCKER_DNS_ADDRESS, RESET_LABEL, SOURCE_CHECK_HOOK};
pub use ruleset::{Chain, Command, Rule, Ruleset, Set, SetKind};
pub use stale::StaleFlows;
pub use transport::{PeerPath, PeerTransport};
pub use tunnel::{TunnelEnd, TunnelLinks, VXLAN_PORT, VXLAN_VNI, render_tunnels, render_tunnels_ipv6};
pub use tunnel_filter::{ENCRYPTED_NODES_SET, PLAIN_QUERY_ID, TunnelFilter};
pub use warning::Warning;
pub use zone::{
    AddressOwner, AddressOwners, Client, HostEntry, OwnServers, SrvTarget, Zone, ZoneDelta, ZoneEntry, ZoneRecord,
    ZoneReplica, ZoneService,
};
