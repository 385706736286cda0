//! Routes to replicas on other nodes and to VIPs.
//!
//! **Invariant:** Gantry's routes have a dedicated protocol number; no other route is changed or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use gantry_model::net::Ipv4Net;
use gantry_model::pools::ROUTED_NETWORKS_MAX;
use nix::errno::Errno;
use rtnetlink::LinkUnspec;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::link::{AfSpecInet, AfSpecUnspec, InetDevConf, LinkAttribute};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteScope, RouteType, RouteVia,
};
use rtnetlink::packet_route::rule::RuleAction;

use crate::NetworkError;
use crate::error::{NetlinkContext, errno};
use crate::links::{LOCAL_PROTOCOL, Link, Links, SERVICE_PROTOCOL, dump};

/// Routes with a shorter prefix stand for a default route, such as the two halves that VPN clients add.
const ROUTED_PREFIX_MIN: u8 = 8;

/// Routing table for replies through a replica's first link; the second link uses the next number. In a dedicated
/// namespace any number works except 253 to 255 (linux/rtnetlink.h).
const FIRST_TABLE: u32 = 100;
/// The table that has the route for 127.0.0.0/8, and is searched first (`RT_TABLE_LOCAL`, linux/rtnetlink.h).
const LOCAL_TABLE: u32 = 255;

/// The path MTU in bytes to each subnet whose path MTU is below its link's MTU.
pub(crate) type PathMtus = BTreeMap<Ipv4Net, u32>;

/// The next hop of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// Via another node.
    Via(IpAddr),
    /// Via the IPv6 address of another node, with this source address. The link may have no IPv4 address to offer.
    ViaIpv6(Ipv6Addr, Ipv4Addr),
    /// Directly out of a link, with this source address.
    Link(u32, Ipv4Addr),
    /// Out of a link, such as the VXLAN link, to a gateway that needs no route of its own, with this source address.
    Tunnel(u32, Ipv4Addr, Ipv4Addr),
    /// Unreachable. Used for unassigned addresses in Gantry's pools.
    Unreachable,
}

impl Links {
    /// Lists Gantry's current routes.
    pub(crate) async fn own_routes(&self) -> Result<BTreeMap<Ipv4Net, Target>, NetworkError> {
        Ok(self.own_messages().await?.iter().filter_map(parse).collect())
    }

    /// Returns the MTUs of Gantry's routes that have one.
    pub(crate) async fn own_route_mtus(&self) -> Result<PathMtus, NetworkError> {
        let routes = self.own_messages().await?;
        Ok(routes
            .iter()
            .filter_map(|route| Some((parse(route)?.0, route_mtu(route)?)))
            .collect())
    }

    /// Lists the routes of the request's family in all tables.
    pub(crate) async fn list_routes(&self, request: RouteMessage) -> Result<Vec<RouteMessage>, NetworkError> {
        let routes = dump(|| self.handle.route().get(request.clone()).execute()).await;
        let mut routes = routes.context(|| "list routes".to_string())?;
        // The kernel also lists each path MTU and redirect that it has cached, as a route to one address.
        routes.retain(|route| !route.header.flags.contains(RouteFlags::Cloned));
        Ok(routes)
    }

    async fn ipv4_routes(&self) -> Result<Vec<RouteMessage>, NetworkError> {
        self.list_routes(RouteMessageBuilder::<Ipv4Addr>::new().build()).await
    }

    async fn own_messages(&self) -> Result<Vec<RouteMessage>, NetworkError> {
        let request = RouteMessageBuilder::<Ipv4Addr>::new().protocol(self.protocol).build();
        let routes = self.list_routes(request).await?;
        let own = |route: &RouteMessage| {
            route.header.protocol == self.protocol && route.header.table == RouteHeader::RT_TABLE_MAIN
        };
        Ok(routes.into_iter().filter(own).collect())
    }

    /// Adds or replaces a route. Returns `false` if the next hop is unreachable.
    pub(crate) async fn set_route(&self, subnet: Ipv4Net, target: Target) -> Result<bool, NetworkError> {
        self.set_route_with_mtu(subnet, target, None).await
    }

    /// Like `set_route`, with an optional route MTU.
    pub(crate) async fn set_route_with_mtu(
        &self,
        subnet: Ipv4Net,
        target: Target,
        mtu: Option<u32>,
    ) -> Result<bool, NetworkError> {
        let route = with_mtu(self.build(subnet, target), mtu);
        match self.handle.route().add(route).replace().execute().await {
            Err(error) if is_unreachable(&error) => Ok(false),
            result => result.context(|| format!("add the route to {subnet}")).map(|()| true),
        }
    }

    /// Sets a replica's default route. If there are two, the one through the first link takes precedence.
    pub(crate) async fn set_default_route(&self, gateway: Ipv4Addr, link: usize) -> Result<(), NetworkError> {
        let metric = u32::try_from(link).unwrap_or(u32::MAX);
        self.set_default(gateway, RouteHeader::RT_TABLE_MAIN.into(), metric)
            .await
    }

    /// Routes one address of 127.0.0.0/8 to a replica's gateway. Unlike a socket or a translation in the namespace, a route needs no
    /// process, no connection tracking and no port.
    pub(crate) async fn route_loopback_address(
        &self,
        address: Ipv4Addr,
        link: &Link,
        gateway: Ipv4Addr,
    ) -> Result<(), NetworkError> {
        // The replies come from that address. The node forwards no packet for a loopback address to the link.
        let mut settings = InetDevConf::default();
        settings.route_localnet = 1;
        let settings = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
        let message = LinkUnspec::new_with_index(link.index)
            .append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![settings]))
            .build();
        let changed = self.handle.link().change(message).execute().await;
        changed.context(|| format!("allow loopback addresses on {}", link.name))?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(address, 32)
            .protocol(self.protocol)
            .table_id(LOCAL_TABLE)
            .output_interface(link.index)
            .gateway(gateway)
            .onlink();
        let added = self.handle.route().add(route.build()).replace().execute().await;
        added.context(|| format!("add the route to {address}"))
    }

    /// Routes all packets from `source` through `gateway`.
    pub(crate) async fn set_source_route(
        &self,
        source: Ipv4Addr,
        gateway: Ipv4Addr,
        link: usize,
    ) -> Result<(), NetworkError> {
        let number = FIRST_TABLE + u32::try_from(link).unwrap_or_default();
        self.set_default(gateway, number, 0).await?;
        let rule = self.handle.rule().add().v4().source_prefix(source, 32);
        let rule = rule.table_id(number).priority(number).action(RuleAction::ToTable);
        match rule.execute().await {
            Err(error) if errno(&error) == Some(Errno::EEXIST) => Ok(()),
            added => added.context(|| format!("add a source routing rule for {source}")),
        }
    }

    /// Returns the address of a replica's link and its gateway.
    pub(crate) async fn address_and_gateway(&self, link: &Link) -> Result<Option<(Ipv4Addr, Ipv4Addr)>, NetworkError> {
        let routes = self.ipv4_routes().await?;
        let targets = routes.iter().filter_map(parse);
        // The /32 route to the gateway contains both.
        let mut found = targets.filter_map(|(subnet, target)| match target {
            Target::Link(index, address) if index == link.index && subnet.prefix() == 32 => {
                Some((address, subnet.base()))
            }
            _ => None,
        });
        Ok(found.find(|(address, gateway)| address != gateway))
    }

    async fn set_default(&self, gateway: Ipv4Addr, table: u32, metric: u32) -> Result<(), NetworkError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .protocol(self.protocol)
            .table_id(table)
            .priority(metric)
            .gateway(gateway);
        let added = self.handle.route().add(route.build()).replace().execute().await;
        added.context(|| format!("add the default route via {gateway}"))
    }

    /// Removes one of Gantry's routes if it exists.
    pub(crate) async fn delete_route(&self, subnet: Ipv4Net) -> Result<(), NetworkError> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(subnet.base(), subnet.prefix())
            .protocol(self.protocol)
            .scope(RouteScope::NoWhere)
            .kind(RouteType::Unspec)
            .build();
        match self.handle.route().del(route).execute().await {
            Err(error) if errno(&error) != Some(Errno::ESRCH) => {
                Err(error).context(|| format!("remove the route to {subnet}"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the index of the link through which the address is reached, if there is a route.
    pub(crate) async fn link_towards(&self, address: IpAddr) -> Result<Option<u32>, NetworkError> {
        Ok(self.route_to(address).await?.as_ref().and_then(output_link))
    }

    /// Returns whether the address is behind a router, or `None` if there is no route to it.
    pub(crate) async fn is_behind_router(&self, address: IpAddr) -> Result<Option<bool>, NetworkError> {
        let route = self.route_to(address).await?;
        let is_router =
            |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_));
        Ok(route.map(|route| route.attributes.iter().any(is_router)))
    }

    async fn route_to(&self, address: IpAddr) -> Result<Option<RouteMessage>, NetworkError> {
        let request = match address {
            IpAddr::V4(address) => RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(address, 32)
                .build(),
            IpAddr::V6(address) => RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(address, 128)
                .build(),
        };
        match self.handle.route().get(request).execute().try_next().await {
            Ok(route) => Ok(route),
            Err(error) if is_unreachable(&error) => Ok(None),
            Err(error) => Err(error).context(|| format!("look up the route to {address}")),
        }
    }

    /// Returns the destinations of all foreign routes, except default routes.
    pub(crate) async fn foreign_routes(&self) -> Result<Vec<Ipv4Net>, NetworkError> {
        let routes = self.ipv4_routes().await?;
        let is_foreign = |route: &&RouteMessage| {
            route.header.protocol != self.protocol && route.header.destination_prefix_length > 0
        };
        Ok(routes.iter().filter(is_foreign).filter_map(destination).collect())
    }

    /// See [`NodeDatapath::routed_networks`](crate::NodeDatapath::routed_networks). Includes the pool of standalone containers.
    pub(crate) async fn routed_networks(&self) -> Result<Vec<Ipv4Net>, NetworkError> {
        let routes = self.ipv4_routes().await?;
        let is_routed = |route: &&RouteMessage| {
            let header = &route.header;
            let kind = match header.protocol == LOCAL_PROTOCOL {
                true => RouteType::Unreachable,
                false => RouteType::Unicast,
            };
            header.kind == kind
                && header.protocol != SERVICE_PROTOCOL
                && header.destination_prefix_length >= ROUTED_PREFIX_MIN
        };
        let mut networks: Vec<Ipv4Net> = routes.iter().filter(is_routed).filter_map(destination).collect();
        networks.sort_unstable_by_key(|network| (network.prefix(), *network));
        networks.dedup();
        networks.truncate(ROUTED_NETWORKS_MAX);
        networks.sort_unstable();
        Ok(networks)
    }

    /// Returns the output links of the default routes, which are those of IPv6 on a machine that has none for IPv4.
    pub(crate) async fn default_links(&self) -> Result<BTreeSet<u32>, NetworkError> {
        let links_of = |routes: &[RouteMessage]| -> BTreeSet<u32> {
            let is_default = |route: &&RouteMessage| {
                route.header.destination_prefix_length == 0 && route.header.table == RouteHeader::RT_TABLE_MAIN
            };
            routes.iter().filter(is_default).filter_map(output_link).collect()
        };
        let ipv4 = links_of(&self.ipv4_routes().await?);
        if !ipv4.is_empty() {
            return Ok(ipv4);
        }
        // A kernel without IPv6 rejects this request.
        let routes = self.list_routes(RouteMessageBuilder::<Ipv6Addr>::new().build()).await;
        Ok(links_of(&routes.unwrap_or_default()))
    }

    /// Returns the next hops of the default routes.
    pub(crate) async fn default_gateways(&self) -> Result<Vec<IpAddr>, NetworkError> {
        let routes = self.ipv4_routes().await?;
        let main = routes
            .iter()
            .filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN);
        let gateways = main.filter_map(parse).filter_map(|(subnet, target)| match target {
            Target::Via(gateway) if subnet.prefix() == 0 => Some(gateway),
            Target::Tunnel(_, gateway, _) if subnet.prefix() == 0 => Some(gateway.into()),
            _ => None,
        });
        Ok(gateways.collect())
    }

    fn build(&self, subnet: Ipv4Net, target: Target) -> RouteMessage {
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(subnet.base(), subnet.prefix())
            .protocol(self.protocol);
        match target {
            Target::Via(IpAddr::V4(via)) => route.gateway(via).build(),
            Target::Via(IpAddr::V6(via)) => route.via(via).build(),
            Target::ViaIpv6(via, source) => route.via(via).pref_source(source).build(),
            Target::Link(index, source) => {
                let route = route.output_interface(index).scope(RouteScope::Link);
                route.pref_source(source).build()
            }
            Target::Tunnel(index, gateway, source) => {
                let route = route.output_interface(index).gateway(gateway).onlink();
                route.pref_source(source).build()
            }
            Target::Unreachable => route.kind(RouteType::Unreachable).build(),
        }
    }
}

fn destination(route: &RouteMessage) -> Option<Ipv4Net> {
    let base = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(*address),
        _ => None,
    })?;
    Some(Ipv4Net::new(base, route.header.destination_prefix_length))
}

fn parse(route: &RouteMessage) -> Option<(Ipv4Net, Target)> {
    let mut base = Ipv4Addr::UNSPECIFIED;
    let mut via = None;
    let mut source = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => base = *address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => via = Some(IpAddr::V4(*address)),
            RouteAttribute::Via(RouteVia::Inet6(address)) => via = Some(IpAddr::V6(*address)),
            RouteAttribute::PrefSource(RouteAddress::Inet(address)) => source = Some(*address),
            _ => {}
        }
    }
    let subnet = Ipv4Net::new(base, route.header.destination_prefix_length);
    let is_tunnel = route.header.flags.contains(RouteFlags::Onlink);
    let target = match via {
        Some(IpAddr::V4(gateway)) if is_tunnel => {
            Target::Tunnel(output_link(route)?, gateway, source.unwrap_or(Ipv4Addr::UNSPECIFIED))
        }
        Some(IpAddr::V6(via)) if let Some(source) = source => Target::ViaIpv6(via, source),
        Some(via) => Target::Via(via),
        None if route.header.kind == RouteType::Unreachable => Target::Unreachable,
        None => Target::Link(output_link(route)?, source.unwrap_or(Ipv4Addr::UNSPECIFIED)),
    };
    Some((subnet, target))
}

/// Sets the route's MTU, if one is given.
pub(crate) fn with_mtu(mut route: RouteMessage, mtu: Option<u32>) -> RouteMessage {
    route
        .attributes
        .extend(mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    route
}

/// Returns the route's MTU, if it has one.
pub(crate) fn route_mtu(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Metrics(metrics) if let [RouteMetric::Mtu(mtu)] = metrics[..] => Some(mtu),
        _ => None,
    })
}

/// Returns the route's output link.
pub(crate) fn output_link(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

/// Returns whether the error means that the next hop is not on a local link, or that the link is down. Another node chooses that
/// address, so it may also have a `prohibit` route, or be of a family that this machine has disabled.
fn is_unreachable(error: &rtnetlink::Error) -> bool {
    let unreachable = [
        Errno::ENETUNREACH,
        Errno::EHOSTUNREACH,
        Errno::EINVAL,
        Errno::ENETDOWN,
        Errno::EACCES,
        Errno::EAFNOSUPPORT,
        Errno::EOPNOTSUPP,
    ];
    errno(error).is_some_and(|errno| unreachable.contains(&errno))
}
