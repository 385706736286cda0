//! Observes which published ports host programs listen on, and where Gantry's control ports are.
//!
//! The result is an input of the node's packet rules and of the ingress. Conflicts are reported to the leader as node conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_datapath::{HostSocket, LocalNetwork, RecentListeners, local_addresses};
use gantry_dialer::AddressPolicy;
use gantry_env::{Env, System};
use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::object::{NodeCondition, PortConflict};
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::system_ports::pod_port;
use gantry_netplan::{AddressFamilies, Host, HostListener, NodeNetwork};
use gantry_rpc::ServerPool;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::drivers::dns::DNS_PORT;
use crate::host::{blocking, faults};
use crate::network::api_relay::ApiRelay;
use crate::network::dialer;
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;

/// The state of the host's ports at the last check.
#[derive(Default)]
pub(crate) struct HostPorts {
    /// The cluster's servers and the agent's own port.
    control: Option<(ServerPool, u16)>,
    /// The run directory of the bridge network.
    local_run_dir: Option<PathBuf>,
    /// The services at the last call of [`HostPorts::complete`].
    services: Option<OrdMap<ServiceId, Arc<FrontendAssignment>>>,
    /// The ports in host mode that this node's replicas had then.
    local_ports: BTreeSet<(Protocol, u16)>,
    /// The addresses that the ingress wanted then.
    ingress_addresses: [Option<SocketAddr>; 2],
    /// Owners of the sockets on published ports, by inode.
    owners: BTreeMap<u32, Owner>,
    recent: RecentListeners,
    /// The port for pods of a server that listens on this machine.
    local_server: Option<SocketAddr>,
    api_relay: Option<ApiRelay>,
    host: Host,
    denied_to_ingress: BTreeSet<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    HostProgram,
    Ingress,
    DnsServer,
}

/// A port that a service or the ingress wants.
struct Claim {
    /// `None` for the ingress.
    service: Option<ServiceId>,
    protocol: Protocol,
    port: u16,
    /// `None` for every address.
    address: Option<IpAddr>,
    has_ipv6: bool,
    /// False for a port in host mode without a replica on this node.
    is_served: bool,
}

impl HostPorts {
    /// Creates an observer that also keeps containers away from `servers` and from the agent's own port.
    pub(crate) fn new(servers: ServerPool, agent_port: u16, local_run_dir: PathBuf, families: AddressFamilies) -> Self {
        Self {
            host: Host {
                families,
                ..Host::default()
            },
            control: Some((servers, agent_port)),
            local_run_dir: Some(local_run_dir),
            ..Self::default()
        }
    }

    /// Returns the ports of the ingress that host programs listen on.
    pub(crate) fn denied_to_ingress(&self) -> &BTreeSet<u16> {
        &self.denied_to_ingress
    }

    /// Returns where the ingress may connect to for an external name.
    pub(crate) fn address_policy(&self, view: &ClusterView) -> Option<AddressPolicy> {
        let (servers, _) = self.control.as_ref()?;
        dialer::address_policy(view, servers, self.local_run_dir.as_ref()?)
    }

    /// Returns `network` with the state of the host. Checks the host first if the published ports have changed.
    pub(crate) async fn complete(&mut self, shared: &Shared, network: &Arc<NodeNetwork>) -> Arc<NodeNetwork> {
        let before = self.services.replace(network.services.clone());
        let local_before = std::mem::replace(&mut self.local_ports, local_ports(&shared.cluster_view.load()));
        let wanted = shared.ingress.wanted_addresses(&shared.cluster_view.load());
        let wanted_before = std::mem::replace(&mut self.ingress_addresses, wanted);
        if local_before != self.local_ports
            || wanted_before != wanted
            || before.is_none_or(|before| ports_differ(&before, &network.services))
        {
            self.check(shared, network).await;
        }
        self.host.api_server = self.api_server(shared, network);
        self.host.runs_ingress = runs_ingress(shared);
        self.host.is_ingress_draining = shared.cluster_view.load().is_ingress_draining();
        let mut network = Arc::clone(network);
        if network.host != self.host {
            Arc::make_mut(&mut network).host = self.host.clone();
        }
        network
    }

    /// Checks the host's sockets and updates the node's conditions. Returns whether the network has to be applied again.
    pub(crate) async fn check(&mut self, shared: &Shared, network: &NodeNetwork) -> bool {
        let claims = claims(shared, network);
        let sockets = HostSocket::list(claims.iter().map(|claim| (claim.protocol, claim.port)).collect()).await;
        self.identify(shared, network, &sockets).await;
        self.local_server = self.find_local_server().await;
        let api_server = self.api_server(shared, network);
        let owners = &self.owners;
        let owned_by = |owner| {
            sockets
                .iter()
                .filter(move |socket| owners.get(&socket.inode) == Some(&owner))
        };
        let seen = owned_by(Owner::HostProgram).flat_map(HostSocket::listeners);
        let host = Host {
            listeners: self.recent.update(seen, System.monotonic()),
            ingress_ports: owned_by(Owner::Ingress)
                .map(|socket| socket.listener.address.port())
                .collect(),
            control: self.custom_control_addresses(shared),
            runs_ingress: runs_ingress(shared),
            is_ingress_draining: shared.cluster_view.load().is_ingress_draining(),
            api_server,
            families: self.host.families,
            routed_networks: shared.dynamic_info.borrow().routed_networks.clone(),
        };
        let conflicts: BTreeSet<PortConflict> = claims
            .iter()
            .flat_map(|claim| host.listeners.iter().filter_map(|listener| claim.conflict(listener)))
            .collect();
        let of_ingress = conflicts.iter().filter(|conflict| conflict.service.is_none());
        let denied: BTreeSet<u16> = of_ingress.map(|conflict| conflict.port).collect();
        report(shared, &conflicts);
        let has_changed = (&host, &denied) != (&self.host, &self.denied_to_ingress);
        self.host = host;
        self.denied_to_ingress = denied;
        has_changed
    }

    /// Determines the owners of new sockets. While the ingress does not respond, sockets on its ports stay unidentified.
    async fn identify(&mut self, shared: &Shared, network: &NodeNetwork, sockets: &[HostSocket]) {
        let present: BTreeSet<u32> = sockets.iter().map(|socket| socket.inode).collect();
        self.owners.retain(|inode, _| present.contains(inode));
        for HostSocket { listener, inode, .. } in sockets {
            if self.owners.contains_key(inode) {
                continue;
            }
            let address = listener.address;
            let mut ingress = shared.ingress.addresses().into_iter().flatten();
            let owner = if listener.protocol == Protocol::Tcp && ingress.any(|own| own.port() == address.port()) {
                match shared.ingress.listening().await {
                    Some(own) if own.contains(&address) => Owner::Ingress,
                    Some(_) => Owner::HostProgram,
                    None => continue,
                }
            } else if address.port() == DNS_PORT
                && (address.ip() == network.gateway || self.is_bridge_gateway(address.ip()).await)
            {
                Owner::DnsServer
            } else {
                Owner::HostProgram
            };
            self.owners.insert(*inode, owner);
        }
    }

    async fn is_bridge_gateway(&self, address: IpAddr) -> bool {
        let run_dir = self.local_run_dir.clone();
        let pool = blocking(move || LocalNetwork::chosen_pool(&run_dir?)).await;
        pool.and_then(|pool| pool.address(1)).map(IpAddr::V4) == Some(address)
    }

    /// Returns the port for pods of a server on this machine, if that listens and is not the only server.
    async fn find_local_server(&self) -> Option<SocketAddr> {
        let addresses = self.control.as_ref()?.0.addresses();
        if addresses.len() < 2 {
            return None;
        }
        let local = local_addresses();
        let mut servers = addresses
            .iter()
            .filter_map(|address| address.parse::<SocketAddr>().ok());
        let server = servers.find(|server| !server.ip().is_loopback() && local.contains(&server.ip()))?;
        let port = pod_port(server.port());
        let sockets = HostSocket::list([(Protocol::Tcp, port)].into()).await;
        (!sockets.is_empty()).then(|| SocketAddr::new(server.ip(), port))
    }

    /// Returns the port for pods of the server on this machine, or else of that of the agent's session, which moves to another server
    /// when one fails. The watches of a pod hang if their server's machine is lost, which is when a standby needs them to take over.
    fn server_for_pods(&self, shared: &Shared) -> Option<SocketAddr> {
        if self.local_server.is_some() {
            return self.local_server;
        }
        let known = || {
            let addresses = self.control.as_ref()?.0.addresses();
            let addresses = addresses.iter().filter_map(|address| address.parse().ok());
            addresses.min_by_key(SocketAddr::is_ipv6)
        };
        let current = *shared.session_server.borrow();
        let server = current.or_else(known)?;
        Some(SocketAddr::new(server.ip(), pod_port(server.port())))
    }

    /// Returns where the API address leads: to that server, or to a relay if the server's address is IPv6.
    fn api_server(&mut self, shared: &Shared, network: &NodeNetwork) -> Option<SocketAddrV4> {
        let server = match self.server_for_pods(shared)? {
            SocketAddr::V4(server) => return Some(server),
            server @ SocketAddr::V6(_) => server,
        };
        self.api_relay.take_if(|relay| *relay.address().ip() != network.gateway);
        if self.api_relay.is_none() {
            let started = ApiRelay::start(network.gateway, network.subnet, server);
            faults::record("start the relay to the Kubernetes API", &started);
            self.api_relay = started.ok();
        }
        let relay = self.api_relay.as_ref()?;
        relay.set_server(server);
        Some(relay.address())
    }

    fn custom_control_addresses(&self, shared: &Shared) -> BTreeSet<SocketAddr> {
        let Some((servers, agent_port)) = &self.control else {
            return BTreeSet::new();
        };
        let is_custom = |address: &SocketAddr| !Host::is_default_control_port(address.port());
        let everywhere = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let servers = servers.addresses();
        let servers = servers.iter().filter_map(|address| address.parse().ok());
        let servers = servers.filter(is_custom).map(|server| {
            let is_here = local_addresses().contains(&server.ip());
            if is_here { everywhere(server.port()) } else { server }
        });
        let for_pods = |server: SocketAddr| SocketAddr::new(server.ip(), pod_port(server.port()));
        let servers = servers.flat_map(|server| [server, for_pods(server)]);
        let cluster_view = shared.cluster_view.load();
        let peers = cluster_view.peers.values();
        let agents = peers.map(|peer| SocketAddr::new(peer.address, peer.port));
        let agents = agents.chain([everywhere(*agent_port)]).filter(is_custom);
        let relay = self.api_relay.as_ref().map(|relay| relay.address().into());
        agents.chain(servers).chain(relay).collect()
    }
}

impl Claim {
    /// Returns the conflict if `listener` receives connections that this claim would otherwise get.
    fn conflict(&self, listener: &HostListener) -> Option<PortConflict> {
        let bound = listener.address.ip();
        let overlaps = match self.address {
            None => bound.is_ipv4() || self.has_ipv6,
            Some(own) if own.is_ipv4() != bound.is_ipv4() => false,
            Some(own) => own == bound || own.is_unspecified() || bound.is_unspecified(),
        };
        let is_same_port = (self.protocol, self.port) == (listener.protocol, listener.address.port());
        (self.is_served && is_same_port && overlaps).then_some(PortConflict {
            service: self.service,
            port: self.port,
            protocol: self.protocol,
            address: Some(bound).filter(|address| !address.is_unspecified()),
        })
    }
}

/// Returns the address families of this node, which advertises `address`.
pub(crate) fn address_families(address: &str) -> AddressFamilies {
    match address.parse() {
        Ok(SocketAddr::V6(_)) => AddressFamilies::AdvertisesIpv6,
        // The boot option `ipv6.disable=1` removes this directory.
        _ if !Path::new("/proc/sys/net/ipv6").exists() => AddressFamilies::Ipv4Only,
        _ => AddressFamilies::AdvertisesIpv4,
    }
}

/// Returns whether the agent has the ingress enabled, and the operator has not excluded the node from it.
fn runs_ingress(shared: &Shared) -> bool {
    shared.ingress.addresses() != [None; 2] && !shared.cluster_view.load().is_excluded_from_ingress()
}

/// Returns the ports in host mode of this node's replicas, so that a conflict is reported before they are ready.
fn local_ports(view: &ClusterView) -> BTreeSet<(Protocol, u16)> {
    let ports = view.running().flat_map(|replica| replica.spec.ports.iter());
    let local = ports.filter(|port| port.mode == PortMode::Host);
    local
        .filter_map(|port| Some((port.protocol, port.published?)))
        .collect()
}

fn claims(shared: &Shared, network: &NodeNetwork) -> Vec<Claim> {
    let local = local_ports(&shared.cluster_view.load());
    let mut claims = Vec::new();
    for service in network.services.values() {
        let is_here = || service.endpoints.iter().any(|endpoint| endpoint.node == network.node);
        let ports = service.ports.iter().chain(service.retained_ports());
        // No host program can have a floating address.
        let floating = service.floating.as_ref().map(|floating| IpAddr::V4(floating.address));
        let ports = ports.filter(|port| floating.is_none() || port.host_ip != floating);
        let ports = ports.filter(|_| !service.node_access.is_gateway || runs_ingress(shared));
        claims.extend(ports.filter_map(|port| {
            Some(Claim {
                service: Some(service.id),
                protocol: port.protocol,
                port: port.published?,
                address: port.host_ip,
                has_ipv6: service.networks.values().any(|network| network.ipv6),
                is_served: port.mode == PortMode::Ingress
                    || local.contains(&(port.protocol, port.published?))
                    || is_here(),
            })
        }));
    }
    let ingress = shared.ingress.wanted_addresses(&shared.cluster_view.load());
    claims.extend(ingress.into_iter().flatten().map(|address| Claim {
        service: None,
        protocol: Protocol::Tcp,
        port: address.port(),
        // The ingress binds `[::]` for both families.
        address: Some(address.ip()).filter(|ip| ip.is_ipv4() || !ip.is_unspecified()),
        has_ipv6: true,
        is_served: true,
    }));
    claims
}

/// Returns whether a service wants ports in `after` that it may not have wanted in `before`.
fn ports_differ(
    before: &OrdMap<ServiceId, Arc<FrontendAssignment>>,
    after: &OrdMap<ServiceId, Arc<FrontendAssignment>>,
) -> bool {
    before.diff(after).any(|item| match item {
        DiffItem::Add(_, new) => !new.ports.is_empty(),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => old.ports != new.ports,
        DiffItem::Remove(..) => false,
    })
}

fn report(shared: &Shared, conflicts: &BTreeSet<PortConflict>) {
    shared.dynamic_info.send_if_modified(|dynamic_info| {
        let current = conflicts.iter().copied().map(NodeCondition::PortInUse);
        for condition in current
            .clone()
            .filter(|condition| !dynamic_info.conditions.contains(condition))
        {
            tracing::warn!("{condition}; leaving the port to the host program");
        }
        dynamic_info.replace_conditions(|condition| matches!(condition, NodeCondition::PortInUse(_)), current)
    });
}
