//! Connects a network namespace to the node with a veth pair. Shared by replicas and standalone containers.
//!
//! A container on both the local and the cluster network has two links. Outbound connections use the first link unless
//! they target the second link's network. Replies leave through the link that the request arrived on.
//!
//! **Invariant:** attaching is idempotent: existing state is kept and missing state is added.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use gantry_model::net::Ipv4Net;
use gantry_model::{ReplicaId, pools};
use gantry_netplan::{DOCKER_DNS_ADDRESS, Gateway, ReplicaInterface};
use nix::errno::Errno;
use rtnetlink::packet_route::address::AddressFlags;

use crate::error::errno;
use crate::links::{Link, Links, REPLICA_LINKS, Veth, mac_of};
use crate::namespace::Namespace;
use crate::node::Names;
use crate::routes::Target;
use crate::{NetworkError, ipv6, namespace, node, stable_addresses, sysctl};

/// The network configuration of a namespace.
pub(crate) struct Endpoint<'a> {
    /// Name of the host end of the veth pair.
    pub(crate) name: &'a str,
    /// The container's addresses.
    pub(crate) interface: &'a ReplicaInterface,
    /// The node's address as seen from the namespace.
    pub(crate) gateway: Gateway,
    pub(crate) mtu: u32,
    /// Ranges that are routed through this link, regardless of the default route.
    pub(crate) pools: &'a [Ipv4Net],
}

/// The node's routes and neighbor entries, read once to check many endpoints.
pub(crate) struct HostEntries {
    routes: BTreeMap<Ipv4Net, Target>,
    neighbors: BTreeSet<(u32, Ipv4Addr)>,
}

impl HostEntries {
    pub(crate) async fn read(links: &Links) -> Result<Self, NetworkError> {
        Ok(Self {
            routes: links.own_routes().await?,
            neighbors: links.static_neighbors().await?,
        })
    }

    /// Returns the index of the host end of a veth pair, if it leads to the address. A link that is down has no route.
    pub(crate) fn link_to(&self, name: &str, address: Ipv4Addr) -> Option<u32> {
        // A netlink request would return all attributes and counters of the link.
        let link = nix::net::if_::if_nametoindex(name).ok()?;
        let route = self.routes.get(&Ipv4Net::new(address, 32));
        let is_routed = matches!(route, Some(Target::Link(index, _)) if *index == link);
        (is_routed && self.neighbors.contains(&(link, address))).then_some(link)
    }
}

/// The container end of the veth pair.
struct InnerLink {
    /// Index into [`REPLICA_LINKS`].
    index: usize,
    /// The link to another network, if any.
    other: Option<(usize, Link)>,
}

/// Configures the link, address and routes of the namespace mounted at `path`, creating the namespace if missing.
pub(crate) async fn attach(links: &Links, path: &Path, endpoint: &Endpoint<'_>) -> Result<(), NetworkError> {
    attach_namespace(links, &namespace::open_or_create(path).await?, endpoint).await
}

/// Configures the link, address and routes of an open namespace.
pub(crate) async fn attach_namespace(
    links: &Links,
    inside: &Namespace,
    endpoint: &Endpoint<'_>,
) -> Result<(), NetworkError> {
    let interface = endpoint.interface;
    let address = interface.address;
    let gateway = endpoint.gateway;
    let known = match inside.is_fresh {
        true => None,
        false => links.find(endpoint.name).await?,
    };
    let inner = inner(inside, known.as_ref()).await?;
    let veth = Veth {
        name: endpoint.name,
        inner: REPLICA_LINKS[inner.index],
        namespace: &inside.file,
        gateway: gateway.address,
        address,
        mtu: endpoint.mtu,
    };
    if inside.is_fresh {
        add_fresh(links, &veth).await?;
    } else if known.is_none() {
        links.add_veth(&veth).await?;
    }
    // Before the link has a carrier. It would get a link-local address, whose removal makes the kernel scan the conntrack table.
    if !interface.ipv6 {
        sysctl::set_if_present(&format!("ipv6/conf/{}/disable_ipv6", endpoint.name), "1")?;
    }
    let inner = configure_inside(&inside.links, &inner, endpoint).await?;
    stable_addresses::translate(&inside.file, &inner.name, interface).await?;
    let mac = inner.mac.unwrap_or_else(|| mac_of(address));
    // The route is set last. It takes the address over from its previous owner, whose link may still exist.
    let link = links.existing(endpoint.name).await?;
    node::ensure_replica(links, &link, (address, mac), gateway.address).await?;
    if interface.ipv6 {
        ipv6::ensure_replica(links, (&inside.links, &inner), &link, (interface, gateway)).await?;
    }
    Ok(())
}

/// Finds the peer of the host's `link`, or picks a free name for it.
async fn inner(inside: &Namespace, link: Option<&Link>) -> Result<InnerLink, NetworkError> {
    let mut own = None;
    let mut free = None;
    let mut other = None;
    if inside.is_fresh {
        free = Some(0);
    } else {
        for (index, name) in REPLICA_LINKS.into_iter().enumerate() {
            match inside.links.find(name).await? {
                None => free = free.or(Some(index)),
                Some(found) if link.is_some_and(|link| link.peer == found.index) => own = Some(index),
                Some(found) => other = Some((index, found)),
            }
        }
    }
    Ok(InnerLink {
        index: own.or(free).unwrap_or_default(),
        other,
    })
}

/// Adds the veth pair of a new namespace. The kernel destroys released namespaces asynchronously, so an old link of the
/// same name may still exist.
async fn add_fresh(links: &Links, veth: &Veth<'_>) -> Result<(), NetworkError> {
    match links.add_veth(veth).await {
        Err(NetworkError::Netlink { source, .. }) if errno(&source) == Some(Errno::EEXIST) => {
            links.delete(veth.name).await?;
            links.add_veth(veth).await
        }
        added => added,
    }
}

/// Returns the container end of the veth pair.
async fn configure_inside(inside: &Links, inner: &InnerLink, endpoint: &Endpoint<'_>) -> Result<Link, NetworkError> {
    let gateway = endpoint.gateway;
    let loopback = inside.existing("lo").await?;
    inside.set_up(&loopback).await?;
    let link = inside.existing(REPLICA_LINKS[inner.index]).await?;
    inside.set_up(&link).await?;
    let address = ensure_addresses(inside, &link, endpoint).await?;
    inside.set_neighbor(&link, gateway.address).await?;
    let next_hop = Ipv4Net::new(gateway.address, 32);
    inside.set_route(next_hop, Target::Link(link.index, address)).await?;
    for stable in endpoint.interface.stable_addresses.iter().skip(1) {
        if let Some(subnet) = stable.subnet {
            let target = Target::Tunnel(link.index, gateway.address, stable.address);
            inside.set_route(subnet, target).await?;
        }
    }
    if endpoint.interface.has_docker_dns {
        inside
            .route_loopback_address(DOCKER_DNS_ADDRESS, &link, gateway.address)
            .await?;
    }
    if let Some((index, other)) = &inner.other {
        for pool in endpoint.pools {
            let target = Target::Via(IpAddr::V4(gateway.address));
            inside.set_route(*pool, target).await?;
        }
        inside.set_source_route(address, gateway.address, inner.index).await?;
        if let Some((address, gateway)) = inside.address_and_gateway(other).await? {
            inside.set_source_route(address, gateway, *index).await?;
        }
    }
    inside.set_default_route(gateway.address, inner.index).await?;
    Ok(link)
}

/// Gives the container's end of the veth pair its IPv4 addresses, and returns the first.
async fn ensure_addresses(inside: &Links, link: &Link, endpoint: &Endpoint<'_>) -> Result<Ipv4Addr, NetworkError> {
    let pool_of = |address| pools::containing(endpoint.pools, address);
    let mut wanted = Vec::new();
    for stable in &endpoint.interface.stable_addresses {
        let network = stable.subnet.or_else(|| pool_of(stable.address));
        wanted.push((stable.address, network.map_or(32, Ipv4Net::prefix)));
    }
    if wanted.is_empty() {
        wanted.push((endpoint.interface.address, endpoint.gateway.subnet.prefix()));
    }
    let is_kept = |found: Ipv4Addr, length: u8| match wanted.iter().find(|(address, _)| *address == found) {
        Some((_, prefix)) => length == *prefix,
        // An address outside the pools is a static one of a standalone container.
        None => pool_of(found).is_none(),
    };
    let present = inside.retain_addresses(link, &is_kept).await?;
    for (address, prefix) in wanted.iter().filter(|(address, _)| !present.contains(address)) {
        // Suppress the subnet route, because the link only reaches the gateway.
        inside
            .add_address(link, *address, *prefix, AddressFlags::Noprefixroute)
            .await?;
    }
    Ok(wanted[0].0)
}

/// Makes the namespace at `from` the replica's namespace. Call this before attaching.
pub(crate) async fn share_namespace(
    links: &Links,
    names: &Names,
    replica: ReplicaId,
    from: &Path,
) -> Result<(), NetworkError> {
    let path = names.namespace(replica);
    if !namespace::exists(&path) {
        // A link to a previous namespace may still exist.
        links.delete(&names.replica_link(replica)).await?;
    }
    let from = from.to_path_buf();
    let shared = tokio::task::spawn_blocking(move || namespace::share(&from, &path)).await;
    shared.unwrap_or(Ok(()))
}
