//! Probes every path for `gantry doctor`.
//!
//! Only another machine can probe a node's published ports and ingress as a client does. Each node therefore probes those of its successor
//! in the order of IDs, and lists its own together with the firewall rules that block them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use gantry_datapath::{BlockingRule, InboundTraffic, Probe, ProbeOutcome, ProbePath, ProbeScope, Prober};
use gantry_model::assignment::{FrontendAssignment, PeerAssignment};
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::{NodeId, ServiceId};
use gantry_netplan::AddressFamilies;
use gantry_proto::api::path_probe::{Outcome, Path};
use gantry_proto::api::{DataPathReport, EntryPoint, FirewallRule, PathProbe};
use gantry_rpc::local_address::default_source;
use tokio::time::timeout;

use super::{NetworkProbes, PEERS_PROBED_MAX};
use crate::network::host_ports::address_families;
use crate::node::cluster_view::ClusterView;

/// The report of an overloaded node omits the probes, rather than missing the server's timeout of 10 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum number of published ports that are tested on a node. With the two of the ingress, that makes 32.
const PUBLISHED_PORTS_MAX: usize = 30;
/// The client for which the firewall of a node without peers is inspected (RFC 5737).
const EXAMPLE_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
/// The same for a node with an IPv6 address (RFC 3849).
const EXAMPLE_CLIENT_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
/// Maximum number of services that a report names for lacking an address family.
const AFFECTED_SERVICES_MAX: usize = 8;

/// A published port that has a ready replica.
struct PublishedPort<'a> {
    service: &'a FrontendAssignment,
    protocol: Protocol,
    port: u16,
    targets: Vec<SocketAddrV4>,
}

impl NetworkProbes {
    /// Returns the results of all probes, or `None` if they cannot be sent or do not finish in time.
    pub(crate) async fn report(&self) -> Option<DataPathReport> {
        let prober = self.shared.drivers.network.prober()?;
        let view = self.shared.cluster_view.load_full();
        let peers: Vec<&PeerAssignment> = view
            .peers_after(self.node)
            .take(PEERS_PROBED_MAX)
            .map(|peer| &**peer)
            .collect();
        let successor = peers.first().copied();
        let scope = ProbeScope {
            peers: peers.iter().map(|peer| peer.subnet).collect(),
            entry_points: successor
                .map(|peer| self.entry_points_of(&view, peer))
                .unwrap_or_default(),
            is_thorough: true,
        };
        let measure = async { tokio::join!(prober.probe(&scope), self.inspect_inbound(&prober, &view)) };
        let (probes, inbound) = timeout(REPORT_TIMEOUT, measure).await.ok()?;
        let probes = probes
            .ok()?
            .into_iter()
            .map(|probe| encode_probe(probe, &peers))
            .collect();
        let families = self.address.map(|address| address_families(&address.to_string()));
        let has_ipv4_route = || default_source().is_some_and(|source| source.is_ipv4());
        let lacks_ipv4 = families == Some(AddressFamilies::AdvertisesIpv6) && !has_ipv4_route();
        let lacks_ipv6 = families == Some(AddressFamilies::Ipv4Only);
        Some(DataPathReport {
            probes,
            lacks_ipv4,
            lacks_ipv6,
            affected_services: exposed_services(
                &view,
                |service| if has_ipv6(service) { lacks_ipv6 } else { lacks_ipv4 },
            ),
            uptime_ms: prober.uptime().await.0,
            ..inbound.unwrap_or_default()
        })
    }

    /// Returns the TCP ports of another node that accept this node as a client. Its ingress is assumed to have the ports of this one.
    fn entry_points_of(&self, view: &ClusterView, peer: &PeerAssignment) -> Vec<(SocketAddr, u16)> {
        let address = peer.address;
        let restricted = restricted_replicas(view);
        let mut published = published_ports(view, peer.id, address);
        published.retain(|port| {
            let is_restricted = port.targets.iter().any(|target| restricted.contains(target.ip()));
            port.protocol == Protocol::Tcp && !is_restricted
        });
        let has_rules = peer.runs_ingress && view.services.values().any(|service| service.ingress.is_some());
        let ingress = self
            .shared
            .ingress
            .addresses()
            .into_iter()
            .flatten()
            .filter(|_| has_rules);
        let ports = published
            .iter()
            .map(|port| port.port)
            .chain(ingress.map(|listen| listen.port()));
        ports
            .map(|port| (SocketAddr::from((address, port)), peer.port))
            .collect()
    }

    /// Returns a report with the node's entry points, and with the rules that block traffic from its predecessor.
    async fn inspect_inbound(&self, prober: &Prober, view: &ClusterView) -> Option<DataPathReport> {
        let own = self.address?.ip();
        let mut entry_points = Vec::new();
        let mut traffic = Vec::new();
        for published in published_ports(view, self.node, own) {
            entry_points.push(EntryPoint {
                port: format!("{}/{}", published.port, published.protocol),
                service: format!("{}/{}", published.service.namespace, published.service.name),
                rule: None,
            });
            traffic.push(InboundTraffic::Published {
                protocol: published.protocol,
                port: published.port,
                target: *published.targets.first()?,
            });
        }
        for listen in self.shared.ingress.listening().await.unwrap_or_default() {
            if listen.ip().is_unspecified() || listen.ip() == own {
                entry_points.push(EntryPoint {
                    port: format!("{}/{}", listen.port(), Protocol::Tcp),
                    ..EntryPoint::default()
                });
                traffic.push(InboundTraffic::Ingress(listen.port()));
            }
        }
        let predecessor = view.peers_after(self.node).last();
        traffic.extend(predecessor.map(|peer| InboundTraffic::Replica(peer.subnet)));
        let example = if own.is_ipv4() {
            EXAMPLE_CLIENT
        } else {
            EXAMPLE_CLIENT_IPV6
        };
        let client = predecessor.map(|peer| peer.address);
        let client = client
            .filter(|client| client.is_ipv4() == own.is_ipv4())
            .unwrap_or(example);
        let mut rules = prober.inbound_rules(client, own, &traffic).await.ok()?.into_iter();
        // A port that is open only to certain clients is not meant to be reached by a node.
        entry_points.retain_mut(|entry_point| {
            let rule = rules.next().flatten();
            let is_selective = rule.as_ref().is_some_and(|rule| rule.is_selective);
            entry_point.rule = rule.map(encode_rule);
            !is_selective
        });
        Some(DataPathReport {
            entry_points,
            inbound_rule: rules.next().flatten().map(encode_rule),
            ..DataPathReport::default()
        })
    }
}

fn has_ipv6(service: &FrontendAssignment) -> bool {
    service.networks.values().any(|network| network.ipv6)
}

/// Names the selected services that exchange traffic with other machines through this node: from a replica, or at a published port.
fn exposed_services(view: &ClusterView, is_selected: impl Fn(&FrontendAssignment) -> bool) -> Vec<String> {
    let local: BTreeSet<ServiceId> = view.running().map(|replica| replica.service).collect();
    let is_exposed = |service: &FrontendAssignment| {
        let has_access = service.networks.values().any(|network| !network.internal);
        let is_published = service.ports.iter().any(|port| port.mode == PortMode::Ingress);
        !service.node_access.is_gateway && (is_published || (has_access && local.contains(&service.id)))
    };
    let services = view.services.values();
    services
        .filter(|service| is_selected(service) && is_exposed(service))
        .map(|service| format!("{}/{}", service.namespace, service.name))
        .take(AFFECTED_SERVICES_MAX)
        .collect()
}

/// Returns the ports that a node publishes at `address` and that lead to a ready replica.
fn published_ports(view: &ClusterView, node: NodeId, address: IpAddr) -> Vec<PublishedPort<'_>> {
    let mut published = Vec::new();
    for service in view
        .services
        .values()
        .filter(|service| address.is_ipv4() || has_ipv6(service))
    {
        for spec in &service.ports {
            let is_at_address = spec.interface.is_none()
                && spec.host_ip.is_none_or(|bound| {
                    bound == address || (bound.is_unspecified() && bound.is_ipv4() == address.is_ipv4())
                });
            let Some(port) = spec.published.filter(|_| is_at_address) else {
                continue;
            };
            let mut backends = service.backends(spec);
            backends.retain(|(endpoint, _)| spec.mode == PortMode::Ingress || endpoint.node == node);
            if backends.is_empty() {
                continue;
            }
            published.push(PublishedPort {
                service,
                protocol: spec.protocol,
                port,
                targets: backends
                    .iter()
                    .map(|(endpoint, target)| SocketAddrV4::new(endpoint.address, *target))
                    .collect(),
            });
            if published.len() == PUBLISHED_PORTS_MAX {
                return published;
            }
        }
    }
    published
}

/// Returns the replicas that a network policy may keep a probe from.
fn restricted_replicas(view: &ClusterView) -> BTreeSet<Ipv4Addr> {
    let mut restricted = BTreeSet::new();
    for service in view.services.values() {
        if !service.policies.is_empty() {
            restricted.extend(service.endpoints.iter().map(|endpoint| endpoint.address));
            restricted.extend(service.members.values().flatten());
        }
    }
    restricted
}

/// Encodes a probe. Entry points are those of the first of `peers`.
fn encode_probe(probe: Probe, peers: &[&PeerAssignment]) -> PathProbe {
    let (path, peer) = match probe.path {
        ProbePath::Dns => (Path::Dns, None),
        ProbePath::VirtualIp => (Path::VirtualIp, None),
        ProbePath::LocalReplica => (Path::LocalReplica, None),
        ProbePath::RemoteReplica(subnet) => (Path::RemoteReplica, peers.iter().find(|peer| peer.subnet == subnet)),
        ProbePath::Outbound => (Path::Outbound, None),
        ProbePath::EntryPoint => (Path::EntryPoint, peers.first()),
    };
    let outcome = match probe.outcome {
        ProbeOutcome::Passed => Outcome::Passed,
        ProbeOutcome::Failed => Outcome::Failed,
        ProbeOutcome::Inconclusive => Outcome::Unspecified,
    };
    PathProbe {
        path: path.into(),
        outcome: outcome.into(),
        node: peer.map(|peer| peer.id.to_string()).unwrap_or_default(),
        address: probe.destination.ip().to_string(),
        port: format!("{}/{}", probe.destination.port(), probe.protocol),
        rule: probe.rule.map(encode_rule),
    }
}

fn encode_rule(rule: BlockingRule) -> FirewallRule {
    FirewallRule {
        rule: rule.rule,
        remedy: rule.remedy,
    }
}
