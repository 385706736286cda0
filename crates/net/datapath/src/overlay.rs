//! Manages the tunnel's FDB entries, routing tables and fwmark routing rules over netlink.
//!
//! **Invariant:** Gantry's routing rules and the routes in its tables are identified by a dedicated protocol number.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_netplan::{Plan, TunnelEnd, mapped_ipv6, mapped_ipv6_net};
use nix::errno::Errno;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{IpVersion, RouteMessageBuilder};

use crate::NetworkError;
use crate::error::{NetlinkContext, errno};
use crate::links::{Link, Links, dump, mac_of};
use crate::routes::with_mtu;

/// Routes with this protocol are not watched. Instead, a tunnel that stops replying is recreated.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(105);

/// Packets to local replicas use the main table, regardless of their mark.
const PRIORITY_LOCAL: u32 = 7_600;
/// Unmarked packets skip the per-node rules.
const PRIORITY_UNMARKED: u32 = 7_601;
const PRIORITY_MARKED: u32 = 7_602;
const PRIORITY_END: u32 = 7_603;

/// The identity of a rule: family, priority, mark and destination subnet.
type RuleKey = (u8, u32, u32, Option<IpAddr>, u8);

impl Links {
    /// Adds an FDB entry that sends packets for another node to the address `to`, and a route to that node in the table
    /// for its mark. `source` is the route's preferred source address.
    pub(crate) async fn add_tunnel_peer(
        &self,
        link: &Link,
        end: &TunnelEnd,
        (source, to): (Ipv4Addr, Ipv4Addr),
        mtu: Option<u32>,
    ) -> Result<(), NetworkError> {
        let entry = self.handle.neighbours().add_bridge(link.index, &mac_of(end.gateway));
        let entry = entry.destination(IpAddr::V4(to)).flags(NeighbourFlags::Own);
        let result = entry.replace().execute().await;
        result.context(|| format!("add an FDB entry for {} via {to}", end.gateway))?;
        self.set_neighbor(link, end.gateway).await?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new()
            .table_id(end.table())
            .protocol(PROTOCOL)
            .gateway(end.gateway)
            .output_interface(link.index)
            .pref_source(source)
            .onlink()
            .build();
        let added = self.handle.route().add(with_mtu(route, mtu)).replace().execute().await;
        added.context(|| format!("add the tunnel route to {}", end.gateway))
    }

    /// Removes the routes in the tables of nodes that have left the plan.
    pub(crate) async fn remove_stale_tunnel_routes(&self, plan: &Plan) -> Result<(), NetworkError> {
        let tables: BTreeSet<u32> = plan.tunnel_ends().iter().map(TunnelEnd::table).collect();
        let request = || RouteMessageBuilder::<Ipv4Addr>::new().protocol(PROTOCOL);
        let mut routes = self.list_routes(request().build()).await?;
        routes.retain(|route| route.header.protocol == PROTOCOL);
        for attribute in routes.into_iter().flat_map(|route| route.attributes) {
            if let RouteAttribute::Table(table) = attribute
                && !tables.contains(&table)
            {
                let route = request()
                    .table_id(table)
                    .scope(RouteScope::NoWhere)
                    .kind(RouteType::Unspec)
                    .build();
                match self.handle.route().del(route).execute().await {
                    Err(error) if errno(&error) == Some(Errno::ESRCH) => {}
                    removed => removed.context(|| format!("remove the route in table {table}"))?,
                }
            }
        }
        Ok(())
    }

    /// Removes the FDB entries, neighbor entries and IPv6 routes of nodes that have left the plan.
    pub(crate) async fn remove_stale_tunnel_peers(&self, link: &Link, plan: &Plan) -> Result<(), NetworkError> {
        let gateways: BTreeSet<Ipv4Addr> = plan.tunnel_ends().iter().map(|end| end.gateway).collect();
        let neighbors = self.handle.neighbours();
        for (index, gateway) in self.static_neighbors().await? {
            if index != link.index || gateways.contains(&gateway) {
                continue;
            }
            if plan.has_ipv6() {
                self.remove_ipv6_routes_via(gateway).await?;
                let mut entry = neighbors.add(index, mapped_ipv6(gateway).into());
                self.remove_neighbor(entry.message_mut().clone(), gateway).await?;
            }
            let mut entry = neighbors.add_bridge(index, &mac_of(gateway)).flags(NeighbourFlags::Own);
            self.remove_neighbor(entry.message_mut().clone(), gateway).await?;
            // This entry goes last, so that an agent that is interrupted finds the others again.
            let mut entry = neighbors.add(index, gateway.into());
            self.remove_neighbor(entry.message_mut().clone(), gateway).await?;
        }
        Ok(())
    }

    /// Removes a neighbor or FDB entry of the node with this gateway address, if it exists.
    async fn remove_neighbor(&self, entry: NeighbourMessage, gateway: Ipv4Addr) -> Result<(), NetworkError> {
        match self.handle.neighbours().del(entry).execute().await {
            Err(error) if errno(&error) == Some(Errno::ENOENT) => Ok(()),
            removed => removed.context(|| format!("remove the tunnel entry for {gateway}")),
        }
    }

    /// Sets the rules that select each other node's routing table by its mark.
    pub(crate) async fn set_tunnel_rules(&self, plan: &Plan) -> Result<(), NetworkError> {
        let subnet = plan.gateway.subnet;
        let ends = plan.tunnel_ends();
        let mut desired = rules(subnet.base().into(), subnet.prefix(), &ends);
        if plan.has_ipv6() {
            let (base, prefix) = mapped_ipv6_net(subnet);
            desired.extend(rules(base.into(), prefix, &ends));
        }
        self.reconcile_rules(desired).await
    }

    /// Removes all tunnel routing rules.
    pub(crate) async fn delete_tunnel_rules(&self) -> Result<(), NetworkError> {
        self.reconcile_rules(Vec::new()).await
    }

    /// Describes each tunnel routing rule that exists.
    pub(crate) async fn describe_tunnel_rules(&self) -> Result<Vec<String>, NetworkError> {
        let rules = self.tunnel_rules().await?.into_keys();
        let describe = |(family, priority, mark, ..): RuleKey| {
            format!("routing rule {priority} (family {family}, mark {mark:#x})")
        };
        Ok(rules.map(describe).collect())
    }

    async fn tunnel_rules(&self) -> Result<BTreeMap<RuleKey, RuleMessage>, NetworkError> {
        let ipv4 = dump(|| self.handle.rule().get(IpVersion::V4).execute()).await;
        let mut present = ipv4.context(|| "list routing rules".to_string())?;
        let ipv6 = dump(|| self.handle.rule().get(IpVersion::V6).execute()).await;
        // A kernel without IPv6 rejects that request.
        present.extend(ipv6.unwrap_or_default());
        let ours = |rule: &RuleMessage| rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL));
        let rules = present.into_iter().filter(ours);
        Ok(rules.map(|rule| (key(&rule), rule)).collect())
    }

    /// Replaces the tunnel routing rules with `desired`.
    async fn reconcile_rules(&self, desired: Vec<RuleMessage>) -> Result<(), NetworkError> {
        let mut present = self.tunnel_rules().await?;
        for rule in desired {
            if present.remove(&key(&rule)).is_some() {
                continue;
            }
            let mut request = self.handle.rule().add();
            *request.message_mut() = rule;
            match request.execute().await {
                Err(error) if errno(&error) == Some(Errno::EEXIST) => {}
                added => added.context(|| "add a tunnel routing rule".to_string())?,
            }
        }
        for rule in present.into_values() {
            let removed = self.handle.rule().del(rule).execute().await;
            removed.context(|| "remove a tunnel routing rule".to_string())?;
        }
        Ok(())
    }
}

/// Builds the rules of one address family for a node whose replicas have the given prefix.
fn rules(base: IpAddr, prefix: u8, ends: &BTreeSet<TunnelEnd>) -> Vec<RuleMessage> {
    let family = if base.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let mut local = rule(family, PRIORITY_LOCAL, RuleAction::ToTable);
    local.header.table = RouteHeader::RT_TABLE_MAIN;
    local.header.dst_len = prefix;
    local.attributes.push(RuleAttribute::Destination(base));
    let mut unmarked = rule(family, PRIORITY_UNMARKED, RuleAction::Goto);
    unmarked.attributes.push(RuleAttribute::Goto(PRIORITY_END));
    unmarked.attributes.extend(match_mark(0));
    let marked = ends.iter().map(|end| {
        let mut marked = rule(family, PRIORITY_MARKED, RuleAction::ToTable);
        marked.attributes.push(RuleAttribute::Table(end.table()));
        marked.attributes.extend(match_mark(end.mark()));
        marked
    });
    // The goto target must be created first.
    let rules = [rule(family, PRIORITY_END, RuleAction::Nop), local, unmarked];
    rules.into_iter().chain(marked).collect()
}

fn rule(family: AddressFamily, priority: u32, action: RuleAction) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family;
    rule.header.action = action;
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Protocol(PROTOCOL)];
    rule
}

fn match_mark(mark: u32) -> [RuleAttribute; 2] {
    [RuleAttribute::FwMark(mark), RuleAttribute::FwMask(u32::MAX)]
}

fn key(rule: &RuleMessage) -> RuleKey {
    let mut priority = 0;
    let mut mark = 0;
    let mut destination = None;
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Priority(value) => priority = *value,
            RuleAttribute::FwMark(value) => mark = *value,
            RuleAttribute::Destination(value) => destination = Some(*value),
            _ => {}
        }
    }
    (
        rule.header.family.into(),
        priority,
        mark,
        destination,
        rule.header.dst_len,
    )
}
