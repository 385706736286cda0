//! The DNS zone of a node: service names per network.
//!
//! On each of its networks, a service resolves by its name, its aliases and `<service>.<namespace>`. `tasks.<service>` resolves to its
//! ready replicas there, and `all.tasks.<service>` also to the others. A replica resolves by `<service>.<slot>`,
//! `<namespace>-<service>-<slot>`, its id and its hostname as soon as it is placed; of several with one name, the ready ones are
//! preferred. `_<port>._tcp.<service>` is the SRV name of a published port, by port name or number. Service and replica addresses have
//! reverse records. A client sees the names on its own service's networks; clients that are not local replicas see none. An attached
//! standalone container resolves by its name. The pod network has other names; see `cluster_domain.rs`.
//!
//! If a service has roles, its own names lead to the primary, `standby.<service>` resolves to the ready standbys, and `tasks.<service>`
//! to both.
//!
//! The names of a replica resolve to its [stable address](gantry_model::stable_address), if it has one.
//!
//! **Invariant:** names are stored in lower case and without a trailing dot.

mod cluster_domain;
mod delta;
mod replica_names;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use gantry_model::assignment::{FrontendAssignment, TargetOverride};
use gantry_model::cluster_network::{POD_NETWORK, is_cluster_name, is_label};
use gantry_model::container::AttachedContainer;
use gantry_model::dns_rule::{DnsAction, DnsRule};
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ServiceNetwork, Slot};
use gantry_model::spec::{EndpointMode, PortMapping, Protocol};
use gantry_model::{Name, ReplicaId, ServiceId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::network::members;
use crate::{DOCKER_DNS_ADDRESS, NodeNetwork, isolation, mapped_ipv6, stable};

pub use delta::ZoneDelta;

/// All names, and their visibility to clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Zone {
    /// Replicas of this node by address.
    pub clients: OrdMap<Ipv4Addr, Client>,
    /// The entries of each name, by network and name.
    pub names: OrdMap<(String, String), Vec<ZoneEntry>>,
    /// The hostnames of replicas, by name, network and service.
    pub hostnames: OrdMap<(String, String, ServiceId), HostEntry>,
    /// The address from which the node and its pods on the host network send their queries.
    pub pod_gateway: Option<Ipv4Addr>,
    /// The owners of cluster addresses, for reverse lookups.
    pub owners: AddressOwners,
    /// The parts of the cluster's pools that are in use. Reverse lookups inside them are never forwarded.
    pub pools: Vec<Ipv4Net>,
    /// The cluster's DNS rewrites and stub zones.
    pub rules: Vec<DnsRule>,
}

/// What a name stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ZoneRecord {
    /// Addresses.
    Addresses(Vec<Ipv4Addr>),
    /// Another name.
    Alias(String),
    /// The targets of a port.
    Srv(Vec<SrvTarget>),
    /// The name is in the cluster domain and does not exist.
    Missing,
}

/// A map from address to owner. Similar maps share most of their data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressOwners {
    /// Keyed by the first three bytes of the address.
    nets: OrdMap<u32, Arc<BTreeMap<Ipv4Addr, AddressOwner>>>,
}

/// A DNS client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// Its namespace.
    pub namespace: Name,
    /// The networks whose names it can resolve.
    pub networks: BTreeSet<String>,
    /// Its link aliases, each with the name that it stands for.
    pub links: BTreeMap<Name, Name>,
    /// Whether all its networks are internal, in which case it cannot use the node's resolvers.
    pub confined: bool,
    /// The servers that resolve its external names instead of the node's resolvers.
    pub own_servers: Option<OwnServers>,
}

/// The DNS servers that a client has chosen. They are queried from its network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnServers {
    /// The owner of that namespace.
    pub replica: ReplicaId,
    /// The servers, in order of preference.
    pub addresses: Vec<IpAddr>,
}

/// The addresses of one service for one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneEntry {
    /// The service.
    pub service: Arc<ZoneService>,
    /// The sorted addresses. Empty while no replica is ready.
    pub addresses: Arc<[Ipv4Addr]>,
}

/// The replicas of one service that have a hostname.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostEntry {
    /// The service's namespace.
    pub namespace: Name,
    /// The addresses of the ready replicas, or of the others if none is ready.
    pub addresses: Vec<Ipv4Addr>,
}

/// A replica on a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ZoneReplica {
    /// Its address.
    pub address: Ipv4Addr,
    /// Its slot.
    pub slot: Slot,
    /// Its id.
    pub id: ReplicaId,
}

/// A service on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneService {
    /// Its namespace.
    pub namespace: Name,
    /// Its name.
    pub name: Name,
    /// The network.
    pub network: String,
    /// Whether it stands for a standalone container, whose namespace is only that of its network.
    pub is_standalone: bool,
    /// Its replicas on that network that are not ready, are standbys, or are lost but keep their names.
    pub unready: Vec<ZoneReplica>,
    /// Its ready replicas on that network.
    pub replicas: Vec<ZoneReplica>,
    /// The hostnames of its replicas on that network. Replicas on the host network of one node share an address.
    pub hostnames: BTreeSet<(Ipv4Addr, String)>,
    /// The ports of its virtual IP, followed by its published ports.
    pub ports: Vec<PortMapping>,
    /// The replicas whose number for a named port is not the `target` of its mapping.
    pub target_overrides: Vec<TargetOverride>,
    /// The virtual IP that its name resolves to, if any.
    pub vip: Option<Ipv4Addr>,
    /// The name that its name is an alias of.
    pub external_name: Option<String>,
    /// Whether it has IPv6 on that network.
    pub ipv6: bool,
    /// Its virtual IPv6 address, if that is not mapped from the IPv4 one.
    pub vip_ipv6: Option<Ipv6Addr>,
    /// The stable addresses of its replicas on that network, by their routed addresses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stable_addresses: BTreeMap<Ipv4Addr, Ipv4Addr>,
}

/// The owner of an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressOwner {
    /// The owning service, once per network on which it has the address.
    pub services: Vec<Arc<ZoneService>>,
    /// The replica's slot, or `None` for a virtual IP.
    pub slot: Option<Slot>,
}

/// The target of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// Name of the replica.
    pub name: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// The target port.
    pub port: u16,
}

impl ZoneService {
    fn of(service: &FrontendAssignment, network: &str, attached: &ServiceNetwork) -> Self {
        let addresses: BTreeSet<Ipv4Addr> = members(service, network).collect();
        let (replicas, unready) = replicas_among(service, &addresses);
        let hosts = service.hosts.iter().chain(stable::lost_slots(service));
        let hosts = hosts.filter(|host| addresses.contains(&host.address));
        let hostnames = hosts.filter_map(|host| {
            let hostname = host.hostname.as_ref()?.trim_end_matches('.');
            Some((host.address, hostname.to_ascii_lowercase()))
        });
        let published = service.ports.iter().map(|port| PortMapping {
            name: port.name.clone(),
            protocol: port.protocol,
            port: port.target,
            target: port.target,
            target_name: None,
        });
        Self {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            network: network.to_string(),
            is_standalone: false,
            unready,
            replicas,
            hostnames: hostnames.collect(),
            ports: service.vip_ports.iter().cloned().chain(published).collect(),
            target_overrides: service.target_overrides.clone(),
            vip: attached.vip.filter(|_| service.endpoint_mode == EndpointMode::Vip),
            external_name: service.external_name.clone(),
            // Clients would prefer IPv6, on which the pods of a single-stack Service need not listen.
            ipv6: attached.ipv6
                && (network != POD_NETWORK || !service.has_selector || service.traffic.resolves_to_ipv6),
            vip_ipv6: attached.vip_ipv6,
            stable_addresses: service
                .stable_replicas
                .iter()
                .filter_map(|replica| Some((replica.address, stable::address_on(*replica, attached)?)))
                .collect(),
        }
    }

    fn all_replicas(&self) -> impl Iterator<Item = &ZoneReplica> {
        self.replicas.iter().chain(&self.unready)
    }

    /// Returns the address by which peers know a replica.
    fn public_address(&self, routed: Ipv4Addr) -> Ipv4Addr {
        self.stable_addresses.get(&routed).copied().unwrap_or(routed)
    }

    /// Returns the addresses of the ready replicas in a slot, or of the others if none is ready.
    fn in_slot(&self, slot: Slot) -> Vec<Ipv4Addr> {
        let addresses = |replicas: &[ZoneReplica]| -> Vec<Ipv4Addr> {
            let matching = replicas.iter().filter(|replica| replica.slot == slot);
            matching.map(|replica| replica.address).collect()
        };
        let ready = addresses(&self.replicas);
        if ready.is_empty() {
            addresses(&self.unready)
        } else {
            ready
        }
    }

    /// Returns whether `name` is its own with the namespace, as `tasks.shop` is for a service called `tasks`.
    fn is_named(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&format!("{}.{}", self.name, self.namespace))
    }

    /// Returns a name such as `web.3.shop`.
    fn replica_name(&self, slot: Slot) -> String {
        lowercase(format!("{}.{slot}.{}", self.name, self.namespace))
    }
}

impl Client {
    /// Returns a queried name in its stored form, or the target if it is a link alias.
    fn target_of(&self, name: &str) -> String {
        let name = name.trim_end_matches('.');
        let mut links = self.links.iter();
        let link = links.find(|(alias, _)| alias.as_str().eq_ignore_ascii_case(name));
        link.map_or(name, |(_, target)| target.as_str()).to_ascii_lowercase()
    }

    fn owns(&self, entry: &ZoneEntry) -> bool {
        entry.service.namespace == self.namespace && !entry.service.is_standalone
    }
}

impl AddressOwners {
    /// Returns the owner of an address.
    #[must_use]
    pub fn get(&self, address: Ipv4Addr) -> Option<&AddressOwner> {
        self.nets.get(&(u32::from(address) >> 8))?.get(&address)
    }

    /// Returns the map entry for an address.
    pub(crate) fn entry(&mut self, address: Ipv4Addr) -> Entry<'_, Ipv4Addr, AddressOwner> {
        let net = self.nets.entry(u32::from(address) >> 8).or_default();
        Arc::make_mut(net).entry(address)
    }

    /// Removes the owner of an address.
    pub(crate) fn remove(&mut self, address: Ipv4Addr) {
        let key = u32::from(address) >> 8;
        let Some(net) = self.nets.get_mut(&key) else {
            return;
        };
        let net = Arc::make_mut(net);
        net.remove(&address);
        if net.is_empty() {
            self.nets.remove(&key);
        }
    }

    /// Iterates over all owned addresses.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.nets.values().flat_map(|net| net.keys().copied())
    }
}

impl AddressOwner {
    fn name(&self) -> Option<String> {
        let service = self.services.first()?;
        Some(match self.slot {
            Some(slot) => service.replica_name(slot),
            None => lowercase(format!("{}.{}", service.name, service.namespace)),
        })
    }
}

impl Zone {
    pub(crate) fn build(network: &NodeNetwork) -> Self {
        let mut zone = Self {
            pools: Ipv4Net::aggregate(network.subnets().chain(network.vip_ranges())),
            pod_gateway: network.host.api_server.map(|_| network.gateway),
            rules: network.dns_rules.clone(),
            ..Self::default()
        };
        let internal = isolation::internal_networks(network);
        for (id, replica) in &network.replicas {
            let confined = network
                .own_networks(replica)
                .all(|name| internal.contains(name.as_str()));
            // Two addresses lead to this server, which must not forward to itself. A server that cannot be reached would delay the failure.
            let addresses = replica.dns.iter().filter(|address| {
                **address != network.gateway
                    && **address != DOCKER_DNS_ADDRESS
                    && !(confined && Self::is_external(network, replica, **address))
            });
            let own_servers = OwnServers {
                replica: *id,
                addresses: addresses.copied().collect(),
            };
            let client = Client {
                namespace: replica.namespace.clone(),
                networks: replica.networks.clone(),
                links: replica.links.clone(),
                confined,
                own_servers: (!own_servers.addresses.is_empty()).then_some(own_servers),
            };
            zone.clients.insert(replica.address, client);
        }
        // A gateway may have the name of a service.
        for service in network
            .services
            .values()
            .filter(|service| !service.node_access.is_gateway)
        {
            for (name, attached) in &service.networks {
                zone.add_service(name, service, attached);
            }
        }
        let remote = network.peers.values().flat_map(|peer| &peer.attached);
        for attached in network.attached.iter().chain(remote) {
            if let Some((namespace, ipv6)) = network.known_network(&attached.network) {
                zone.add_attached(attached, namespace, ipv6);
            }
        }
        zone
    }

    /// Returns whether an IPv4 address is outside the cluster, for a replica. Static addresses are inside, whatever their subnet.
    fn is_external(network: &NodeNetwork, replica: &crate::LocalReplica, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address else { return false };
        let mut networks = network.services.values().flat_map(|service| &service.networks);
        let mut pools = network.replica_pools.iter().chain(&network.service_pools);
        let remote = network.peers.values().flat_map(|peer| &peer.attached);
        let mut containers = network.attached.iter().chain(remote);
        !(address.is_loopback()
            || pools.any(|pool| pool.contains(address))
            || networks.any(|(name, attached)| attached.vip == Some(address) && replica.networks.contains(name))
            || containers.any(|container| container.static_address == Some(address)))
    }

    /// Adds the names of a standalone container, except those that a service has on the network. Containers may share an alias.
    fn add_attached(&mut self, attached: &AttachedContainer, namespace: &Name, ipv6: bool) {
        let own = std::iter::once(&attached.name).chain(&attached.aliases);
        let is_free = |name: &String| {
            let mut entries = self.entries_on(&attached.network, name).into_iter().flatten();
            entries.all(|entry| entry.service.is_standalone)
        };
        let names: BTreeSet<String> = own.map(|name| lowercase(name.to_string())).filter(is_free).collect();
        if names.is_empty() {
            return;
        }
        let named = Arc::new(ZoneService {
            namespace: namespace.clone(),
            name: attached.name.clone(),
            network: attached.network.clone(),
            is_standalone: true,
            unready: Vec::new(),
            replicas: Vec::new(),
            hostnames: BTreeSet::new(),
            ports: Vec::new(),
            target_overrides: Vec::new(),
            vip: None,
            external_name: None,
            ipv6,
            vip_ipv6: None,
            stable_addresses: BTreeMap::new(),
        });
        // The IPv6 address is derived from the answer, and a static address has none.
        let addresses: Arc<[Ipv4Addr]> =
            Arc::from([attached.static_address.filter(|_| !ipv6).unwrap_or(attached.address)]);
        for name in names {
            self.add_name(&named, format!("{name}.{namespace}"), &addresses);
            self.add_name(&named, name, &addresses);
        }
        self.add_owner(&named, Some(attached.address), None);
        self.add_owner(&named, attached.static_address, None);
    }

    fn add_service(&mut self, network: &str, service: &FrontendAssignment, attached: &ServiceNetwork) {
        let named = Arc::new(ZoneService::of(service, network, attached));
        self.add_owner(&named, attached.vip, None);
        if !service.has_selector {
            for replica in named.all_replicas() {
                self.add_owner(&named, Some(replica.address), Some(replica.slot));
                let slot_address = named.stable_addresses.get(&replica.address).copied();
                let slot_address = slot_address.filter(|address| Some(*address) != attached.vip);
                self.add_owner(&named, slot_address, Some(replica.slot));
            }
        }
        if service.endpoint_mode == EndpointMode::None {
            return;
        }
        let endpoints: Arc<[Ipv4Addr]> = named.replicas.iter().map(|replica| replica.address).collect();
        let resolved = match named.vip {
            Some(vip) => Arc::from([stable::only_slot(service).unwrap_or(vip)]),
            // As for virtual IPs: a rollout is adding the network, and the client may share another one.
            None if endpoints.is_empty() => {
                let all: BTreeSet<Ipv4Addr> = service.endpoints.iter().map(|endpoint| endpoint.address).collect();
                all.into_iter().collect()
            }
            None => Arc::clone(&endpoints),
        };
        if network == POD_NETWORK {
            if is_label(service.name.as_str()) && is_label(service.namespace.as_str()) {
                self.add_name(&named, named.cluster_name(), &resolved);
            }
            return;
        }
        self.add_hostnames(service.id, &named);
        let own = [
            service.name.to_string(),
            format!("{}.{}", service.name, service.namespace),
        ];
        let names: BTreeSet<String> = attached.names.iter().chain(&own).cloned().map(lowercase).collect();
        for name in names {
            self.add_name(&named, name, &resolved);
        }
        self.add_replica_lists(service, &named, &own, endpoints);
    }

    /// Adds the names that list ready replicas, below each of the service's `own` names.
    fn add_replica_lists(
        &mut self,
        service: &FrontendAssignment,
        named: &Arc<ZoneService>,
        own: &[String],
        mut ready: Arc<[Ipv4Addr]>,
    ) {
        if service.roles.is_some() {
            let listed: BTreeSet<Ipv4Addr> = service.standby_addresses().collect();
            let others = named.unready.iter().map(|replica| replica.address);
            let standbys: Arc<[Ipv4Addr]> = others.filter(|address| listed.contains(address)).collect();
            for name in own {
                self.add_name(named, format!("standby.{name}"), &standbys);
            }
            let both: BTreeSet<Ipv4Addr> = ready.iter().chain(standbys.iter()).copied().collect();
            ready = both.into_iter().collect();
        }
        for name in own {
            self.add_name(named, format!("tasks.{name}"), &ready);
        }
    }

    fn add_name(&mut self, service: &Arc<ZoneService>, name: String, addresses: &Arc<[Ipv4Addr]>) {
        let entries = self
            .names
            .entry((service.network.clone(), lowercase(name)))
            .or_default();
        entries.push(ZoneEntry {
            service: Arc::clone(service),
            addresses: Arc::clone(addresses),
        });
    }

    fn add_hostnames(&mut self, id: ServiceId, named: &ZoneService) {
        let mut by_name: BTreeMap<&str, (Vec<Ipv4Addr>, Vec<Ipv4Addr>)> = BTreeMap::new();
        for (address, hostname) in &named.hostnames {
            let is_ready = named
                .replicas
                .binary_search_by_key(address, |replica| replica.address)
                .is_ok();
            let (ready, unready) = by_name.entry(hostname).or_default();
            let addresses = if is_ready { ready } else { unready };
            addresses.push(*address);
        }
        for (name, (ready, unready)) in by_name {
            let entry = HostEntry {
                namespace: named.namespace.clone(),
                addresses: if ready.is_empty() { unready } else { ready },
            };
            self.hostnames
                .insert((name.to_string(), named.network.clone(), id), entry);
        }
    }

    fn add_owner(&mut self, named: &Arc<ZoneService>, address: Option<Ipv4Addr>, slot: Option<Slot>) {
        let Some(address) = address else { return };
        let services = Vec::new();
        let owner = self.owners.entry(address).or_insert(AddressOwner { services, slot });
        owner.services.push(Arc::clone(named));
    }

    /// Resolves any name for the client at `source`. Returns `None` if it is not one of the cluster's that the client sees.
    #[must_use]
    pub fn resolve(&self, source: Ipv4Addr, name: &str) -> Option<ZoneRecord> {
        self.cluster_record(source, name)
            .or_else(|| self.lookup(source, name).map(ZoneRecord::Addresses))
            .or_else(|| self.srv_targets(source, name).map(ZoneRecord::Srv))
    }

    /// Returns how the cluster's rules resolve an external name. They apply only to a client that uses the node's resolvers.
    #[must_use]
    pub fn action_for(&self, source: Ipv4Addr, name: &str) -> Option<&DnsAction> {
        if self.rules.is_empty() || !self.allows_external(source) || self.own_servers(source).is_some() {
            return None;
        }
        // A client that cannot resolve the target keeps the public address of the name.
        DnsRule::select(&self.rules, name).filter(|action| {
            self.is_pod(source) || !matches!(action, DnsAction::Alias(target) if is_cluster_name(target))
        })
    }

    /// Resolves the addresses of a name for the client at `source`. Returns `None` if the name is not visible to the client.
    ///
    /// A link alias stands for its target. The client's own services come first, on any network, then its own hostnames, the names of
    /// slots, and last what other namespaces have chosen. The first network that has the name is used, and the addresses of its owners
    /// there are merged.
    #[must_use]
    pub fn lookup(&self, source: Ipv4Addr, name: &str) -> Option<Vec<Ipv4Addr>> {
        let client = self.clients.get(&source)?;
        let name = client.target_of(name);
        self.lookup_public(client, &name).or_else(|| {
            // Docker also resolves `NAME.NETWORK`, which selects one of several common networks.
            let (name, suffix) = name.rsplit_once('.')?;
            let mut networks = client.networks.iter();
            let network = networks.find(|network| network.eq_ignore_ascii_case(suffix) && *network != POD_NETWORK)?;
            let on_network = Client {
                networks: BTreeSet::from([network.clone()]),
                ..client.clone()
            };
            self.lookup_public(&on_network, name)
        })
    }

    /// Like [`Self::lookup`], for a name in its stored form.
    fn lookup_public(&self, client: &Client, name: &str) -> Option<Vec<Ipv4Addr>> {
        let mut addresses = self.lookup_routed(client, name)?;
        let is_id = name.parse::<ReplicaId>().is_ok();
        for address in &mut addresses {
            *address = self.public_address(client, *address, is_id);
        }
        addresses.sort_unstable();
        addresses.dedup();
        Some(addresses)
    }

    /// Returns the stable address of the replica with a routed address, on its first network in common with the client. With
    /// `is_exclusive`, an address that several replicas share does not count.
    fn public_address(&self, client: &Client, routed: Ipv4Addr, is_exclusive: bool) -> Ipv4Addr {
        let mut services = self.owners.get(routed).into_iter().flat_map(|owner| &owner.services);
        let Some(service) = services.find(|service| client.networks.contains(&service.network)) else {
            return routed;
        };
        let public = service.public_address(routed);
        let is_shared = || Some(public) == service.vip && service.all_replicas().nth(1).is_some();
        if is_exclusive && is_shared() { routed } else { public }
    }

    /// Like [`Self::lookup`], with the routed addresses of replicas.
    fn lookup_routed(&self, client: &Client, name: &str) -> Option<Vec<Ipv4Addr>> {
        if let Some(addresses) = self.compatibility_name(client, name) {
            return Some(addresses.into_iter().collect());
        }
        let entries = self.zone_entries(client, name);
        if !entries.iter().flatten().any(|entry| client.owns(entry)) {
            let replicas = self
                .hostname(client, name, Some(&client.namespace))
                .or_else(|| self.slot(client, name))
                .or_else(|| self.all_tasks(client, name))
                .or_else(|| self.compose_name(client, name));
            // In `web.2024`, the last label may be a namespace.
            if let Some(addresses) = replicas.filter(|found| !found.is_empty() || entries.is_none()) {
                return Some(addresses.into_iter().collect());
            }
        }
        let addresses: BTreeSet<Ipv4Addr> = match entries {
            // Fast path: a single entry is already sorted.
            Some(entries) if entries.len() == 1 => return Some(entries[0].addresses.to_vec()),
            Some(entries) => entries
                .iter()
                .flat_map(|entry| entry.addresses.iter().copied())
                .collect(),
            // A hostname such as `git.example.org` is also a public name, which it must not take from other namespaces.
            None if name.contains('.') => return None,
            None => self
                .replica_id(client, name)
                .or_else(|| self.hostname(client, name, None))?,
        };
        Some(addresses.into_iter().collect())
    }

    /// Returns the IPv6 addresses for the IPv4 result of a lookup, skipping services without IPv6.
    #[must_use]
    pub fn lookup_ipv6(&self, source: Ipv4Addr, addresses: &[Ipv4Addr]) -> Vec<Ipv6Addr> {
        let Some(client) = self.clients.get(&source) else {
            return Vec::new();
        };
        let of_ipv6 = |address: &Ipv4Addr| {
            let owner = self.owners.get(*address)?;
            let mut services = owner.services.iter();
            let service = services.find(|service| service.ipv6 && client.networks.contains(&service.network))?;
            let chosen = service.vip_ipv6.filter(|_| owner.slot.is_none());
            Some(chosen.unwrap_or_else(|| mapped_ipv6(*address)))
        };
        addresses.iter().filter_map(of_ipv6).collect()
    }

    fn entries_on(&self, network: &str, name: &str) -> Option<&Vec<ZoneEntry>> {
        self.names.get(&(network.to_string(), name.to_string()))
    }

    /// Iterates over the entries of a network's names that start with `prefix`.
    fn entries_from<'a>(&'a self, network: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a ZoneEntry> {
        let from = self.names.range((network.to_string(), prefix.to_string())..);
        from.take_while(move |((on, name), _)| on == network && name.starts_with(prefix))
            .flat_map(|(_, entries)| entries)
    }

    /// Returns the entries of the client's own namespace on the first network that has any, or else all on the first that has the name.
    fn zone_entries(&self, client: &Client, name: &str) -> Option<Vec<&ZoneEntry>> {
        let mut first = None;
        for entries in client
            .networks
            .iter()
            .filter_map(|network| self.entries_on(network, name))
        {
            let own: Vec<&ZoneEntry> = entries.iter().filter(|entry| client.owns(entry)).collect();
            if !own.is_empty() {
                return Some(own);
            }
            first = first.or(Some(entries));
        }
        first.map(|entries| entries.iter().collect())
    }

    /// Resolves an SRV name such as `_http._tcp.web` or `_80._tcp.web`. Returns `None` if the service is not visible to
    /// the client.
    #[must_use]
    pub fn srv_targets(&self, source: Ipv4Addr, name: &str) -> Option<Vec<SrvTarget>> {
        let client = self.clients.get(&source)?;
        let name = lowercase(name.trim_end_matches('.').to_string());
        let mut labels = name.splitn(3, '.');
        let port = labels.next()?.strip_prefix('_')?;
        let protocol = match labels.next()? {
            "_tcp" => Protocol::Tcp,
            "_udp" => Protocol::Udp,
            _ => return None,
        };
        let is_match = |spec: &&PortMapping| {
            let named = spec.name.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(port));
            spec.protocol == protocol && (named || spec.target.to_string() == port)
        };
        let mut srv_targets = BTreeSet::new();
        let owner = labels.next()?;
        let is_list = owner.starts_with("standby.") || owner.starts_with("tasks.");
        for zone_entry in self.zone_entries(client, owner)? {
            let service = &zone_entry.service;
            let targets: BTreeSet<u16> = service.ports.iter().filter(is_match).map(|port| port.target).collect();
            let is_listed = |replica: &&ZoneReplica| zone_entry.addresses.binary_search(&replica.address).is_ok();
            let replicas: Vec<&ZoneReplica> = match is_list && !service.is_named(owner) {
                true => service.all_replicas().filter(is_listed).collect(),
                false => service.replicas.iter().collect(),
            };
            let pairs = targets
                .iter()
                .flat_map(|port| replicas.iter().map(move |replica| (*port, replica)));
            srv_targets.extend(pairs.map(|(port, replica)| SrvTarget {
                name: service.replica_name(replica.slot),
                address: service.public_address(replica.address),
                port,
            }));
        }
        Some(srv_targets.into_iter().collect())
    }

    /// Returns the name of an address, if it is visible to the client at `source`.
    #[must_use]
    pub fn reverse_lookup(&self, source: Ipv4Addr, address: Ipv4Addr) -> Option<String> {
        if self.is_pod(source)
            && let Some(name) = self.cluster_name_of(address)
        {
            return Some(name);
        }
        let client = self.clients.get(&source)?;
        let owner = self.owners.get(address)?;
        let mut services = owner.services.iter();
        services
            .any(|service| client.networks.contains(&service.network))
            .then(|| owner.name())?
    }

    /// Returns the virtual IP of the service that has a static IPv6 address on one of the client's networks.
    #[must_use]
    pub fn ipv4_of_static(&self, source: Ipv4Addr, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let networks = self.clients.get(&source)?.networks.iter();
        let mut entries = networks.flat_map(|network| self.entries_from(network, "tasks."));
        let owner = entries.find(|entry| entry.service.vip_ipv6 == Some(address))?;
        owner.service.vip
    }

    /// Returns whether the client at `source` may resolve external names.
    #[must_use]
    pub fn allows_external(&self, source: Ipv4Addr) -> bool {
        let client = self.clients.get(&source);
        client.is_none_or(|client| !client.confined || client.own_servers.is_some())
    }

    /// Returns the servers that the client at `source` has chosen, if any.
    #[must_use]
    pub fn own_servers(&self, source: Ipv4Addr) -> Option<&OwnServers> {
        self.clients.get(&source)?.own_servers.as_ref()
    }

    /// Returns whether the address is one of the cluster's.
    #[must_use]
    pub fn owns(&self, address: Ipv4Addr) -> bool {
        self.pools.iter().any(|pool| pool.contains(address)) || self.owners.get(address).is_some()
    }
}

fn lowercase(mut name: String) -> String {
    name.make_ascii_lowercase();
    name
}

/// Returns the ready and the other replicas that have one of these addresses, sorted by address.
fn replicas_among(service: &FrontendAssignment, members: &BTreeSet<Ipv4Addr>) -> (Vec<ZoneReplica>, Vec<ZoneReplica>) {
    let member = |address, slot, id| members.contains(&address).then_some(ZoneReplica { address, slot, id });
    let endpoints = service.endpoints.iter();
    let mut ready: Vec<ZoneReplica> = endpoints
        .filter_map(|endpoint| member(endpoint.address, endpoint.slot, endpoint.replica))
        .collect();
    ready.sort_unstable();
    ready.dedup_by_key(|replica| replica.address);
    let hosts = service.hosts.iter().chain(stable::lost_slots(service));
    let mut unready: Vec<ZoneReplica> = hosts
        .filter_map(|host| member(host.address, host.slot, host.replica))
        .collect();
    unready.retain(|replica| ready.binary_search(replica).is_err());
    unready.sort_unstable();
    (ready, unready)
}
