//! Finds the rules of the host firewall that explain failed probes, by describing their packets as the firewall sees them.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_netplan::{Plan, ProbeAddresses, mapped_ipv6};
use tokio::runtime::Handle;

use super::endpoints::SERVER_PORT;
use super::{Probe, ProbeOutcome, ProbePath, ProbeScope, Prober};
use crate::firewall::FirewallSnapshot;
use crate::links::Links;
use crate::{BlockingRule, NetworkError, Packet, PacketPath};

/// Traffic that other machines send to this node, and that only they can probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InboundTraffic {
    /// From a replica of the node with this subnet.
    Replica(Ipv4Net),
    /// To a published port.
    Published {
        /// The port's protocol.
        protocol: Protocol,
        /// The published port.
        port: u16,
        /// A replica that the port leads to.
        target: SocketAddrV4,
    },
    /// To this TCP port of the ingress.
    Ingress(u16),
}

impl Prober {
    /// Returns the rule that blocks each kind of traffic, if any. Ports are reached by `client` at the node's address `own`.
    ///
    /// # Errors
    /// Fails before the first plan is applied, or if the firewall cannot be read.
    pub async fn inbound_rules(
        &self,
        client: IpAddr,
        own: IpAddr,
        traffic: &[InboundTraffic],
    ) -> Result<Vec<Option<BlockingRule>>, NetworkError> {
        let plan = self.plan()?;
        let links = Links::open(&Handle::current())?;
        let firewall = FirewallSnapshot::read(&self.table).await?;
        let mut rules = Vec::new();
        for traffic in traffic {
            let hops = match *traffic {
                InboundTraffic::Replica(subnet) => {
                    let server = ProbeAddresses::of(plan.gateway.subnet).server;
                    let source = ProbeAddresses::of(subnet).client;
                    vec![(
                        PacketPath::Forward,
                        source.into(),
                        server.into(),
                        (Protocol::Tcp, SERVER_PORT),
                    )]
                }
                InboundTraffic::Published { protocol, port, target } => vec![
                    (PacketPath::Published, client, own, (protocol, port)),
                    (
                        PacketPath::Forward,
                        client,
                        in_family_of(own, *target.ip()),
                        (protocol, target.port()),
                    ),
                ],
                InboundTraffic::Ingress(port) => vec![(PacketPath::Input, client, own, (Protocol::Tcp, port))],
            };
            let mut packets = Vec::new();
            for (path, source, destination, port) in hops {
                packets.push(packet(&links, path, source, destination, port).await);
            }
            rules.push(packets.iter().find_map(|packet| firewall.blocking_rule(packet)));
        }
        Ok(rules)
    }

    /// Adds the blocking rules to the probes from the probe client that did not pass.
    pub(super) async fn add_rules(&self, links: &Links, plan: &Plan, scope: &ProbeScope, probes: &mut [Probe]) {
        if !probes.iter().any(|probe| needs_rule(probe, scope)) {
            return;
        }
        let firewall = match FirewallSnapshot::read(&self.table).await {
            Ok(firewall) => firewall,
            Err(error) => {
                tracing::debug!(%error, "failed to read the host firewall");
                return;
            }
        };
        for probe in probes {
            if needs_rule(probe, scope) {
                probe.rule = firewall.blocking_rule(&packet_of(links, plan, probe).await);
            }
            if probe.rule.is_some() {
                probe.outcome = ProbeOutcome::Failed;
            }
        }
    }
}

/// Returns the address of a replica in the family of `other`.
fn in_family_of(other: IpAddr, replica: Ipv4Addr) -> IpAddr {
    match other {
        IpAddr::V4(_) => replica.into(),
        IpAddr::V6(_) => mapped_ipv6(replica).into(),
    }
}

fn needs_rule(probe: &Probe, scope: &ProbeScope) -> bool {
    match (probe.path, probe.outcome) {
        (_, ProbeOutcome::Passed) | (ProbePath::EntryPoint, _) => false,
        // A rule for the DNS port can block the control probe too.
        (path, ProbeOutcome::Inconclusive) => path == ProbePath::Dns,
        (path, ProbeOutcome::Failed) => path.is_local() || scope.is_thorough,
    }
}

/// Describes the packet of a probe from the probe client, after translation.
async fn packet_of(links: &Links, plan: &Plan, probe: &Probe) -> Packet {
    let addresses = ProbeAddresses::of(plan.gateway.subnet);
    let in_family = |address| in_family_of(probe.destination.ip(), address);
    let (path, destination) = match probe.path {
        ProbePath::Dns => (PacketPath::Input, probe.destination.ip()),
        ProbePath::VirtualIp => (PacketPath::Forward, in_family(addresses.server)),
        ProbePath::LocalReplica | ProbePath::RemoteReplica(_) | ProbePath::Outbound | ProbePath::EntryPoint => {
            (PacketPath::Forward, probe.destination.ip())
        }
    };
    let port = (probe.protocol, probe.destination.port());
    packet(links, path, in_family(addresses.client), destination, port).await
}

async fn packet(links: &Links, path: PacketPath, source: IpAddr, destination: IpAddr, port: (Protocol, u16)) -> Packet {
    Packet {
        path,
        source,
        destination,
        port: Some(port),
        input_link: link_towards(links, source).await,
        output_link: link_towards(links, destination)
            .await
            .filter(|_| path == PacketPath::Forward),
    }
}

async fn link_towards(links: &Links, address: IpAddr) -> Option<String> {
    let index = links.link_towards(address).await.ok()??;
    Some(links.by_index(index).await.ok()??.name)
}
