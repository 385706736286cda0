//! Conntrack tuning for connections that outlive their replica. The rules are in a separate table that depends only on
//! the pools, so it is unaffected by endpoint changes.
//!
//! The kernel keeps a connection's NAT entry for a while after it closes, and sends a new connection from the same
//! client port to the old target, which may have been removed. It re-evaluates NAT after an orderly close, but not
//! - after a reset by the server, for `nf_conntrack_tcp_timeout_close` (10 s), so that timeout is set to 0 for replica
//!   connections;
//! - while it waits, for up to 120 s, for the close of a connection whose server has disappeared, so further client
//!   packets get a reset, which closes the entry on the return path.
//!
//! An entry still lingers for two minutes after an orderly close. A few thousand clients per second would fill the
//! conntrack table and block all new connections, so replica connections linger for 10 s, enough for retransmissions of
//! the final packets.
//!
//! Conversely, the kernel expires a UDP flow after two idle minutes and would send the client's next packet to another
//! replica, so that timeout is extended. A single request and response expires as quickly as usual.
//!
//! The table also tracks which replicas have UDP flows, because removing such a replica requires a scan of the whole
//! conntrack table, which takes 20 ms. It does the same for recent TCP connections, which a drain also has to wait for.
//!
//! It counts the connections that this node has translated, by replica, as evidence for trials. That is always on, so that a trial knows at
//! once whether a service has clients.
//!
//! Finally, it rate-limits DNS queries so that one client cannot starve the others.
//!
//! **Invariant:** connections that do not go to a replica pool keep the host's settings.

use gantry_model::trial::CONNECTION_GAP_MAX;

use crate::addresses::any_of;
use crate::{Plan, ProbeAddresses, ipv6};

/// TCP idle timeout in seconds: the kernel default. Hosts that forward a lot often configure a shorter one, which drops
/// idle connections.
const TCP_IDLE: u32 = 432_000;
/// How long an entry lingers after an orderly close, in seconds. Matches Cilium's default.
const TCP_TIME_WAIT: u32 = 10;
/// The same for masqueraded connections: the kernel default. Another client's connection could otherwise reuse the
/// source port, and the replica would mistake it for the old connection, which it remembers for 60 s.
const TCP_TIME_WAIT_SNAT: u32 = 120;
/// Maximum DNS queries per second and client, far below the server's capacity. Excess queries are dropped before they
/// reach it.
const DNS_QUERIES_PER_SECOND: u32 = 5_000;
/// Burst size of that limit. Bursts from several clients fit into the server's queue (`gantry_datapath::DnsServer`).
const DNS_QUERY_BURST: u32 = 1_000;
/// UDP idle timeout in seconds (six hours). A finished flow occupies about 300 bytes for that long.
const UDP_IDLE: u32 = 21_600;
/// The timeouts that a UDP flow to a replica can have, ascending: of a short exchange, of a stream without this table, and with it.
pub const UDP_TIMEOUTS_S: [u32; 3] = [30, 120, UDP_IDLE];

/// Name of the set of replicas that have UDP flows, as targets or behind a stable source address. Elements last as long as the conntrack entries can.
pub const UDP_ENDPOINTS_SET: &str = "udp_endpoints";

/// Name of the set of addresses that were recently sent a SYN: endpoints by this node's load balancer, and its own replicas by anyone.
pub const TCP_ENDPOINTS_SET: &str = "tcp_endpoints";
/// How long an address stays in that set, in seconds: as long as the kernel keeps the entry of an unanswered SYN.
pub const TCP_ENDPOINT_TIMEOUT_S: u64 = 120;

/// Names of the sets that count translated TCP connections by their target: those that were opened, those that it has accepted, and those
/// that it has refused or reset.
pub const OPENED_SET: &str = "opened";
/// See [`OPENED_SET`].
pub const ACCEPTED_SET: &str = "accepted";
/// See [`OPENED_SET`].
pub const RESET_SET: &str = "reset_by";

/// Renders the whole table, replacing any existing table of that name.
#[must_use]
pub fn render_flows(plan: &Plan, table: &str) -> String {
    let replicas = any_of(&plan.replica_pools);
    let subnet = plan.gateway.subnet;
    let marker = flows_marker(plan);
    // For the route lookup, the node itself counts as unroutable, like a removed replica.
    let gateway = plan.gateway.address;
    // Its periodic queries would keep changing the set of DNS clients.
    let probe_client = ProbeAddresses::of(subnet).client;
    let text = format!(
        "add table ip {table}\n\
         delete table ip {table}\n\
         add table ip {table}\n\
         add chain ip {table} {marker}\n\
         add ct timeout ip {table} brief {{ protocol tcp; l3proto ip; policy = {{ established : {TCP_IDLE}, time_wait : {TCP_TIME_WAIT}, close : 0 }}; }}\n\
         add ct timeout ip {table} hidden {{ protocol tcp; l3proto ip; policy = {{ established : {TCP_IDLE}, time_wait : {TCP_TIME_WAIT_SNAT}, close : 0 }}; }}\n\
         add ct timeout ip {table} long {{ protocol udp; l3proto ip; policy = {{ unreplied : 30, replied : {UDP_IDLE} }}; }}\n\
         add chain ip {table} post {{ type filter hook postrouting priority 110; policy accept; }}\n\
         add rule ip {table} post ct state new ct status & snat == 0 meta l4proto tcp ip daddr {replicas} ct timeout set \"brief\"\n\
         add rule ip {table} post ct state new ct status snat meta l4proto tcp ip daddr {replicas} fib saddr type local ct timeout set \"hidden\"\n\
         add rule ip {table} post ct state new ct status snat meta l4proto tcp ip daddr {subnet} fib saddr type != local ct timeout set \"brief\"\n\
         add rule ip {table} post ct state new ct status dnat meta l4proto udp ip daddr {replicas} ct timeout set \"long\"\n\
         add set ip {table} {UDP_ENDPOINTS_SET} {{ type ipv4_addr; size 65535; flags dynamic,timeout; timeout {UDP_IDLE}s; }}\n\
         add rule ip {table} post ct direction original ct status dnat meta l4proto udp ip daddr {replicas} update @{UDP_ENDPOINTS_SET} {{ ip daddr }}\n\
         add rule ip {table} post meta l4proto udp ct status snat ct original ip saddr {replicas} ct reply ip saddr {subnet} update @{UDP_ENDPOINTS_SET} {{ ct original ip saddr }}\n\
         add set ip {table} {TCP_ENDPOINTS_SET} {{ type ipv4_addr; flags dynamic,timeout; timeout {TCP_ENDPOINT_TIMEOUT_S}s; }}\n\
         add rule ip {table} post ct state new ct status dnat meta l4proto tcp update @{TCP_ENDPOINTS_SET} {{ ip daddr }}\n\
         add rule ip {table} post tcp flags & (syn | ack) == syn ip daddr {subnet} update @{TCP_ENDPOINTS_SET} {{ ip daddr }}\n\
         add set ip {table} dns_clients {{ type ipv4_addr; size 65535; flags dynamic,timeout; timeout 10s; }}\n\
         add chain ip {table} names {{ type filter hook input priority -20; policy accept; }}\n\
         add rule ip {table} names ip daddr {gateway} udp dport 53 ip saddr != {probe_client} update @dns_clients {{ ip saddr limit rate over {DNS_QUERIES_PER_SECOND}/second burst {DNS_QUERY_BURST} packets }} drop\n\
         add chain ip {table} unroutable {{ type filter hook prerouting priority -90; policy accept; }}\n\
         add rule ip {table} unroutable ip daddr {subnet} ip daddr != {gateway} tcp flags & (syn | rst) == 0 fib daddr oif missing reject with tcp reset\n"
    );
    let text = text + &render_counters(table);
    if plan.has_ipv6() {
        format!("{text}{}", ipv6::translate(&text))
    } else {
        text
    }
}

/// Renders the counters of connections.
///
/// A reset counts only with the flag ACK, which it has if it refuses a connection or if the program aborts one. A reset without it answers
/// data that arrives after an orderly close, such as the last message of a TLS client.
fn render_counters(table: &str) -> String {
    let timeout_s = CONNECTION_GAP_MAX.to_std().as_secs();
    let declare =
        |set| format!("add set ip {table} {set} {{ type ipv4_addr; flags dynamic,timeout; timeout {timeout_s}s; }}\n");
    let sets = [OPENED_SET, ACCEPTED_SET, RESET_SET].map(declare).concat();
    let reply = "ct direction reply ct status dnat";
    format!(
        "{sets}\
         add rule ip {table} post tcp flags & (syn | ack) == syn ct status dnat update @{OPENED_SET} {{ ip daddr counter }}\n\
         add rule ip {table} unroutable tcp flags & (syn | ack) == syn | ack {reply} update @{ACCEPTED_SET} {{ ip saddr counter }}\n\
         add rule ip {table} unroutable tcp flags & (rst | ack) == rst | ack {reply} update @{RESET_SET} {{ ip saddr counter }}\n"
    )
}

/// Returns the name of an empty marker chain whose presence shows that the table matches this plan.
#[must_use]
pub fn flows_marker(plan: &Plan) -> String {
    let families = if plan.has_ipv6() { "both" } else { "ipv4" };
    let pools: Vec<String> = plan.replica_pools.iter().map(ToString::to_string).collect();
    let name = format!("v12_{}_{}_{families}", pools.join("_"), plan.gateway.subnet);
    name.replace(['.', '/'], "_")
}
