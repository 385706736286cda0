//! Packet rules for a build step whose namespace is isolated or has network policies.
//!
//! They are loaded into the step's own network namespace, so they last exactly as long as it does, whatever happens to the node's
//! rules. The step can neither change nor pass them, because it lacks `CAP_NET_ADMIN` and `CAP_NET_RAW`.

use std::net::Ipv4Addr;

use gantry_model::build::BuildLimits;
use gantry_model::net::Ipv4Net;
use gantry_model::resource::Isolation;
use gantry_model::spec::{PolicyPeer, PolicyRule, Protocol};

use crate::namespaces::set_of;
use crate::policy::{names_dns_server, port_matches};

/// The name of the table.
pub const BUILD_TABLE: &str = "gantry_build";

/// Renders the table. `internal` are the networks that an isolated namespace may not reach, `own` the one that the step
/// shares with standalone containers and other builds, and `resolvers` the step's DNS servers.
#[must_use]
pub fn render_build_rules(limits: &BuildLimits, internal: &[Ipv4Net], own: Ipv4Net, resolvers: &[Ipv4Addr]) -> String {
    let mut text = format!("add table inet {BUILD_TABLE}\n");
    let mut add_chain = |name: &str, hook: &str, rules: Vec<String>| {
        text.push_str(&format!(
            "add chain inet {BUILD_TABLE} {name} {{ type filter hook {hook} priority 0; }}\n"
        ));
        let interface = if hook == "input" { "iifname" } else { "oifname" };
        let common = [
            format!("{interface} \"lo\" accept"),
            "ct state established,related accept".to_string(),
        ];
        for rule in common.into_iter().chain(rules) {
            text.push_str(&format!("add rule inet {BUILD_TABLE} {name} {rule}\n"));
        }
    };
    // The steps of all builds are on one network.
    add_chain("inbound", "input", vec!["drop".to_string()]);
    if let Some(isolation) = &limits.isolation {
        add_chain(
            "isolation",
            "output",
            isolation_rules(isolation, internal, own, resolvers),
        );
    }
    if let Some(rules) = &limits.egress {
        add_chain("policies", "output", policy_rules(rules, resolvers));
    }
    text
}

fn isolation_rules(isolation: &Isolation, internal: &[Ipv4Net], own: Ipv4Net, resolvers: &[Ipv4Addr]) -> Vec<String> {
    let mut rules = dns_rules(resolvers);
    for (allowed, port) in isolation.allowed_addresses.iter().filter_map(|range| range.ipv4()) {
        let port = port.map_or_else(String::new, |port| {
            format!("meta l4proto {{ tcp, udp }} th dport {port} ")
        });
        rules.push(format!("ip daddr {allowed} ip daddr != {own} {port}accept"));
    }
    rules.extend(set_of(internal.to_vec()).map(|set| format!("ip daddr != {set} accept")));
    rules.extend(refusal());
    rules
}

/// Peers that are replicas have no effect, because a step is on none of their networks.
fn policy_rules(policy: &[PolicyRule], resolvers: &[Ipv4Addr]) -> Vec<String> {
    let mut rules = Vec::new();
    if policy.iter().any(|rule| names_dns_server(rule, Protocol::Udp)) {
        rules.extend(dns_rules(resolvers));
    }
    for rule in policy {
        let networks = rule.from.iter().filter_map(|peer| match peer {
            PolicyPeer::Net(network) => Some(*network),
            PolicyPeer::Service(_) | PolicyPeer::Namespace(_) => None,
        });
        let peers = match set_of(networks.collect()) {
            Some(set) => format!("ip daddr {set} "),
            None if rule.from.is_empty() => String::new(),
            None => continue,
        };
        let ports = match rule.ports.as_slice() {
            [] => vec![String::new()],
            ports => port_matches(ports.iter()),
        };
        rules.extend(ports.iter().map(|ports| format!("{peers}{ports}accept")));
    }
    rules.extend(refusal());
    rules
}

fn dns_rules(resolvers: &[Ipv4Addr]) -> Vec<String> {
    let allow = |resolver| format!("ip daddr {resolver} meta l4proto {{ tcp, udp }} th dport 53 accept");
    resolvers.iter().map(allow).collect()
}

fn refusal() -> [String; 2] {
    ["meta l4proto tcp reject with tcp reset", "reject"].map(String::from)
}
