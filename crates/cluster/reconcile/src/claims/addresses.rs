//! Allocates virtual IPs and published ports to frontends.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::limits::ALLOCATION_STEPS_MAX;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{Node, Service, ServiceNetwork};
use gantry_model::resource::{FrontendNetwork, FrontendSpec, FrontendStatus};
use gantry_model::spec::{EndpointMode, NetworkAttachment, PolicyPorts, PortSpec, Protocol, ServiceSpec};
use gantry_model::{ApiError, Cause, Name, ServiceId, SmallMap, pools};
use gantry_state::{Claimant, Frontend, State};

use super::port_numbers::{Candidates, PortKey, PortRequest, overlaps, ranges, subtract};
use super::reserved::ReservedPorts;
use super::{floating, withheld};

/// What gets a VIP of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VipScope {
    /// A service, whose replicas are on all its networks.
    Service,
    /// Each network of a frontend, whose selector may match other replicas on each.
    Network,
}

/// A service or frontend that needs names and VIPs on its networks.
struct AttachRequest<'a> {
    name: &'a Name,
    mode: EndpointMode,
    /// Its stored version, whose VIPs it keeps.
    existing: Option<Frontend<'a>>,
    vips: VipScope,
}

/// Tracks the addresses and ports of stored services and of services being admitted.
pub struct AddressAllocator<'a> {
    state: &'a State,
    /// The service pools.
    pools: Vec<Ipv4Net>,
    /// The result of [`Self::find_vip_ranges`].
    vip_ranges: OnceCell<[Vec<Ipv4Net>; 2]>,
    /// VIPs of the services being admitted.
    vips: BTreeSet<Ipv4Addr>,
    /// Static addresses from manifests, with their owners.
    static_addresses: BTreeMap<IpAddr, String>,
    /// Ports of the services being admitted, with their owners.
    ports: BTreeMap<PortKey, String>,
    /// The keys of `ports` by service.
    claimed: BTreeMap<ServiceId, Vec<PortKey>>,
    /// For a port that a search found unusable, the next number that may be usable. Cleared when a port is released.
    skips: BTreeMap<PortKey, u32>,
    /// Number of ports and VIPs examined so far.
    steps: Cell<usize>,
    /// Services already processed, whose stored ports no longer count.
    decided: BTreeSet<ServiceId>,
    reserved: ReservedPorts<'a>,
    /// The ports of all isolated namespaces. Collected on first use, because there may be thousands of namespaces.
    given_ports: OnceCell<Vec<PolicyPorts>>,
}

impl<'a> AddressAllocator<'a> {
    /// Creates an allocator on top of the stored services.
    pub fn of(state: &'a State) -> Self {
        Self {
            state,
            pools: state
                .cluster()
                .map(|cluster| cluster.config.service_pools.clone())
                .unwrap_or_default(),
            vip_ranges: OnceCell::new(),
            vips: BTreeSet::new(),
            static_addresses: BTreeMap::new(),
            ports: BTreeMap::new(),
            claimed: BTreeMap::new(),
            skips: BTreeMap::new(),
            steps: Cell::new(0),
            decided: BTreeSet::new(),
            reserved: ReservedPorts::of(state),
            given_ports: OnceCell::new(),
        }
    }

    /// Reserves the servers' ports. Call this before allocating any port.
    pub fn reserve_server_ports(&mut self, ports: &[u16]) {
        self.reserved.servers = ports.to_vec();
    }

    /// Assigns a service's published ports. An automatic port keeps its number or gets a free one, in an isolated namespace
    /// among those that it has been given, and in another namespace none of those.
    ///
    /// # Errors
    /// Fails if another service or Gantry itself uses a port, or if the automatic range is exhausted.
    pub fn ports(
        &mut self,
        object: &str,
        id: ServiceId,
        namespace: &Name,
        ports: &[PortSpec],
    ) -> Result<Vec<PortSpec>, ApiError> {
        let mut own = self.release_ports(id);
        let stored = self.state.frontend(id).map_or(&[][..], |frontend| frontend.requested);
        for port in ports {
            // A node that joined later with this port must not block changes of the service.
            if let Err(error) = self.reserved.check(object, port)
                && !stored.contains(port)
            {
                return Err(error);
            }
        }
        let stored = self.state.frontend(id).into_iter().flat_map(Frontend::exclusive_ports);
        let stored: BTreeMap<_, _> = stored
            .map(|port| ((port.target, port.protocol), PortKey::of(port)))
            .collect();
        let former = |port: &PortSpec| stored.get(&(port.target, port.protocol)).copied().flatten();
        let mut numbered = ports.to_vec();
        // Container ports that were published before choose first, so that adding or reordering ports renumbers none of them.
        let mut by_priority: Vec<&mut PortSpec> = numbered.iter_mut().collect();
        by_priority.sort_by_key(|port| former(port).is_none());
        for port in by_priority {
            let is_exclusive = port.is_exclusive();
            if port.published.is_none() || port.published_last.is_some() {
                let request = PortRequest {
                    port,
                    candidates: self.candidates(port, namespace),
                    former: former(port),
                };
                port.published = Some(self.number(object, &request, &mut own)?);
                port.published_last = None;
            }
            if let Some(key) = PortKey::of(port).filter(|_| is_exclusive) {
                self.claim_port(object, id, key)?;
                own.remove(&key);
            }
            self.check_steps(object)?;
        }
        Ok(numbered)
    }

    fn candidates(&self, port: &PortSpec, namespace: &Name) -> Candidates {
        // Admission refuses every number that an isolated namespace has not been given, so none needs to be left out.
        if let Some(isolation) = self.state.isolation(namespace) {
            let all = ranges(port, &isolation.ports);
            return Candidates {
                unreserved: all.clone(),
                all,
            };
        }
        let given_ports = self.given_ports.get_or_init(|| {
            let isolated = self.state.isolated_namespaces();
            isolated.flat_map(|(_, isolation)| isolation.ports.clone()).collect()
        });
        let all = ranges(port, &[]);
        let mut unreserved = all.clone();
        for given in given_ports.iter().filter(|given| given.protocol == port.protocol) {
            unreserved = subtract(&unreserved, *given);
        }
        Candidates { all, unreserved }
    }

    /// Releases the service's ports and returns them.
    fn release_ports(&mut self, id: ServiceId) -> BTreeSet<PortKey> {
        let mut own: BTreeSet<PortKey> = self.claimed.remove(&id).into_iter().flatten().collect();
        for key in &own {
            self.ports.remove(key);
        }
        let mut is_freed = !own.is_empty();
        if self.decided.insert(id)
            && let Some(stored) = self.state.frontend(id)
        {
            own.extend(stored.exclusive_ports().filter_map(PortKey::of));
            is_freed |= !stored.published.is_empty();
        }
        if is_freed {
            self.skips.clear();
        }
        own
    }

    /// Returns the port's `former` number, another one that the service had, or else the first free one.
    fn number(
        &mut self,
        object: &str,
        request: &PortRequest<'_>,
        own: &mut BTreeSet<PortKey>,
    ) -> Result<u16, ApiError> {
        let PortRequest {
            port,
            candidates,
            former,
        } = request;
        let ranges = &candidates.all;
        let former = former.filter(|key| own.contains(key) && request.is_in_range(key));
        let others = ranges.iter().flat_map(|(first, _)| {
            let from_first = own.range(PortKey::wildcard(port.protocol, *first)..).copied();
            from_first.take_while(|key| request.is_in_range(key))
        });
        let kept = former
            .into_iter()
            .chain(others)
            .find(|key| self.is_usable(&PortKey::with_number(port, key.number)));
        if let Some(key) = kept {
            own.remove(&key);
            return Ok(key.number);
        }
        let free = candidates
            .unreserved
            .iter()
            .find_map(|(first, last)| self.first_free(port, *first, *last));
        free.ok_or_else(|| {
            let (first, last) = ranges[0];
            let mut reason = format!("no free port from {first} to {last} for container port {}", port.target);
            if candidates.unreserved != *ranges {
                reason.push_str(", apart from those of isolated namespaces");
            }
            ApiError::exhausted(object, reason).hint("specify the published port explicitly")
        })
    }

    /// Returns the lowest usable number of a range. Later searches skip the numbers that this one has passed.
    fn first_free(&mut self, port: &PortSpec, first: u16, last: u16) -> Option<u16> {
        let mut next = u32::from(first);
        let mut passed = Vec::new();
        let found = loop {
            let Some(number) = u16::try_from(next).ok().filter(|number| *number <= last) else {
                break None;
            };
            let key = PortKey::with_number(port, number);
            next = match self.skips.get(&key) {
                Some(later) => *later,
                None if self.is_usable(&key) => break Some(number),
                None => next + 1,
            };
            passed.push(key);
        };
        self.skips.extend(passed.into_iter().map(|key| (key, next)));
        found
    }

    fn is_usable(&self, key: &PortKey) -> bool {
        self.conflict(key).is_none() && !self.reserved.contains(key.protocol, key.number)
    }

    /// Returns the service that publishes the port on an overlapping address.
    fn conflict(&self, key: &PortKey) -> Option<String> {
        self.count_step();
        let wildcard = PortKey::wildcard(key.protocol, key.number);
        let pending = if key.address.is_some() {
            self.ports.get(&wildcard).or_else(|| self.ports.get(key))
        } else {
            let last = PortKey {
                address: Some(IpAddr::from([u16::MAX; 8])),
                ..wildcard
            };
            self.ports.range(wildcard..=last).next().map(|(_, owner)| owner)
        };
        pending.cloned().or_else(|| self.stored_conflict(key))
    }

    /// Returns the stored service that publishes the port on an overlapping address, unless its ports have been released.
    fn stored_conflict(&self, key: &PortKey) -> Option<String> {
        self.state
            .publishers(key.protocol, key.number)
            .filter(|(service, _)| !self.decided.contains(&service.id))
            .inspect(|_| self.count_step())
            .find(|(_, other)| overlaps(key.address, *other))
            .map(|(service, _)| service.object())
    }

    fn count_step(&self) {
        self.steps.set(self.steps.get() + 1);
    }

    /// Ends a request whose searches defeat `skips`, such as one that scans a full range for thousands of addresses.
    fn check_steps(&self, object: &str) -> Result<(), ApiError> {
        if self.steps.get() <= ALLOCATION_STEPS_MAX {
            return Ok(());
        }
        let reason =
            format!("the search for free ports and addresses exceeds the limit of {ALLOCATION_STEPS_MAX} candidates");
        Err(ApiError::exhausted(object, reason)
            .hint("specify published ports explicitly, or apply fewer services at once"))
    }

    fn claim_port(&mut self, object: &str, id: ServiceId, key: PortKey) -> Result<(), ApiError> {
        if let Some(owner) = self.conflict(&key) {
            let reason = format!("port {}/{} is already published by {owner}", key.number, key.protocol);
            return Err(ApiError::conflict(object, reason)
                .caused_by(Cause::Setting("ports".to_string()))
                .hint("publish another port, or delete that service"));
        }
        self.ports.insert(key, object.to_string());
        self.claimed.entry(id).or_default().push(key);
        Ok(())
    }

    /// Assigns a service's names and VIPs on its networks. It has the same VIP on all of them unless the manifest sets
    /// an address, so the VIP that a client has cached outlives a change of networks.
    ///
    /// # Errors
    /// Fails if the VIP pool is exhausted or a static address is in use.
    pub fn attach(
        &mut self,
        object: &str,
        name: &Name,
        spec: &ServiceSpec,
        existing: Option<&Service>,
    ) -> Result<SmallMap<String, ServiceNetwork>, ApiError> {
        let existing = existing.and_then(|service| Claimant::from(service).frontend());
        let attachments = spec.networks.values();
        let request = AttachRequest {
            name,
            mode: spec.endpoint_mode,
            existing,
            vips: VipScope::Service,
        };
        self.attach_all(object, request, attachments)
    }

    /// Assigns the names, VIPs, floating address and published ports of a stored frontend, like [`Self::attach`] and [`Self::ports`].
    ///
    /// # Errors
    /// As those methods.
    pub fn frontend(&mut self, claimant: Claimant<'_>, spec: &FrontendSpec) -> Result<FrontendStatus, ApiError> {
        let object = claimant.object();
        let existing = self.state.frontend(claimant.id);
        let attachments: Vec<NetworkAttachment> = spec.networks.iter().map(FrontendNetwork::attachment).collect();
        // A frontend waits for an address that is not available, and keeps the one that it has until then.
        let floating_address = floating::floating_address(self.state, claimant, &spec.traffic)
            .unwrap_or_else(|_| existing.and_then(|stored| stored.floating_address));
        let mut published = self.ports(&object, claimant.id, claimant.namespace, &spec.published)?;
        if let Some(port) = spec.traffic.health_check_port {
            self.claim_port(&object, claimant.id, PortKey::wildcard(Protocol::Tcp, port))?;
        }
        if let Some(address) = floating_address {
            published.extend(spec.ports.iter().map(|mapping| PortSpec {
                host_ip: Some(address.into()),
                ..mapping.published(mapping.port)
            }));
        }
        let request = AttachRequest {
            name: claimant.name,
            mode: spec.endpoint_mode,
            existing,
            vips: VipScope::Network,
        };
        Ok(FrontendStatus {
            floating_address,
            loopback_ports: existing.map(|stored| stored.loopback_ports.clone()).unwrap_or_default(),
            published,
            networks: self.attach_all(&object, request, attachments.iter())?,
        })
    }

    fn attach_all<'b>(
        &mut self,
        object: &str,
        request: AttachRequest<'_>,
        attachments: impl Iterator<Item = &'b NetworkAttachment>,
    ) -> Result<SmallMap<String, ServiceNetwork>, ApiError> {
        let AttachRequest {
            name,
            mode,
            existing,
            vips,
        } = request;
        let attachments: Vec<&NetworkAttachment> = attachments.collect();
        let stored = existing.into_iter().flat_map(|frontend| frontend.networks.values());
        let mut shared_vip = stored
            .filter_map(|network| network.vip)
            .find(|vip| self.is_in_pool(*vip) && !is_static(&attachments, *vip));
        let mut networks = SmallMap::new();
        for attachment in attachments.iter().copied() {
            let mut names = vec![name.to_string()];
            names.extend(attachment.aliases.iter().cloned());
            names.dedup();
            self.claim_static_addresses(object, existing.map(|frontend| frontend.id), attachment)?;
            let kept = existing
                .and_then(|frontend| frontend.networks.get(&attachment.network))
                .and_then(|attachment| attachment.vip)
                .filter(|vip| self.is_in_pool(*vip))
                .or(shared_vip.filter(|_| vips == VipScope::Service));
            let vip = match mode {
                // Clients may have cached the address from before the mode changed.
                EndpointMode::Dnsrr => kept,
                EndpointMode::None => None,
                EndpointMode::Vip => Some(match attachment.ipv4_address.or(kept) {
                    Some(vip) => vip,
                    None => *shared_vip.insert(self.allocate_vip(object)?),
                }),
            };
            let network = ServiceNetwork {
                vip,
                vip_ipv6: attachment.ipv6_address,
                names,
                internal: attachment.internal,
                ipv6: attachment.ipv6,
                attachable: attachment.attachable,
                policy: attachment.policy.clone(),
            };
            networks.insert(attachment.network.clone(), network);
        }
        Ok(networks)
    }

    fn is_in_pool(&self, address: Ipv4Addr) -> bool {
        pools::containing(&self.pools, address).is_some()
    }

    /// Returns whether an address is in the ranges from which VIPs are allocated first.
    pub fn allocates_by_default(&self, address: Ipv4Addr) -> bool {
        let by_preference = self.vip_ranges.get_or_init(|| self.find_vip_ranges());
        let first = by_preference.iter().find(|ranges| !ranges.is_empty());
        first.is_some_and(|ranges| pools::containing(ranges, address).is_some())
    }

    /// Returns the ranges to allocate VIPs from, in order: those in the block at the start of each pool, and all.
    fn find_vip_ranges(&self) -> [Vec<Ipv4Net>; 2] {
        let mut all = pools::allocatable(&self.pools, self.state.routed_networks(), 32);
        for retired in withheld::retired_pools(self.state) {
            all.retain(|range| !range.overlaps(retired));
        }
        let preferred = all.iter().filter_map(|range| self.part_in_block(*range)).collect();
        [preferred, all]
    }

    /// Returns the part of a range that is in the block at the start of a pool.
    fn part_in_block(&self, range: Ipv4Net) -> Option<Ipv4Net> {
        let mut blocks = self.pools.iter().copied().map(pools::virtual_ip_block);
        let block = blocks.find(|block| block.overlaps(range))?;
        Some(if block.size() < range.size() { block } else { range })
    }

    /// Claims the service's static addresses on a network.
    fn claim_static_addresses(
        &mut self,
        object: &str,
        own: Option<ServiceId>,
        attachment: &NetworkAttachment,
    ) -> Result<(), ApiError> {
        if let Some(address) = attachment.ipv4_address
            && let Some(reason) = self.ipv4_obstacle(address, attachment.subnet, own)
        {
            return Err(address_conflict(object, address.into(), &reason));
        }
        let ipv4 = attachment.ipv4_address.map(IpAddr::V4);
        for address in ipv4.into_iter().chain(attachment.ipv6_address.map(IpAddr::V6)) {
            if let Some(owner) = self.other_owner(address, own) {
                return Err(address_conflict(object, address, &format!("already used by {owner}")));
            }
            self.static_addresses.insert(address, object.to_string());
            if let IpAddr::V4(address) = address
                && self.is_in_pool(address)
            {
                self.vips.insert(address);
            }
        }
        Ok(())
    }

    /// Returns why a service cannot have a static IPv4 address, apart from the claims of other services.
    fn ipv4_obstacle(&self, address: Ipv4Addr, subnet: Option<Ipv4Net>, own: Option<ServiceId>) -> Option<String> {
        let cluster = self.state.cluster();
        if let Some(pool) = cluster.and_then(|cluster| pools::containing(&cluster.config.replica_pools, address)) {
            return Some(format!("it is in the replica pool {pool}"));
        }
        if cluster.is_some_and(|cluster| cluster.config.floating_pool.contains(&address)) {
            return Some("it is in the floating pool".to_string());
        }
        for holder in self.state.claimants_of_vip(address.into()) {
            let service = self.state.service(holder.id);
            let mut slots = service.iter().flat_map(|service| &service.metadata.slot_addresses);
            if let Some(entry) = slots.find(|entry| entry.address == address) {
                return Some(format!("already used by slot {} of {}", entry.slot, holder.object()));
            }
        }
        // Any editor may ask for an address of the service pool, which must not take the traffic for a machine.
        let is_held = self
            .state
            .claimants_of_vip(address.into())
            .any(|holder| Some(holder.id) == own);
        if self.is_in_pool(address) && !is_held {
            let [_, allocatable] = self.vip_ranges.get_or_init(|| self.find_vip_ranges());
            if pools::containing(allocatable, address).is_none() {
                let reason = "a node routes it to another network, or its ServiceCIDR is being deleted";
                return Some(reason.to_string());
            }
            if withheld::is_reserved(self.state, address) {
                return Some("an IPAddress reserves it".to_string());
            }
        }
        // Traffic for that node, or another host on its subnet, would reach the service instead.
        let subnet = subnet.unwrap_or(Ipv4Net::new(address, 32));
        if let Some(node) = self.state.nodes().find(|node| is_on_subnet(node, subnet)) {
            return Some(format!("node {} is on the same subnet", node.name));
        }
        let mut containers = self.state.nodes().flat_map(|node| &node.facts.attached);
        if let Some(container) = containers.find(|container| container.static_address == Some(address)) {
            return Some(format!("already used by container {}", container.name));
        }
        None
    }

    /// Returns the other service that has a static address: one that is being admitted, or a stored one that is not.
    fn other_owner(&self, address: IpAddr, own: Option<ServiceId>) -> Option<String> {
        if let Some(owner) = self.static_addresses.get(&address) {
            return Some(owner.clone());
        }
        self.state
            .claimants_of_vip(address)
            .find(|holder| Some(holder.id) != own && !self.decided.contains(&holder.id))
            .map(Claimant::object)
    }

    /// Returns the first free VIP from an offset derived from the service's name. Concurrently admitted services thus
    /// rarely collide, and a client's stale DNS response rarely leads to another service.
    pub(crate) fn allocate_vip(&mut self, object: &str) -> Result<Ipv4Addr, ApiError> {
        if self.pools.is_empty() {
            return Err(ApiError::internal("cluster", "configuration not found"));
        }
        let start = BuildHasherDefault::<DefaultHasher>::new().hash_one(object);
        let vip = self
            .vip_ranges
            .get_or_init(|| self.find_vip_ranges())
            .iter()
            .flat_map(|ranges| pools::subnets(ranges, 32, start))
            .map(Ipv4Net::base)
            .inspect(|_| self.count_step())
            .find(|vip| self.is_free_vip(*vip))
            .ok_or_else(|| {
                let reason = format!(
                    "no virtual address is left in {} outside the networks that nodes route",
                    pools::list(&self.pools)
                );
                ApiError::exhausted(object, reason).caused_by(Cause::NoAddress).hint(
                    "add a pool with `gantry cluster update --add-service-pool CIDR`, or use `endpoint_mode: dnsrr`",
                )
            })?;
        self.check_steps(object)?;
        self.vips.insert(vip);
        Ok(vip)
    }

    /// Whether the address is neither that of a pool's network, nor allocated, claimed or reserved.
    fn is_free_vip(&self, vip: Ipv4Addr) -> bool {
        let is_network_address = self.pools.iter().any(|pool| pool.base() == vip);
        !is_network_address
            && !self.vips.contains(&vip)
            && self.state.claimants_of_vip(vip.into()).next().is_none()
            && !withheld::is_reserved(self.state, vip)
    }
}

/// Returns the error for a static address that cannot be used.
fn address_conflict(object: &str, address: IpAddr, reason: &str) -> ApiError {
    ApiError::conflict(object, format!("cannot use address {address}: {reason}"))
        .hint("choose an address from an unused subnet")
}

/// Whether one of the attachments requests this address.
fn is_static(attachments: &[&NetworkAttachment], vip: Ipv4Addr) -> bool {
    attachments
        .iter()
        .any(|attachment| attachment.ipv4_address == Some(vip))
}

/// Whether the node's own address is in the subnet.
fn is_on_subnet(node: &Node, subnet: Ipv4Net) -> bool {
    let own = node.address.parse::<SocketAddr>().map(|address| address.ip());
    matches!(own, Ok(IpAddr::V4(own)) if subnet.contains(own))
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use super::*;
    use gantry_model::spec::PortMode;

    fn namespace() -> Name {
        Name::new("shop").expect("a name")
    }

    fn empty(state: &State) -> AddressAllocator<'_> {
        let pool = "10.96.0.0/30".parse().expect("a valid network");
        AddressAllocator {
            pools: vec![pool],
            ..AddressAllocator::of(state)
        }
    }

    fn port(published: Option<u16>, host_ip: Option<&str>) -> PortSpec {
        PortSpec {
            target: 80,
            published,
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Ingress,
            host_ip: host_ip.map(|text| text.parse().expect("a valid address")),
            interface: None,
            name: None,
        }
    }

    #[test]
    fn port_is_exclusive_per_address() {
        let state = State::default();
        let mut taken = empty(&state);
        assert!(
            taken
                .ports("a", ServiceId(1), &namespace(), &[port(Some(80), Some("10.0.0.1"))])
                .is_ok()
        );
        assert!(
            taken
                .ports("b", ServiceId(2), &namespace(), &[port(Some(80), Some("10.0.0.2"))])
                .is_ok()
        );
        let refused = taken
            .ports("c", ServiceId(3), &namespace(), &[port(Some(80), None)])
            .expect_err("overlaps both");
        assert!(refused.reason.contains("published by a"), "{refused}");
        assert!(
            taken
                .ports("a", ServiceId(1), &namespace(), &[port(Some(80), Some("10.0.0.1"))])
                .is_ok(),
            "a service keeps its own port"
        );
    }

    #[test]
    fn automatic_ports_are_stable_and_distinct() {
        let state = State::default();
        let mut taken = empty(&state);
        let first = taken
            .ports("a", ServiceId(1), &namespace(), &[port(None, None), port(None, None)])
            .expect("free ports");
        assert_eq!(
            first.iter().map(|port| port.published).collect::<Vec<_>>(),
            [Some(30_000), Some(30_001)]
        );
        let again = taken
            .ports("a", ServiceId(1), &namespace(), &[port(None, None), port(None, None)])
            .expect("free ports");
        assert_eq!(first, again);
    }

    #[test]
    fn static_address_belongs_to_one_service() {
        let state = State::default();
        let mut taken = empty(&state);
        let spec = |address: [u8; 4]| {
            let attachment = NetworkAttachment {
                network: "shop_back".to_string(),
                ipv4_address: Some(address.into()),
                ..NetworkAttachment::default()
            };
            ServiceSpec {
                networks: [("back".parse().expect("a name"), attachment)].into(),
                ..ServiceSpec::default()
            }
        };
        let name: Name = "db".parse().expect("a name");
        let mut attach = |object: &str, spec: &ServiceSpec| taken.attach(object, &name, spec, None);
        let given = attach("a", &spec([172, 28, 0, 10])).expect("it is free");
        assert_eq!(given["shop_back"].vip, Some(Ipv4Addr::new(172, 28, 0, 10)));
        let refused = attach("b", &spec([172, 28, 0, 10])).expect_err("a has it");
        assert!(refused.reason.ends_with("172.28.0.10: already used by a"), "{refused}");
        // A static address from the pool is not allocated to another service.
        attach("c", &spec([10, 96, 0, 1])).expect("it is free");
        attach("e", &spec([10, 96, 0, 3])).expect("it is free");
        let next = attach(
            "d",
            &ServiceSpec {
                networks: [("x".parse().expect("a name"), NetworkAttachment::default())].into(),
                ..ServiceSpec::default()
            },
        );
        assert_eq!(next.expect("one is free")[""].vip, Some(Ipv4Addr::new(10, 96, 0, 2)));
    }

    #[test]
    fn exhausted_pool_returns_error() {
        let state = State::default();
        let mut taken = empty(&state);
        let given = (0..3).map(|_| taken.allocate_vip("s").expect("one is free").octets()[3]);
        assert_eq!(given.collect::<BTreeSet<_>>(), [1, 2, 3].into());
        let refused = taken.allocate_vip("s").expect_err("the pool holds three");
        assert_eq!(refused.code, ErrorCode::Exhausted);
        taken.vips.remove(&Ipv4Addr::new(10, 96, 0, 2));
        assert_eq!(taken.allocate_vip("s"), Ok(Ipv4Addr::new(10, 96, 0, 2)));
    }

    fn ranged(first: u16, host_ip: Option<&str>) -> PortSpec {
        PortSpec {
            published_last: Some(30_000),
            ..port(Some(first), host_ip)
        }
    }

    #[test]
    fn overlapping_ranges_are_allocated_in_linear_time() {
        let state = State::default();
        let mut taken = empty(&state);
        let ports: Vec<PortSpec> = (0..6000).map(|index| ranged(10_000 + index / 2, None)).collect();
        for _ in 0..2 {
            let given = taken
                .ports("a", ServiceId(1), &namespace(), &ports)
                .expect("free ports");
            assert!(given.iter().filter_map(|port| port.published).eq(10_000..16_000));
        }
        assert!(taken.steps.get() < 10 * ports.len(), "{:?}", taken.steps);
    }

    #[test]
    fn released_port_is_found_again() {
        let state = State::default();
        let mut taken = empty(&state);
        let single_port = [ranged(10_000, None)];
        for id in [1, 2] {
            taken
                .ports("a", ServiceId(id), &namespace(), &single_port)
                .expect("a free port");
        }
        taken
            .ports("a", ServiceId(1), &namespace(), &[])
            .expect("nothing to allocate");
        let given = taken
            .ports("c", ServiceId(3), &namespace(), &single_port)
            .expect("a free port");
        assert_eq!(given[0].published, Some(10_000));
    }

    #[test]
    fn search_ends_at_the_step_limit() {
        let state = State::default();
        let mut taken = empty(&state);
        taken.steps.set(ALLOCATION_STEPS_MAX);
        let refused = taken.ports("a", ServiceId(1), &namespace(), &[ranged(10_000, Some("10.0.0.1"))]);
        assert_eq!(refused.expect_err("no steps are left").code, ErrorCode::Exhausted);
    }
}
