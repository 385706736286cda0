//! IPv6 addresses and routes for dual-stack replicas. They mirror the IPv4 ones, using mapped IPv6 addresses.
//!
//! Other nodes are always reached through the VXLAN link, so the underlay does not need IPv6.
//!
//! **Invariant:** every operation is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gantry_model::net::Ipv4Net;
use gantry_netplan::{Gateway, Plan, ReplicaInterface, TunnelEnd, mapped_ipv6, mapped_ipv6_net, unmapped_ipv4};
use nix::errno::Errno;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};

use crate::error::{NetlinkContext, errno};
use crate::links::{Link, Links, dump, mac_of};
use crate::routes::{output_link, route_mtu, with_mtu};
use crate::{NetworkError, sysctl};

/// Route protocol of Gantry's IPv6 routes. Only their deletion is watched.
pub(crate) const PROTOCOL: RouteProtocol = RouteProtocol::Other(106);

/// The minimum IPv6 MTU (RFC 8200, 5).
pub(crate) const MTU_MIN: u32 = 1280;

/// Enables IPv6 forwarding. Keeps accepting router advertisements, which forwarding would otherwise disable.
pub(crate) fn enable_forwarding() -> Result<(), NetworkError> {
    if sysctl::has_value("ipv6/conf/all/forwarding", "1")? {
        return Ok(());
    }
    for name in sysctl::interfaces("ipv6/conf")? {
        let accepts = format!("ipv6/conf/{name}/accept_ra");
        if sysctl::has_value(&accepts, "1")? {
            sysctl::set(&accepts, "2")?;
        }
    }
    sysctl::set("ipv6/conf/all/forwarding", "1").map(|_| ())
}

/// Configures the gateway's IPv6 address and the route for VIPs.
pub(crate) async fn ensure_gateway(links: &Links, plan: &Plan, name: &str) -> Result<(), NetworkError> {
    enable_forwarding()?;
    let link = links.existing(name).await?;
    enable(name)?;
    links.add_mapped_address(&link, plan.gateway.address).await?;
    let present = links.ipv6_routes().await?;
    for pool in &plan.service_pools {
        let services = route(*pool).output_interface(link.index);
        let services = services.pref_source(mapped_ipv6(plan.gateway.address));
        links.ensure_ipv6_route(services.build(), &present).await?;
    }
    let unreachable = route(plan.gateway.subnet).kind(RouteType::Unreachable);
    links.ensure_ipv6_route(unreachable.build(), &present).await
}

/// Configures both ends of a replica's veth pair. `inside` is the netlink socket in the replica's namespace.
pub(crate) async fn ensure_replica(
    links: &Links,
    (inside, inner): (&Links, &Link),
    outer: &Link,
    (interface, gateway): (&ReplicaInterface, Gateway),
) -> Result<(), NetworkError> {
    let address = interface.address;
    let gateway = gateway.address;
    enable(&outer.name)?;
    let mac = inner.mac.unwrap_or_else(|| mac_of(address));
    links.set_neighbor_at(outer, mapped_ipv6(address).into(), mac).await?;
    let to_replica = route(Ipv4Net::new(address, 32)).output_interface(outer.index);
    links
        .set_ipv6_route(to_replica.pref_source(mapped_ipv6(gateway)).build())
        .await?;
    let addresses = interface.ipv6_addresses();
    for address in &addresses {
        inside.add_ipv6_address(inner, *address).await?;
    }
    inside
        .set_neighbor_at(inner, mapped_ipv6(gateway).into(), mac_of(gateway))
        .await?;
    let next_hop = route(Ipv4Net::new(gateway, 32)).output_interface(inner.index);
    inside.set_ipv6_route(next_hop.build()).await?;
    let default_route = RouteMessageBuilder::<Ipv6Addr>::new()
        .protocol(PROTOCOL)
        .output_interface(inner.index)
        .pref_source(addresses[0])
        .gateway(mapped_ipv6(gateway));
    inside.set_ipv6_route(default_route.build()).await
}

/// Sets the route to another node's replicas, and the route for packets with that node's mark, unless `present` has them.
pub(crate) async fn ensure_peer_routes(
    links: &Links,
    link: &Link,
    end: &TunnelEnd,
    mtu: Option<u32>,
    present: &[RouteMessage],
) -> Result<(), NetworkError> {
    links
        .set_neighbor_at(link, mapped_ipv6(end.gateway).into(), mac_of(end.gateway))
        .await?;
    let marked = RouteMessageBuilder::<Ipv6Addr>::new()
        .protocol(PROTOCOL)
        .table_id(end.table());
    for builder in [route(end.subnet), marked] {
        let builder = builder.output_interface(link.index).gateway(mapped_ipv6(end.gateway));
        let desired = with_mtu(builder.onlink().build(), mtu.map(|mtu| mtu.max(MTU_MIN)));
        links.ensure_ipv6_route(desired, present).await?;
    }
    Ok(())
}

/// Returns the gateways of the nodes that have both routes from [`ensure_peer_routes`].
pub(crate) fn routed_peers(routes: &[RouteMessage]) -> BTreeSet<Ipv4Addr> {
    let attributes = routes.iter().flat_map(|route| &route.attributes);
    let gateways = attributes.filter_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => unmapped_ipv4(*address),
        _ => None,
    });
    let mut seen = BTreeSet::new();
    gateways.filter(|gateway| !seen.insert(*gateway)).collect()
}

fn destination(route: &RouteMessage) -> Option<Ipv6Addr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some(*address),
        _ => None,
    })
}

fn route(net: Ipv4Net) -> RouteMessageBuilder<Ipv6Addr> {
    let (base, prefix) = mapped_ipv6_net(net);
    RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(base, prefix)
        .protocol(PROTOCOL)
        .scope(RouteScope::Universe)
}

/// Enables IPv6 on a link and ignores router advertisements there, since any would be rogue.
pub(crate) fn enable(link: &str) -> Result<(), NetworkError> {
    sysctl::set(&format!("ipv6/conf/{link}/accept_ra"), "0")?;
    sysctl::set(&format!("ipv6/conf/{link}/disable_ipv6"), "0").map(|_| ())
}

impl Links {
    /// Adds the mapped IPv6 address of `address`.
    pub(crate) async fn add_mapped_address(&self, link: &Link, address: Ipv4Addr) -> Result<(), NetworkError> {
        self.add_ipv6_address(link, mapped_ipv6(address)).await
    }

    /// Adds an address. Skips duplicate address detection, because the address is unique on its link.
    async fn add_ipv6_address(&self, link: &Link, address: Ipv6Addr) -> Result<(), NetworkError> {
        let mut request = self.handle.address().add(link.index, IpAddr::V6(address), 128);
        let flags = AddressFlags::Nodad | AddressFlags::Noprefixroute;
        request.message_mut().attributes.push(AddressAttribute::Flags(flags));
        match request.execute().await {
            Err(error) if errno(&error) == Some(Errno::EEXIST) || is_disabled(&error) => Ok(()),
            added => added.context(|| format!("add address {address} to {}", link.name)),
        }
    }

    /// Removes Gantry's routes and all mapped addresses from a replica's namespace.
    pub(crate) async fn remove_mapped(&self) -> Result<(), NetworkError> {
        for route in self.ipv6_routes().await? {
            let removed = self.handle.route().del(route).execute().await;
            removed.context(|| "remove an IPv6 route".to_string())?;
        }
        let is_mapped = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Address(IpAddr::V6(address)) => unmapped_ipv4(*address).is_some(),
            _ => false,
        };
        let present = dump(|| self.handle.address().get().execute()).await;
        for address in present.context(|| "list addresses".to_string())? {
            if address.attributes.iter().any(is_mapped) {
                let removed = self.handle.address().del(address).execute().await;
                removed.context(|| "remove an IPv6 address".to_string())?;
            }
        }
        Ok(())
    }

    /// Removes the routes that [`ensure_peer_routes`] has set for the node with this gateway address.
    pub(crate) async fn remove_ipv6_routes_via(&self, gateway: Ipv4Addr) -> Result<(), NetworkError> {
        let next_hop = RouteAttribute::Gateway(RouteAddress::Inet6(mapped_ipv6(gateway)));
        for route in self.ipv6_routes().await? {
            if route.attributes.contains(&next_hop) {
                let removed = self.handle.route().del(route).execute().await;
                removed.context(|| format!("remove an IPv6 route via {gateway}"))?;
            }
        }
        Ok(())
    }

    /// Returns the destination and output link of each of Gantry's /128 routes.
    pub(crate) async fn ipv6_host_routes(&self) -> Result<BTreeMap<Ipv6Addr, u32>, NetworkError> {
        let routes = self.ipv6_routes().await?;
        let host_routes = routes
            .iter()
            .filter(|route| route.header.destination_prefix_length == 128);
        let parse = |route: &RouteMessage| Some((destination(route)?, output_link(route)?));
        Ok(host_routes.filter_map(parse).collect())
    }

    /// Describes each of Gantry's routes, except default routes.
    pub(crate) async fn describe_ipv6_routes(&self) -> Result<Vec<String>, NetworkError> {
        let describe = |route: &RouteMessage| {
            let prefix = route.header.destination_prefix_length;
            Some(format!("route {}/{prefix}", destination(route)?))
        };
        Ok(self.ipv6_routes().await?.iter().filter_map(describe).collect())
    }

    /// Lists Gantry's routes in all tables.
    pub(crate) async fn ipv6_routes(&self) -> Result<Vec<RouteMessage>, NetworkError> {
        let request = RouteMessageBuilder::<Ipv6Addr>::new().protocol(PROTOCOL).build();
        let mut routes = self.list_routes(request).await?;
        routes.retain(|route| route.header.protocol == PROTOCOL);
        Ok(routes)
    }

    /// Sets the route unless `present` has it. Unlike for IPv4, the kernel replaces an identical route and reports that as a change.
    async fn ensure_ipv6_route(&self, desired: RouteMessage, present: &[RouteMessage]) -> Result<(), NetworkError> {
        let is_same = |route: &RouteMessage| {
            let has = |attribute: &RouteAttribute| route.attributes.contains(attribute);
            route.header.kind == desired.header.kind
                && route.header.destination_prefix_length == desired.header.destination_prefix_length
                && route_mtu(route) == route_mtu(&desired)
                && desired.attributes.iter().all(has)
        };
        if present.iter().any(is_same) {
            return Ok(());
        }
        self.set_ipv6_route(desired).await
    }

    async fn set_ipv6_route(&self, route: RouteMessage) -> Result<(), NetworkError> {
        match self.handle.route().add(route).replace().execute().await {
            Err(error) if is_disabled(&error) => Ok(()),
            set => set.context(|| "add an IPv6 route".to_string()),
        }
    }
}

/// Returns whether a request failed because its link has IPv6 disabled. A container may do that to its own, which must not fail the
/// node's network.
fn is_disabled(error: &rtnetlink::Error) -> bool {
    errno(error) == Some(Errno::EACCES)
}
