//! Decides whether a client may wake a service. The packet rules for networks, namespaces and policies need the address of a replica,
//! which a sleeping service does not have, so this module applies them to the service as a whole.
//!
//! Out of scope: the policies of the pods behind a selector, which a node does not know while there are none.

use std::net::Ipv4Addr;

use gantry_model::Name;
use gantry_model::assignment::{FrontendAssignment, ReplicaPolicy};
use gantry_model::spec::{PolicyPeer, PolicyRule, Protocol};

use super::{Attempt, ClientKind, Entrance, as_ipv4};
use crate::address_counts::claimed_addresses;
use crate::network::{members, workloads};
use crate::{LocalReplica, NodeNetwork};

/// A connection to a replica that does not exist yet.
struct Connection<'a> {
    network: &'a NodeNetwork,
    server: &'a FrontendAssignment,
    protocol: Protocol,
    /// The port of that replica.
    port: u16,
    source: Option<Ipv4Addr>,
    /// The service of the client, if it is a replica.
    client: Option<&'a FrontendAssignment>,
}

/// Returns what the client of an attempt is to `server`.
pub(super) fn classify(
    network: &NodeNetwork,
    server: &FrontendAssignment,
    entrance: &Entrance,
    attempt: &Attempt,
) -> ClientKind {
    let source = as_ipv4(attempt.source.ip());
    let is_listed = |address| server.traffic.allowed_clients.iter().any(|net| net.contains(address));
    let is_restricted = entrance.is_published && server.traffic.restricted_ports.contains(&attempt.destination.port());
    if is_restricted && !source.is_some_and(is_listed) {
        return ClientKind::Refused;
    }
    let Some(link) = attempt.link else {
        return ClientKind::Local;
    };
    // The rules ensure that a replica's link carries only its own address.
    let local = source.filter(|_| link.as_str().starts_with("gv"));
    let replica = local.and_then(|source| network.replicas.values().find(|replica| replica.address == source));
    let connection = Connection {
        network,
        server,
        protocol: attempt.protocol,
        port: entrance.target_port.unwrap_or(attempt.destination.port()),
        source,
        client: replica.and_then(|replica| service_of(network, replica)),
    };
    let kind = match replica {
        Some(replica) if claimed_addresses(server).contains(&replica.address) => return ClientKind::Own,
        Some(replica) if connection.may_leave(replica, entrance, attempt) => ClientKind::Local,
        None if entrance.is_published => ClientKind::External,
        Some(_) | None => return ClientKind::Refused,
    };
    match server.policies.first() {
        Some(policy) if !connection.passes_ingress(policy) => ClientKind::Refused,
        Some(_) | None => kind,
    }
}

fn service_of<'a>(network: &'a NodeNetwork, replica: &LocalReplica) -> Option<&'a FrontendAssignment> {
    let name = replica.networks.first()?;
    workloads(network)
        .filter(|service| service.namespace == replica.namespace)
        .find(|service| members(service, name).any(|address| address == replica.address))
}

impl Connection<'_> {
    /// Returns whether the networks, the namespaces and the egress policy of a local replica allow the connection.
    fn may_leave(&self, replica: &LocalReplica, entrance: &Entrance, attempt: &Attempt) -> bool {
        let own = &replica.namespace;
        let other = &self.server.namespace;
        let is_reachable = match entrance.is_published {
            true => {
                (self.namespace_allows(own, other) || self.is_allowed_address(own, attempt))
                    && (!self.is_confined(replica) || self.shares_network(replica))
            }
            false => {
                self.namespace_allows(own, other) && self.namespace_allows(other, own) && self.shares_network(replica)
            }
        };
        is_reachable && self.passes_egress(replica.address)
    }

    fn namespace_allows(&self, namespace: &Name, other: &Name) -> bool {
        let isolation = self.network.isolated.get(namespace);
        namespace == other || isolation.is_none_or(|isolation| isolation.allowed_namespaces.contains(other))
    }

    fn is_allowed_address(&self, namespace: &Name, attempt: &Attempt) -> bool {
        let isolation = self.network.isolated.get(namespace);
        let ranges = isolation.into_iter().flat_map(|isolation| &isolation.allowed_addresses);
        let address = as_ipv4(attempt.destination.ip());
        ranges.filter_map(|range| range.ipv4()).any(|(net, port)| {
            address.is_some_and(|address| net.contains(address))
                && port.is_none_or(|port| port == attempt.destination.port())
        })
    }

    fn is_confined(&self, replica: &LocalReplica) -> bool {
        let internal = crate::isolation::internal_networks(self.network);
        let mut names = self.network.own_networks(replica);
        names.all(|name| internal.contains(name.as_str()))
    }

    fn shares_network(&self, replica: &LocalReplica) -> bool {
        let mut shared = replica.networks.iter();
        shared.any(|name| self.server.networks.contains_key(name) && self.passes_network_policy(name))
    }

    fn passes_network_policy(&self, name: &str) -> bool {
        let services = self.network.services.values();
        let declared = services.filter_map(|service| service.networks.get(name)?.policy.as_ref());
        let mut lists = declared.peekable();
        lists.peek().is_none() || lists.flatten().any(|rule| self.admits_client(rule))
    }

    fn passes_ingress(&self, policy: &ReplicaPolicy) -> bool {
        let passes =
            |lists: &[Vec<PolicyRule>]| lists.is_empty() || lists.iter().flatten().any(|rule| self.admits_client(rule));
        policy.ingress.is_empty() || (passes(&policy.ingress) && passes(&policy.required_ingress))
    }

    fn passes_egress(&self, address: Ipv4Addr) -> bool {
        let policies = self.client.map_or(&[][..], |client| client.policies.as_slice());
        let listed = policies.iter().rfind(|policy| policy.addresses.contains(&address));
        let lists = listed.or(policies.first()).map_or(&[][..], |policy| &policy.egress);
        lists.is_empty() || lists.iter().flatten().any(|rule| self.admits_server(rule))
    }

    fn admits_client(&self, rule: &PolicyRule) -> bool {
        self.matches(rule, |peer| match peer {
            PolicyPeer::Net(net) => self.source.is_some_and(|source| net.contains(source)),
            PolicyPeer::Service(_) | PolicyPeer::Namespace(_) => self.client.is_some_and(|client| names(peer, client)),
        })
    }

    fn admits_server(&self, rule: &PolicyRule) -> bool {
        self.matches(rule, |peer| match peer {
            PolicyPeer::Net(net) => self.network.replica_pools.iter().any(|pool| pool.overlaps(*net)),
            // A selector may lead to any service of its namespace.
            PolicyPeer::Service(name) if self.server.has_selector => name.namespace == self.server.namespace,
            PolicyPeer::Service(_) | PolicyPeer::Namespace(_) => names(peer, self.server),
        })
    }

    fn matches(&self, rule: &PolicyRule, is_peer: impl Fn(&PolicyPeer) -> bool) -> bool {
        let mut ports = rule.ports.iter();
        (rule.from.is_empty() || rule.from.iter().any(is_peer))
            && (rule.ports.is_empty() || ports.any(|ports| ports.contains(self.protocol, self.port)))
    }
}

/// Returns whether a peer stands for the replicas of a service.
fn names(peer: &PolicyPeer, service: &FrontendAssignment) -> bool {
    match peer {
        PolicyPeer::Service(name) => {
            name.namespace == service.namespace
                && (name.name == service.name || service.one_off_of.as_ref() == Some(&name.name))
        }
        PolicyPeer::Namespace(namespace) => *namespace == service.namespace,
        PolicyPeer::Net(_) => false,
    }
}
