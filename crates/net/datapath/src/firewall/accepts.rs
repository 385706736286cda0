//! Decides which accept rules a table needs, and where. Performs no I/O.
//!
//! **Invariant:** an added rule follows every explicit rule of its chain. It moves if the administrator appends one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gantry_model::spec::Protocol;
use gantry_model::system_ports::KUBELET_PORT;
use gantry_netplan::VXLAN_PORT;
use ipnet::IpNet;

use super::Requirements;
use super::rule::{COMMENT_PREFIX, Family, Rule, Transport, contains};
use super::table::{Hook, ManagedPorts, Table};

/// The DNS port (RFC 1035, 4.2).
const DNS_PORT: u16 = 53;

/// Traffic that a default deny must let through.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Accept {
    pub(super) source: Option<IpNet>,
    pub(super) destination: Option<IpNet>,
    pub(super) transport: Option<Transport>,
    pub(super) port: Option<u16>,
}

/// The changes to one chain, to be made in one transaction.
#[derive(Debug)]
pub(super) struct Edit<'a> {
    pub(super) chain: &'a str,
    /// Everything that the chain has to accept.
    pub(super) wanted: BTreeSet<Accept>,
    pub(super) removed: Vec<&'a Rule>,
    /// The new rules, with their comments.
    pub(super) added: Vec<(Accept, String)>,
    /// The rule that the new ones precede, with its index after the removals. `None` appends them.
    pub(super) before: Option<(usize, &'a Rule)>,
}

impl Accept {
    /// Returns the match in the syntax of nftables.
    pub(super) fn expression(&self) -> String {
        let address = |end: &str, net: IpNet| format!("{} {end} {net}", Family::of(net.addr()).header());
        let transport = self.transport.map(|transport| match self.port {
            Some(port) => format!("{transport} dport {port}"),
            None => format!("meta l4proto {transport}"),
        });
        let parts = [
            self.source.map(|net| address("saddr", net)),
            self.destination.map(|net| address("daddr", net)),
            transport,
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    /// A rule is recognized by this comment, because the tools do not print a match as it was written.
    fn comment(&self, owner: &str) -> String {
        format!("{COMMENT_PREFIX}{} ({owner})", self.expression())
    }
}

/// Returns an edit for each chain that needs or has rules of the network `owner`.
pub(super) fn edits<'a>(
    table: &'a Table,
    requirements: &Requirements,
    managed: &ManagedPorts,
    owner: &str,
) -> Vec<Edit<'a>> {
    let mut places = BTreeMap::new();
    for hook in Hook::ALL {
        for (chain, deny) in table.default_denies(hook) {
            let (_, accepts) = places.entry(chain).or_insert((deny, BTreeSet::new()));
            accepts.extend(wanted(table, hook, requirements, managed));
        }
    }
    let mut edits = Vec::new();
    for (name, chain) in &table.chains {
        let mut edit = Edit::removing_all(table, name, owner);
        if let Some((deny, accepts)) = places.remove(name.as_str()) {
            let missing = edit.keep(&chain.rules[deny.gap], &accepts, owner);
            let is_removed = |rule: &&Rule| edit.removed.iter().any(|removed| std::ptr::eq(*removed, *rule));
            let index = deny.position - chain.rules[..deny.position].iter().filter(is_removed).count();
            edit.before = chain.rules.get(deny.position).map(|rule| (index, rule));
            edit.added = missing;
            edit.wanted = accepts;
        } else if let Some(hook) = chain.hook {
            // `ufw reload` opens the firewall for a moment. Rules that override nothing stay for when it closes again.
            let last = chain.rules.iter().rposition(|rule| !table.is_passive(rule));
            let end = &chain.rules[last.map_or(0, |index| index + 1)..];
            edit.keep(end, &wanted(table, hook, requirements, managed), owner);
        }
        if !edit.wanted.is_empty() || !edit.is_empty() {
            edits.push(edit);
        }
    }
    edits
}

impl<'a> Edit<'a> {
    /// Returns the edit that removes all rules of the network `owner` from a chain.
    pub(super) fn removing_all(table: &'a Table, chain: &'a str, owner: &str) -> Self {
        let suffix = format!(" ({owner})");
        let is_own = |rule: &&Rule| rule.is_added() && rule.comment.ends_with(&suffix);
        Self {
            chain,
            wanted: BTreeSet::new(),
            removed: table.rules(chain).iter().filter(is_own).collect(),
            added: Vec::new(),
            before: None,
        }
    }

    /// Keeps one of `rules` for each accept, and returns the accepts that have none.
    fn keep(&mut self, rules: &[Rule], accepts: &BTreeSet<Accept>, owner: &str) -> Vec<(Accept, String)> {
        let mut missing = Vec::new();
        for accept in accepts {
            let comment = accept.comment(owner);
            match rules.iter().find(|rule| rule.comment == comment) {
                Some(kept) => self.removed.retain(|rule| !std::ptr::eq(*rule, kept)),
                None => missing.push((*accept, comment)),
            }
        }
        missing
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }
}

fn wanted(table: &Table, hook: Hook, requirements: &Requirements, managed: &ManagedPorts) -> BTreeSet<Accept> {
    let mut accepts = BTreeSet::new();
    let pools = requirements.pools.iter().copied();
    for pool in pools.filter(|pool| table.has_family(Family::of(pool.addr()))) {
        let to_pool = Accept {
            destination: Some(pool),
            ..Accept::default()
        };
        let to_gateway = |transport, port| Accept {
            source: Some(pool),
            destination: Some(IpAddr::V4(requirements.gateway).into()),
            transport: Some(transport),
            port,
        };
        match hook {
            Hook::Output => accepts.extend([to_pool]),
            Hook::Input if pool.addr().is_ipv4() => {
                accepts.extend(Transport::WITH_PORTS.map(|transport| to_gateway(transport, Some(DNS_PORT))));
                if requirements.peer.is_some() {
                    // Probes from other nodes, and VXLAN inside WireGuard.
                    accepts.insert(to_gateway(Transport::Icmp, None));
                    accepts.insert(to_gateway(Transport::Udp, Some(VXLAN_PORT)));
                }
            }
            Hook::Input | Hook::Forward | Hook::Prerouting => {}
        }
    }
    if hook == Hook::Forward {
        // Whole pools would make the node a router for the other machines that use their addresses.
        let subnets = requirements.subnets.iter().copied();
        for subnet in subnets.filter(|subnet| table.has_family(Family::of(subnet.addr()))) {
            accepts.insert(Accept {
                source: Some(subnet),
                ..Accept::default()
            });
            accepts.insert(Accept {
                destination: Some(subnet),
                ..Accept::default()
            });
        }
    }
    if hook == Hook::Input && requirements.has_pods {
        let subnets = requirements.subnets.iter().copied();
        let subnets = subnets.filter(|subnet| table.has_family(Family::of(subnet.addr())));
        accepts.extend(subnets.map(|subnet| Accept {
            source: Some(subnet),
            transport: Some(Transport::Tcp),
            port: Some(KUBELET_PORT),
            ..Accept::default()
        }));
    }
    if hook == Hook::Input {
        let ports = requirements.ingress_ports.iter().copied();
        let unmanaged = ports.filter(|port| !contains(managed.ranges(Transport::Tcp), *port));
        accepts.extend(unmanaged.map(|port| Accept {
            transport: Some(Transport::Tcp),
            port: Some(port),
            ..Accept::default()
        }));
    }
    if hook == Hook::Input && table.has_family(Family::Ipv4) {
        accepts.extend(requirements.gateway_ports.iter().map(|(protocol, port)| Accept {
            source: None,
            destination: Some(IpAddr::V4(requirements.gateway).into()),
            transport: Some(match protocol {
                Protocol::Tcp => Transport::Tcp,
                Protocol::Udp => Transport::Udp,
            }),
            port: Some(*port),
        }));
    }
    accepts
}
