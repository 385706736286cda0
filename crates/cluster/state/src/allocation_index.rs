//! The index of what only one service, frontend or route can hold: virtual IPs, published ports, and ingress hosts and paths.
//!
//! Admission queries this index, at a cost that does not depend on the number of services.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use gantry_model::resource::Kind;
use gantry_model::spec::{EndpointMode, HostPattern, IngressRule, PathPattern, Protocol};
use gantry_model::{Name, ServiceId};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::frontends::{Claimant, Frontend, Source, set};

/// Something that is claimed exclusively.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Claim {
    /// A virtual IP, the address of a slot, or a floating address.
    Address(IpAddr),
    /// A port on all nodes; frontends that bind it to different addresses share it.
    Port(Protocol, u16),
    /// A host and path of the ingress's default listeners; see [`Claimant::may_overlap`].
    Route(HostPattern, PathPattern),
    /// The namespace and name of a frontend, route or gateway, whether it is stored or owned by a service.
    Name(Kind, Name, Name),
}

impl Claim {
    /// Returns all claims of a claimant.
    pub fn of(claimant: Claimant<'_>) -> impl Iterator<Item = Self> + '_ {
        let ports = ports(claimant).map(|(protocol, port, ..)| Self::Port(protocol, port));
        let routes = routes(claimant).map(|(host, path, _)| Self::Route(host, path));
        let names =
            kinds(claimant).map(move |kind| Self::Name(kind, claimant.namespace.clone(), claimant.name.clone()));
        vips(claimant)
            .map(Self::Address)
            .chain(ports)
            .chain(routes)
            .chain(names)
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(formatter, "virtual address {address}"),
            Self::Port(protocol, port) => write!(formatter, "port {port}/{protocol}"),
            Self::Route(host, path) => write!(formatter, "host {host} with path {path}"),
            Self::Name(kind, namespace, name) => write!(formatter, "the {kind} name {namespace}/{name}"),
        }
    }
}

/// The allocated claims. Updated together with the tables, like [`crate::index::Indexes`].
#[derive(Debug, Clone, Default)]
pub(crate) struct AllocationIndex {
    vips: OrdSet<(IpAddr, ServiceId)>,
    /// See [`Frontend::exclusive_ports`].
    ports: OrdSet<(Protocol, u16, ServiceId, Option<IpAddr>)>,
    /// The rules of the default listeners.
    routes: OrdSet<(HostPattern, PathPattern, ServiceId)>,
    /// The hosts of all [live rules](Claimant::live_rules).
    hosts: OrdSet<(HostPattern, ServiceId)>,
}

impl AllocationIndex {
    /// Inserts the entries of a claimant, or removes them.
    pub(crate) fn set(&mut self, claimant: Claimant<'_>, is_present: bool) {
        for vip in vips(claimant) {
            set(&mut self.vips, (vip, claimant.id), is_present);
        }
        for port in ports(claimant) {
            set(&mut self.ports, port, is_present);
        }
        for route in routes(claimant) {
            set(&mut self.routes, route, is_present);
        }
        for rule in claimant.live_rules() {
            set(&mut self.hosts, (rule.host.clone(), claimant.id), is_present);
        }
    }
}

fn vips(claimant: Claimant<'_>) -> impl Iterator<Item = IpAddr> + '_ {
    let networks = claimant
        .frontend()
        .into_iter()
        .flat_map(|frontend| frontend.networks.values());
    let floating = claimant.frontend().and_then(|frontend| frontend.floating_address);
    let slots = match claimant.source {
        Source::Service(service) => service.metadata.slot_addresses.as_slice(),
        Source::Frontend(_) | Source::Route(_) | Source::Gateway(_) => &[],
    };
    networks
        .flat_map(|attachment| [attachment.vip.map(IpAddr::V4), attachment.vip_ipv6.map(IpAddr::V6)])
        .flatten()
        .chain(slots.iter().map(|slot| IpAddr::V4(slot.address)))
        .chain(floating.map(IpAddr::V4))
}

fn ports(claimant: Claimant<'_>) -> impl Iterator<Item = (Protocol, u16, ServiceId, Option<IpAddr>)> + '_ {
    let published = claimant.frontend().into_iter().flat_map(Frontend::exclusive_ports);
    // The ingress nodes listen on the target ports of a gateway.
    let gateway = claimant.frontend().filter(|frontend| frontend.is_gateway);
    let targets = gateway.into_iter().flat_map(|frontend| frontend.vip_ports);
    let health_check = claimant
        .frontend()
        .and_then(|frontend| frontend.traffic.health_check_port);
    published
        .filter_map(move |port| Some((port.protocol, port.published?, claimant.id, port.host_ip)))
        .chain(targets.map(move |mapping| (mapping.protocol, mapping.target, claimant.id, None)))
        .chain(health_check.map(|port| (Protocol::Tcp, port, claimant.id, None)))
}

fn routes(claimant: Claimant<'_>) -> impl Iterator<Item = (HostPattern, PathPattern, ServiceId)> + '_ {
    let rules = claimant.default_rules();
    rules.map(move |rule| (rule.host.clone(), rule.path.clone(), claimant.id))
}

/// Returns the kinds under which the claimant's name is listed.
fn kinds(claimant: Claimant<'_>) -> impl Iterator<Item = Kind> + use<> {
    let kinds = match claimant.source {
        Source::Service(service) => [
            (service.spec.endpoint_mode != EndpointMode::None).then_some(Kind::Frontend),
            (!service.spec.ingress.is_empty()).then_some(Kind::Route),
        ],
        Source::Frontend(_) => [Some(Kind::Frontend), None],
        Source::Route(_) => [Some(Kind::Route), None],
        Source::Gateway(_) => [Some(Kind::Gateway), None],
    };
    kinds.into_iter().flatten()
}

impl State {
    /// The holders of the claim.
    #[must_use]
    pub fn claimants(&self, claim: &Claim) -> Vec<Claimant<'_>> {
        match claim {
            Claim::Address(vip) => self.claimants_of_vip(*vip).collect(),
            Claim::Port(protocol, port) => self
                .publishers(*protocol, *port)
                .map(|(claimant, _)| claimant)
                .collect(),
            Claim::Route(host, path) => self.claimants_of_path(host, path).collect(),
            Claim::Name(kind, namespace, name) => {
                let service = self.service_named(namespace, name).map(Claimant::from);
                let owner = service.filter(|claimant| kinds(*claimant).any(|owned| owned == *kind));
                owner
                    .into_iter()
                    .chain(self.stored_claimant(*kind, namespace, name))
                    .collect()
            }
        }
    }

    /// The holders of this virtual IP or floating address.
    pub fn claimants_of_vip(&self, vip: IpAddr) -> impl Iterator<Item = Claimant<'_>> {
        let range = (vip, ServiceId(0))..=(vip, ServiceId(u64::MAX));
        let holders = self.indexes.allocations.vips.range(range);
        holders.filter_map(|(_, id)| self.claimant(*id))
    }

    /// The claimants that publish a port cluster-wide, each with its bind address, if any.
    pub fn publishers(&self, protocol: Protocol, port: u16) -> impl Iterator<Item = (Claimant<'_>, Option<IpAddr>)> {
        let first = (protocol, port, ServiceId(0), None);
        let published = self.indexes.allocations.ports.range(first..);
        published
            .take_while(move |(other, number, ..)| (*other, *number) == (protocol, port))
            .filter_map(|(_, _, id, address)| Some((self.claimant(*id)?, *address)))
    }

    /// The services and stored routes that have ingress rules, in order of id.
    pub fn claimants_with_routes(&self) -> impl Iterator<Item = Claimant<'_>> {
        let owners: BTreeSet<ServiceId> = self.indexes.allocations.hosts.iter().map(|(_, id)| *id).collect();
        let owners = owners.into_iter().filter_map(|id| self.claimant(id));
        owners.filter(|claimant| claimant.rules().next().is_some())
    }

    /// Whether the default listeners have any rule.
    #[must_use]
    pub fn has_ingress_rules(&self) -> bool {
        !self.indexes.allocations.routes.is_empty()
    }

    /// The claimants with a [live rule](Claimant::live_rules) that has this host pattern, on any listener, in order of id.
    pub fn claimants_of_host<'a>(&'a self, host: &HostPattern) -> impl Iterator<Item = Claimant<'a>> + use<'a> {
        let range = (host.clone(), ServiceId(0))..=(host.clone(), ServiceId(u64::MAX));
        let owners = self.indexes.allocations.hosts.range(range);
        owners.filter_map(|(_, id)| self.claimant(*id))
    }

    /// The claimants that have a rule with the [same match](IngressRule::has_same_match) on the default listeners, in order of id.
    pub fn claimants_of_route<'a>(&'a self, rule: &IngressRule) -> impl Iterator<Item = Claimant<'a>> + use<'a> {
        let candidates = self.claimants_of_path(&rule.host, &rule.path);
        let same = candidates.filter(|claimant| claimant.rules().any(|other| other.has_same_match(rule)));
        same.collect::<Vec<_>>().into_iter()
    }

    fn claimants_of_path<'a>(
        &'a self,
        host: &HostPattern,
        path: &PathPattern,
    ) -> impl Iterator<Item = Claimant<'a>> + use<'a> {
        let key = |id| (host.clone(), path.clone(), id);
        let range = key(ServiceId(0))..=key(ServiceId(u64::MAX));
        let owners = self.indexes.allocations.routes.range(range);
        owners.filter_map(|(_, _, id)| self.claimant(*id))
    }
}
