//! Selects the UDP conntrack entries that a change of the rules makes stale.
//!
//! NAT rules see only the first packet of a flow. A UDP client with a fixed source port refreshes its entry with every packet, so
//! an entry that predates a rule would bypass that rule for as long as the client keeps sending.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::spec::Protocol;

use crate::{HostListener, Key, Plan, mapped_ipv6, unmapped_ipv4};

/// A filter for stale UDP conntrack entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaleFlows {
    /// Published UDP ports whose destination changed.
    pub ports: BTreeSet<u16>,
    /// Virtual IPs that gained a rule.
    pub vips: BTreeSet<IpAddr>,
    /// Current targets of `ports`. Flows that already reach one are kept.
    pub targets: BTreeSet<Ipv4Addr>,
}

impl StaleFlows {
    /// Returns the filter for installing all rules of `plan`, when the previous rules are unknown.
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        let mut stale = Self::default();
        for ruleset in [&plan.ruleset, &plan.ruleset_ipv6] {
            ruleset.lb_table.iter().for_each(|(key, _)| stale.add(key));
        }
        stale.targets = plan.endpoints();
        stale
    }

    /// Returns the filter for the change from `old` to `new`.
    pub(crate) fn between(old: &Plan, new: &Plan) -> Self {
        let mut stale = Self::of_listeners(&old.host_listeners, &new.host_listeners);
        for (before, after) in [(&old.ruleset, &new.ruleset), (&old.ruleset_ipv6, &new.ruleset_ipv6)] {
            for key in after.lb_table.rerouted_since(&before.lb_table) {
                // Without a rule, packets to these ranges are refused, and refused packets leave no entry.
                if let Key::Address(vip) | Key::AddressPort(IpAddr::V4(vip), ..) = key
                    && new.vip_ranges.iter().any(|range| range.contains(vip))
                {
                    continue;
                }
                stale.add(key);
                if let Some(entry) = udp_port(key).and(after.lb_table.get(key)) {
                    stale.targets.extend(&entry.targets);
                }
            }
        }
        stale
    }

    /// Returns the filter for ports that pass between a host program and a container.
    #[must_use]
    pub fn of_listeners(old: &BTreeSet<HostListener>, new: &BTreeSet<HostListener>) -> Self {
        let changed = old.symmetric_difference(new);
        let udp = changed.filter(|listener| listener.protocol == Protocol::Udp);
        Self {
            ports: udp.map(|listener| listener.address.port()).collect(),
            ..Self::default()
        }
    }

    fn add(&mut self, key: Key) {
        match key {
            Key::Address(vip) => self.vips.extend([IpAddr::V4(vip), IpAddr::V6(mapped_ipv6(vip))]),
            Key::Ipv6(vip) => self.vips.extend([IpAddr::V6(vip)]),
            Key::Port(..) | Key::AddressPort(..) | Key::LinkPort(..) | Key::Pair(..) | Key::Mapping(..) => {
                self.ports.extend(udp_port(key))
            }
        }
    }

    /// Returns whether no entry can match.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.vips.is_empty()
    }

    /// Returns whether the entry of a flow to `destination`, which expects replies from `reply_address`, is stale. `is_local` reports
    /// whether an address belongs to this node.
    pub fn matches(&self, destination: SocketAddr, reply_address: IpAddr, is_local: impl Fn(IpAddr) -> bool) -> bool {
        if self.vips.contains(&destination.ip()) {
            return reply_address == destination.ip();
        }
        let target = match reply_address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => unmapped_ipv4(address),
        };
        self.ports.contains(&destination.port())
            && is_local(destination.ip())
            && !target.is_some_and(|target| self.targets.contains(&target))
    }
}

fn udp_port(key: Key) -> Option<u16> {
    match key {
        Key::Port(protocol, port) | Key::AddressPort(_, protocol, port) | Key::LinkPort(_, protocol, port) => {
            (protocol == Protocol::Udp).then_some(port)
        }
        Key::Address(_) | Key::Ipv6(_) | Key::Pair(..) | Key::Mapping(..) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flows_that_bypass_current_rules_are_stale() {
        let stale = StaleFlows {
            ports: [514].into(),
            vips: [IpAddr::from([172, 28, 0, 10])].into(),
            targets: [Ipv4Addr::new(10, 128, 1, 2)].into(),
        };
        let is_local = |address: IpAddr| ["192.0.2.1", "fd00::1"].contains(&address.to_string().as_str());
        for (destination, reply_address, expected) in [
            ("192.0.2.1:514", "192.0.2.1", true),
            ("192.0.2.1:514", "10.128.1.9", true),
            ("192.0.2.1:514", "10.128.1.2", false),
            ("192.0.2.1:515", "192.0.2.1", false),
            ("192.0.2.7:514", "192.0.2.7", false),
            ("[fd00::1]:514", "fd00::1", true),
            ("[fd00::1]:514", "fd67:616e:7472:7900::a80:102", false),
            ("172.28.0.10:53", "172.28.0.10", true),
            ("172.28.0.10:53", "10.128.1.9", false),
        ] {
            let to = destination.parse().expect("valid");
            let from = reply_address.parse().expect("valid");
            assert_eq!(
                stale.matches(to, from, is_local),
                expected,
                "{destination} {reply_address}"
            );
        }
    }
}
