//! The rules that carry connections across `nft flush ruleset`, with which many firewalls are reloaded. They are in a table
//! that the flush skips.
//!
//! Conntrack entries survive a flush, but the kernel stops applying them once no rule needs conntrack and no NAT chain exists. A
//! packet to a published port then reaches the node itself, which responds with a reset. This table keeps both in use, and
//! repeats the rules that an established connection needs in a tunnel, and the [`TunnelFilter`].
//!
//! Until the other tables are restored, a new connection that needs translation is dropped rather than refused, so that the
//! client retransmits. So is every new connection of a replica that the service table has not checked, which keeps networks and
//! policies in force. Only DNS queries pass. Standalone containers on the default network also still reach each other.
//!
//! **Invariant:** while the other tables exist, this one changes the fate of no packet.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::net::Ipv4Net;

use crate::addresses::any_of;
use crate::rules::{CLOSED, IS_CHECKED};
use crate::tunnel::MarkRules;
use crate::{HAS_SOCKET, Key, Plan, Ruleset, SOURCE_CHECK_HOOK, TunnelFilter, ipv6};

/// The names of the sets of published ports, with the family of each.
const PORT_SETS: [(&str, &str); 2] = [("published", "ipv4"), ("published_ipv6", "ipv6")];

/// Matches the packet that opens a connection.
const FIRST_PACKET: &str = "ct state new ct status & confirmed == 0";

/// Match packets from and to the default network of standalone containers. The kind excludes a host's link with a similar name.
const FROM_STANDALONE: &str = "meta nfproto ipv4 iifname \"gl*\" meta iifkind \"veth\"";
const TO_STANDALONE: &str = "meta nfproto ipv4 oifname \"gl*\" meta oifkind \"veth\"";

/// The contents of the anchor table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnchorRules {
    /// The name, the hook and the rules of each chain.
    chains: Vec<(&'static str, &'static str, Vec<String>)>,
    /// The elements of [`PORT_SETS`].
    ports: [BTreeSet<Key>; 2],
    filter: Option<Arc<TunnelFilter>>,
}

impl AnchorRules {
    /// Returns the rules for a plan. `tunnel_link` is the name of the VXLAN link. `filter` is `None` until the node has chosen its
    /// transports.
    #[must_use]
    pub fn of(plan: &Plan, tunnel_link: &str, filter: Option<Arc<TunnelFilter>>) -> Self {
        let pools = any_of(&plan.replica_pools);
        let in_each_family = |rule: String| {
            let translated = plan.has_ipv6().then(|| ipv6::translate(&rule));
            std::iter::once(rule).chain(translated).collect()
        };
        let marks = MarkRules::new(plan, tunnel_link);
        let zone = format!("iifname \"{tunnel_link}\" ip saddr != {pools} ct original zone set @ll,72,16");
        // The service table has masqueraded such a packet, which no later NAT chain sees.
        let untranslated = format!("ip saddr {} ip daddr != {pools} drop", plan.gateway.subnet);
        let unpublished = PORT_SETS.map(|(set, family)| {
            format!("ct state new iifname != \"lo\" meta nfproto {family} meta l4proto . th dport @{set} goto wait")
        });
        let families = ["ipv4"].into_iter().chain(plan.has_ipv6().then_some("ipv6"));
        let from_replicas: Vec<String> = families
            .map(|family| format!("{FIRST_PACKET} meta nfproto {family} iifname \"gv*\" goto unchecked"))
            .collect();
        let to_replicas: Vec<String> = in_each_family(format!("{FIRST_PACKET} ip daddr {pools} goto unchecked"));
        let dns = format!(
            "ip daddr {} meta l4proto {{ tcp, udp }} th dport 53 accept",
            plan.gateway.address
        );
        Self {
            chains: vec![
                ("fragments", SOURCE_CHECK_HOOK, drop_forged_fragments()),
                (
                    "zones",
                    "type filter hook prerouting priority -300",
                    in_each_family(zone),
                ),
                (
                    "back",
                    "type filter hook prerouting priority -150",
                    marks.replies.clone(),
                ),
                ("back_from_here", "type route hook output priority -150", marks.replies),
                ("there", "type filter hook prerouting priority -90", marks.requests),
                ("wrap", "type filter hook postrouting priority 110", marks.clear),
                (
                    "post_nat",
                    "type nat hook postrouting priority 101",
                    in_each_family(untranslated),
                ),
                ("in", "type filter hook input priority -9", unpublished.into()),
                (
                    "isolate_in",
                    "type filter hook input priority -9",
                    [vec![dns], from_replicas.clone(), standalone_input()].concat(),
                ),
                (
                    "isolate_forward",
                    "type filter hook forward priority -9",
                    [standalone_forward(), from_replicas, to_replicas].concat(),
                ),
            ],
            ports: [&plan.ruleset, &plan.ruleset_ipv6].map(|ruleset| published_ports(plan, ruleset)),
            filter,
        }
    }

    /// Returns the rules for a node that has only the network of standalone containers. None requires the label of checked
    /// connections, since there is no service table to set it.
    #[must_use]
    pub fn standalone(pool: Ipv4Net) -> Self {
        let untranslated = format!("ip saddr {pool} ip daddr != {pool} drop");
        Self {
            chains: vec![
                ("post_nat", "type nat hook postrouting priority 101", vec![untranslated]),
                (
                    "isolate_forward",
                    "type filter hook forward priority -9",
                    vec![drop_unpublished()],
                ),
            ],
            ports: [BTreeSet::new(), BTreeSet::new()],
            filter: None,
        }
    }

    /// Renders the transaction that changes the table from `before`, or replaces it if its contents are unknown.
    #[must_use]
    pub fn render(&self, table: &str, before: Option<&Self>) -> String {
        let mut commands = Vec::new();
        let qualified = format!("inet {table}");
        let has_same_chains =
            |before: &&Self| before.chains == self.chains && before.filter.is_some() == self.filter.is_some();
        if let Some(before) = before.filter(has_same_chains) {
            commands.extend(PORT_SETS.map(|(set, _)| format!("flush set inet {table} {set}")));
            let changed = self.filter.as_ref().filter(|_| before.filter != self.filter);
            commands.extend(changed.map(|filter| filter.render_update(&qualified)));
        } else {
            let add = format!("add table inet {table} {{ flags owner; }}");
            commands.extend([add.clone(), format!("delete table inet {table}"), add]);
            for (set, _) in PORT_SETS {
                commands.push(format!(
                    "add set inet {table} {set} {{ type inet_proto . inet_service; }}"
                ));
            }
            commands.push(format!("add chain inet {table} wait"));
            commands.push(format!("add rule inet {table} wait {HAS_SOCKET} accept"));
            commands.push(format!("add rule inet {table} wait drop"));
            commands.push(format!("add chain inet {table} unchecked"));
            commands.push(format!("add rule inet {table} unchecked {IS_CHECKED} accept"));
            commands.push(format!("add rule inet {table} unchecked drop"));
            for (chain, hook, rules) in &self.chains {
                commands.push(format!("add chain inet {table} {chain} {{ {hook}; }}"));
                commands.extend(rules.iter().map(|rule| format!("add rule inet {table} {chain} {rule}")));
            }
            commands.extend(self.filter.as_ref().map(|filter| filter.render(&qualified)));
        }
        for ((set, _), ports) in PORT_SETS.iter().zip(&self.ports).filter(|(_, ports)| !ports.is_empty()) {
            let elements: Vec<String> = ports.iter().map(Key::to_string).collect();
            commands.push(format!("add element inet {table} {set} {{ {} }}", elements.join(", ")));
        }
        commands.join("\n") + "\n"
    }
}

/// Returns the rules that keep a container's forged fragments out of the datagrams of other nodes, which the tunnel trusts. They skip
/// whole packets, which would pay for a second lookup.
fn drop_forged_fragments() -> Vec<String> {
    let rule = |link| format!("ip frag-off & 0x3fff != 0 {link} fib saddr . iif oif missing drop");
    vec![rule("iifname \"gv*\""), rule(FROM_STANDALONE)]
}

/// Returns the rules that keep standalone containers from the node's control ports.
fn standalone_input() -> Vec<String> {
    vec![
        format!("{FIRST_PACKET} {FROM_STANDALONE} meta l4proto {{ tcp, udp }} th dport 53 accept"),
        format!("{FIRST_PACKET} {FROM_STANDALONE} goto unchecked"),
    ]
}

/// Returns the rules between standalone containers and other hosts. The first repeats the rule of their own table that admits only
/// published ports, since that table may be restored after the service table.
fn standalone_forward() -> Vec<String> {
    vec![
        drop_unpublished(),
        format!("{FIRST_PACKET} {FROM_STANDALONE} oifname != \"gl*\" goto unchecked"),
    ]
}

/// Returns the rule that lets other hosts reach standalone containers only through published ports.
fn drop_unpublished() -> String {
    format!("{FIRST_PACKET} {TO_STANDALONE} iifname != \"gl*\" ct status & dnat == 0 drop")
}

/// Returns the ports that are published on every address and that no host program has. Ports without a ready replica are
/// included, so that the result does not follow the endpoints.
fn published_ports(plan: &Plan, ruleset: &Ruleset) -> BTreeSet<Key> {
    let closed = ruleset.sets.get(CLOSED).into_iter().flat_map(|set| set.elements.keys());
    let mut ports: BTreeSet<Key> = ruleset.lb_table.ports().chain(closed.copied()).collect();
    for listener in &plan.host_listeners {
        ports.remove(&Key::Port(listener.protocol, listener.address.port()));
    }
    ports
}
