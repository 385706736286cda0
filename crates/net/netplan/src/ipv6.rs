//! Dual-stack support. On a network with IPv6, every address from the cluster's pools has a mapped IPv6 address that
//! ends in the IPv4 address.
//!
//! There is therefore only one rule generator. IPv6 rules are built as IPv4 rules for the IPv6-enabled part of the
//! network and then rewritten ([`translate`]). Only service and node addresses given in a manifest are native IPv6
//! addresses.
//!
//! **Invariant:** two addresses belong to the same replica or service in both families or in neither.
//!
//! Out of scope: addresses outside the pools. A policy that names IPv4 networks admits no IPv6 traffic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use gantry_model::NodeId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::net::Ipv4Net;
pub use gantry_model::net::{mapped_ipv6, mapped_ipv6_net, unmapped_ipv4};
use gantry_model::spec::{PolicyPeer, PolicyRule};

use crate::{AddressFamilies, NodeNetwork, Peer};

/// Returns the address that replaces `address` in IPv6 rules.
#[must_use]
pub fn ipv6_equivalent(address: Ipv4Addr) -> Ipv6Addr {
    match address {
        Ipv4Addr::UNSPECIFIED => Ipv6Addr::UNSPECIFIED,
        Ipv4Addr::LOCALHOST => Ipv6Addr::LOCALHOST,
        _ => mapped_ipv6(address),
    }
}

impl NodeNetwork {
    /// Returns the IPv6-enabled part of the network, or `None` if there is none.
    pub(crate) fn with_ipv6(&self) -> Option<Self> {
        if self.host.families == AddressFamilies::Ipv4Only {
            return None;
        }
        let mut part = self.clone();
        let replicas = self.replicas.iter().filter(|(_, replica)| replica.ipv6);
        part.replicas = replicas.map(|(id, replica)| (*id, replica.clone())).collect();
        part.host.api_server = None;
        part.services = self
            .services
            .values()
            .filter_map(|service| of_ipv6(service))
            .map(|service| (service.id, Arc::new(service)))
            .collect();
        // The peers' gateway addresses remain, because they are in the pools.
        let without_address = |(id, peer): (&NodeId, &Peer)| {
            let address = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
            (
                *id,
                Peer {
                    address,
                    ..peer.clone()
                },
            )
        };
        part.peers = self.peers.iter().map(without_address).collect();
        (!part.replicas.is_empty() || !part.services.is_empty()).then_some(part)
    }
}

/// Returns the part of a service that is on networks with IPv6, if any.
pub(crate) fn of_ipv6(service: &FrontendAssignment) -> Option<FrontendAssignment> {
    if !service.networks.values().any(|network| network.ipv6) {
        return None;
    }
    let mut part = service.clone();
    part.networks.retain(|_, network| network.ipv6);
    part.members.retain(|name, _| part.networks.contains_key(name));
    for policy in part.networks.values_mut().filter_map(|network| network.policy.as_mut()) {
        *policy = without_nets(policy);
    }
    for policy in &mut part.policies {
        let ingress = policy.ingress.iter_mut().chain(&mut policy.required_ingress);
        for list in ingress.chain(&mut policy.egress) {
            *list = without_nets(list);
        }
    }
    Some(part)
}

/// Removes CIDR peers from a policy. A rule left without peers is dropped, because it would match everything.
fn without_nets(policy: &[PolicyRule]) -> Vec<PolicyRule> {
    let of_ipv6 = policy.iter().filter_map(|rule| {
        let is_net = |peer: &&PolicyPeer| matches!(peer, PolicyPeer::Net(_));
        let from: Vec<PolicyPeer> = rule.from.iter().filter(|peer| !is_net(peer)).cloned().collect();
        let is_retained = !from.is_empty() || rule.from.is_empty();
        is_retained.then(|| PolicyRule { from, ..rule.clone() })
    });
    of_ipv6.collect()
}

/// Translates IPv4 rules to IPv6 syntax.
pub(crate) fn translate(rules: &str) -> String {
    let mut text = String::with_capacity(rules.len() * 2);
    let is_word = |character: char| character.is_ascii_alphanumeric() || "_.@/:".contains(character);
    let mut rest = rules;
    while let Some(first) = rest.chars().next() {
        let is_same_class = |character: char| is_word(character) == is_word(first);
        let length = rest.find(|character| !is_same_class(character)).unwrap_or(rest.len());
        let (word, after) = rest.split_at(length);
        text.push_str(&translate_word(word).unwrap_or_else(|| word.to_string()));
        rest = after;
    }
    // The port quoted in a port-unreachable message follows a 40-byte header instead of a 20-byte one.
    text.replace("@th,240,16", "@th,400,16")
        .replace("icmpv6 type redirect", "icmpv6 type nd-redirect")
}

fn translate_word(word: &str) -> Option<String> {
    let known = match word {
        "ip" => "ip6",
        "ipv4_addr" => "ipv6_addr",
        "icmp" => "icmpv6",
        "127.0.0.0/8" => "::1",
        _ => {
            if let Some((address, port)) = word.split_once(':') {
                let address: Ipv4Addr = address.parse().ok()?;
                return Some(format!("[{}]:{port}", ipv6_equivalent(address)));
            }
            if let Ok(net) = word.parse::<Ipv4Net>() {
                let (base, prefix) = mapped_ipv6_net(net);
                return Some(format!("{base}/{prefix}"));
            }
            let address: Ipv4Addr = word.parse().ok()?;
            // A netmask, which must also keep the prefix of mapped addresses.
            if address.octets()[0] == u8::MAX {
                return Some(Ipv6Addr::from((u128::MAX << 32) | u128::from(address.to_bits())).to_string());
            }
            return Some(ipv6_equivalent(address).to_string());
        }
    };
    Some(known.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_addresses_round_trip() {
        let address = Ipv4Addr::new(10, 128, 3, 7);
        assert_eq!(mapped_ipv6(address).to_string(), "fd67:616e:7472:7900::a80:307");
        assert_eq!(unmapped_ipv4(mapped_ipv6(address)), Some(address));
        assert_eq!(unmapped_ipv4(Ipv6Addr::LOCALHOST), None);
    }

    #[test]
    fn rules_translate_to_ipv6() {
        for (rule, expected) in [
            (
                "add rule ip t in ip saddr 10.128.0.0/10 ip daddr != 10.128.1.1 accept\n",
                "add rule ip6 t in ip6 saddr fd67:616e:7472:7900::a80:0/106 ip6 daddr != fd67:616e:7472:7900::a80:101 accept\n",
            ),
            (
                "meta l4proto tcp dnat ip to numgen random mod 1 map { 0 : 10.128.1.2 . 80 }",
                "meta l4proto tcp dnat ip6 to numgen random mod 1 map { 0 : fd67:616e:7472:7900::a80:102 . 80 }",
            ),
            ("dnat to 10.128.1.2:80", "dnat to [fd67:616e:7472:7900::a80:102]:80"),
            (
                "ip saddr & 255.255.255.0 == @subnets",
                "ip6 saddr & ffff:ffff:ffff:ffff:ffff:ffff:ffff:ff00 == @subnets",
            ),
            ("ip saddr & 0.0.0.0 vmap @dropping", "ip6 saddr & :: vmap @dropping"),
            ("ip saddr @net_ip iifname \"gv*\"", "ip6 saddr @net_ip iifname \"gv*\""),
        ] {
            assert_eq!(translate(rule), expected);
        }
    }
}
