//! Tunnels to other nodes: one VXLAN link for all peers, and WireGuard links for encrypted traffic
//! ([`EncryptedLinks`]). See `gantry_netplan::{TunnelEnd, Way}` for which traffic uses them.
//!
//! **Invariant:** no client packet enters a tunnel before the peer has replied through it. A kernel without VXLAN, a
//! firewall on the path or an agent of another release therefore only causes the client's source address to be lost.
//! **Invariant:** traffic that must be encrypted never falls back to another transport.
//! **Invariant:** a new agent admits plain packets from the same peers as its predecessor, until the probes show that it need not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use gantry_model::net::Ipv4Net;
use gantry_netplan::{
    ENCRYPTED_NODES_SET, EncryptionStep, PeerDecision, PeerPath, PeerState, PeerTransport, Plan, TunnelEnd,
    TunnelFilter, TunnelLinks, VXLAN_PORT, VXLAN_VNI, render_tunnels, render_tunnels_ipv6,
};
use rtnetlink::LinkVxlan;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use crate::encrypted::{EncryptedLinks, TunnelStatus, WIREGUARD_OVERHEAD};
use crate::links::{Links, mac_of};
use crate::mtu;
use crate::node::Names;
use crate::reachability::{self, PeerReachability, ProbeTargets};
use crate::routes::{PathMtus, Target};
use crate::watch::{DriftWatcher, LinkNotifier};
use crate::{NetworkError, ipv6, nft, nft_comparison, sysctl};

/// VXLAN overhead per packet: 14 bytes for Ethernet, 20 for IPv4, 8 for UDP and 8 for VXLAN (RFC 7348, 5).
const VXLAN_OVERHEAD: u32 = 50;

/// The node's VXLAN and WireGuard tunnels, and the tasks that probe them.
pub(crate) struct Tunnels {
    links: TunnelLinks,
    table: String,
    applied: Mutex<AppliedState>,
    probe_targets: watch::Sender<ProbeTargets>,
    /// `None` until the first probe round has finished.
    reachability: Arc<ArcSwapOption<PeerReachability>>,
    /// `None` until the previous agent's path MTUs have been read from its routes.
    limits: Arc<ArcSwapOption<PathMtus>>,
    /// Next hops of the routes to other nodes' replicas, except for nodes that are reached directly over IPv4.
    targets: ArcSwap<BTreeMap<Ipv4Net, Target>>,
    /// `None` until the transports have been chosen.
    filter: ArcSwapOption<TunnelFilter>,
    encrypted: EncryptedLinks,
    /// Whether a failure to set up tunnels has been logged.
    warned: AtomicBool,
    tasks: [JoinHandle<()>; 2],
}

/// A path to another node that does not work fully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DegradedPath {
    /// The subnet of the other node.
    pub subnet: Ipv4Net,
    /// The transport of replica traffic. It counts as direct if WireGuard works and only the VXLAN tunnel inside it is down.
    pub transport: PeerTransport,
    /// The node does not reply to probes through the tunnel.
    pub is_tunnel_down: bool,
    /// The MTU of the path, if it is below that of the link.
    pub path_mtu: Option<u32>,
    /// The MTU of the outgoing link.
    pub link_mtu: u32,
}

/// The desired tunnel state.
struct DesiredState<'a> {
    plan: &'a Plan,
    /// The underlay MTU.
    mtu: u32,
    transports: BTreeMap<TunnelEnd, PeerTransport>,
    limits: Arc<PathMtus>,
}

impl DesiredState<'_> {
    /// Returns the MTU of the link that a transport uses.
    fn mtu_of(&self, transport: PeerTransport) -> u32 {
        let is_encrypted = || {
            self.transports
                .values()
                .any(|transport| *transport == PeerTransport::WireGuard)
        };
        self.mtu.saturating_sub(match transport {
            PeerTransport::Direct | PeerTransport::Blocked => 0,
            PeerTransport::WireGuard => WIREGUARD_OVERHEAD,
            PeerTransport::Vxlan if is_encrypted() => VXLAN_OVERHEAD + WIREGUARD_OVERHEAD,
            PeerTransport::Vxlan => VXLAN_OVERHEAD,
        })
    }

    /// Returns the MTU for VXLAN traffic to a node whose path MTU is limited.
    fn vxlan_mtu(&self, end: &TunnelEnd, transport: PeerTransport) -> Option<u32> {
        let overhead = if transport == PeerTransport::Vxlan {
            0
        } else {
            VXLAN_OVERHEAD
        };
        let left = self.limits.get(&end.subnet)?.saturating_sub(overhead);
        Some(left.min(self.mtu_of(PeerTransport::Vxlan)))
    }
}

/// Interface indexes of the tunnel links.
#[derive(Clone, Copy)]
struct LinkIndexes {
    vxlan: u32,
    encrypted: Option<u32>,
}

/// The state that was applied to the kernel.
#[derive(Default)]
struct AppliedState {
    /// Index of the link that has the FDB entries.
    link: u32,
    transports: BTreeMap<TunnelEnd, PeerTransport>,
    link_mtus: Vec<(TunnelEnd, u32)>,
    limits: Arc<PathMtus>,
    /// The gateway addresses of the peers whose plain packets are admitted.
    plain: BTreeSet<Ipv4Addr>,
    awaited: BTreeMap<TunnelEnd, EncryptionStep>,
    /// Whether the VXLAN link may exist, and thus needs rules.
    has_link: bool,
    /// The IPv4 rules, followed by the IPv6 rules if IPv6 is in use.
    rules: Vec<String>,
}

impl Tunnels {
    /// Starts the probe tasks without changing anything in the kernel.
    pub(crate) fn start(names: &Names, notifier: LinkNotifier) -> Self {
        let (probe_targets, receiver) = watch::channel(ProbeTargets::default());
        let reachability = Arc::new(ArcSwapOption::empty());
        let limits = Arc::new(ArcSwapOption::empty());
        let tasks = [
            tokio::spawn(reachability::probe(
                receiver.clone(),
                Arc::clone(&reachability),
                notifier.clone(),
            )),
            tokio::spawn(mtu::search(receiver, Arc::clone(&limits), notifier)),
        ];
        Self {
            encrypted: EncryptedLinks::new(names),
            links: names.tunnel_links(),
            table: names.tunnel_table(),
            applied: Mutex::default(),
            probe_targets,
            reachability,
            targets: ArcSwap::default(),
            filter: ArcSwapOption::empty(),
            warned: AtomicBool::new(false),
            limits,
            tasks,
        }
    }

    /// Creates the WireGuard links and generates keys for those that have none.
    pub(crate) async fn init_encryption(&self, links: &Links) -> Result<(), NetworkError> {
        self.encrypted.init(links).await
    }

    /// Returns the WireGuard status that other nodes need.
    pub(crate) fn status(&self) -> TunnelStatus {
        self.encrypted.status()
    }

    /// Returns whose packets the node admits, or `None` before the first [`Self::ensure_peers`].
    pub(crate) fn filter(&self) -> Option<Arc<TunnelFilter>> {
        self.filter.load_full()
    }

    /// Returns the next hop of the route to a node's replicas.
    pub(crate) fn target(&self, subnet: Ipv4Net, node: IpAddr) -> Target {
        self.targets.load().get(&subnet).copied().unwrap_or(Target::Via(node))
    }

    /// Returns the MTUs of the routes to other nodes.
    pub(crate) fn limits(&self) -> Arc<PathMtus> {
        self.limits.load_full().unwrap_or_default()
    }

    /// Returns the number of nodes to which replica traffic is sent without encryption.
    pub(crate) fn unencrypted_paths(&self) -> usize {
        let targets = self.probe_targets.borrow();
        let is_plain = |transport: &&PeerTransport| matches!(transport, PeerTransport::Direct | PeerTransport::Vxlan);
        targets.transports.values().filter(is_plain).count()
    }

    /// Returns the paths in which the probes have found a problem.
    pub(crate) fn degraded_paths(&self) -> Vec<DegradedPath> {
        let reachability = self.reachability.load_full();
        let limits = self.limits();
        let targets = self.probe_targets.borrow();
        let paths = targets.link_mtus.iter().filter_map(|(end, link_mtu)| {
            let transport = *targets.transports.get(end)?;
            let is_silent = reachability
                .as_ref()
                .is_some_and(|known| !known.by_tunnel.contains(&end.subnet));
            let lacks_only_vxlan = reachability
                .as_ref()
                .is_some_and(|known| known.wireguard_only.contains(&end.subnet));
            Some(DegradedPath {
                subnet: end.subnet,
                transport: if lacks_only_vxlan {
                    PeerTransport::Direct
                } else {
                    transport
                },
                is_tunnel_down: is_silent,
                path_mtu: limits.get(&end.subnet).copied(),
                link_mtu: *link_mtu,
            })
        });
        paths
            .filter(|path| path.is_tunnel_down || path.path_mtu.is_some())
            .collect()
    }

    /// Sets up the plan's tunnels for an underlay with the given MTU. Missing kernel support is not an error.
    pub(crate) async fn ensure_peers(&self, links: &Links, plan: &Plan, mtu: u32) -> Result<(), NetworkError> {
        let mut applied = self.applied.lock().await;
        if self.filter.load().is_none() {
            applied.has_link = links.find(&self.links.vxlan).await?.is_some();
            if applied.has_link {
                applied.plain = self.inherited_plain_peers().await?;
            }
        }
        let decisions = self.decide(links, plan, &applied).await?;
        self.set_filter(plan, &decisions, &mut applied);
        let transports = decisions
            .iter()
            .map(|(end, decision)| (*end, decision.transport))
            .collect();
        applied.has_link |= !decisions.is_empty();
        if !applied.has_link {
            return Ok(());
        }
        if self.limits.load().is_none() {
            self.limits.store(Some(Arc::new(links.own_route_mtus().await?)));
        }
        let desired = DesiredState {
            plan,
            mtu,
            transports,
            limits: self.limits(),
        };
        let result = self.add_peers(links, &desired, &mut applied).await;
        let (vxlan, encrypted) = match &result {
            Ok(indexes) => (Some(indexes.vxlan), indexes.encrypted),
            Err(_) => (None, None),
        };
        let source = plan.gateway.address;
        let targets = desired.transports.iter().filter_map(|(end, transport)| {
            let target = match transport {
                PeerTransport::Direct => match end.node {
                    IpAddr::V4(_) => return None,
                    IpAddr::V6(node) => Target::ViaIpv6(node, source),
                },
                PeerTransport::Vxlan => Target::Tunnel(vxlan?, end.gateway, source),
                PeerTransport::WireGuard => encrypted.map_or(Target::Unreachable, |link| Target::Link(link, source)),
                PeerTransport::Blocked => Target::Unreachable,
            };
            Some((end.subnet, target))
        });
        self.targets.store(Arc::new(targets.collect()));
        self.tolerate(result.map(|_| ()))
    }

    /// Returns the addresses from which the previous agent's rules admit plain packets. Those of release 0.1.0 refuse no peer.
    async fn inherited_plain_peers(&self) -> Result<BTreeSet<Ipv4Addr>, NetworkError> {
        let known = nft::addresses_in(&self.table, "nodes").await?;
        Ok(&known - &nft::addresses_in(&self.table, ENCRYPTED_NODES_SET).await?)
    }

    fn set_filter(&self, plan: &Plan, decisions: &BTreeMap<TunnelEnd, PeerDecision>, applied: &mut AppliedState) {
        let plain = decisions.iter().filter(|(_, decision)| decision.accepts_plain);
        let plain: BTreeSet<TunnelEnd> = plain.map(|(end, _)| *end).collect();
        applied.plain = plain.iter().map(|end| end.gateway).collect();
        let awaited = decisions
            .iter()
            .filter_map(|(end, decision)| Some((*end, decision.awaited?)));
        applied.awaited = awaited.collect();
        let filter = TunnelFilter::new(plan, &self.links, plain);
        // The anchor compares the filter on every apply, which costs nothing for the same allocation.
        if self.filter.load().as_deref() != Some(&filter) {
            self.filter.store(Some(Arc::new(filter)));
        }
    }

    /// Chooses the transport to each peer, and whether its plain packets are admitted.
    async fn decide(
        &self,
        links: &Links,
        plan: &Plan,
        applied: &AppliedState,
    ) -> Result<BTreeMap<TunnelEnd, PeerDecision>, NetworkError> {
        let reachability = self.reachability.load_full().unwrap_or_default();
        let routes = links.own_routes().await?;
        let mut decisions = BTreeMap::new();
        for end in plan.tunnel_ends() {
            let can_encrypt = self.encrypted.can_reach(&end, plan);
            // Used while there is no route to the node. One may appear at any time and lead through a router.
            let may_be_routed = can_encrypt && applied.transports.get(&end) != Some(&PeerTransport::Direct);
            // Plain packets would come from an address that the peer does not know. WireGuard needs only one node to reach the other.
            let shares_family = plan.shares_family_with(&end);
            let between = PeerPath {
                is_same_subnet: shares_family && !links.is_behind_router(end.node).await?.unwrap_or(may_be_routed),
                drops_direct: reachability.direct_broken.contains(&end.subnet),
                can_encrypt,
                is_in_kernel: self.status().is_in_kernel && plan.kernel_wireguard.contains(&end.subnet),
                supports_vxlan: shares_family && end.node.is_ipv4(),
            };
            let state = PeerState {
                can_encrypt,
                sends_encrypted: matches!(routes.get(&end.subnet), Some(Target::Link(..))),
                accepts_plain: applied.plain.contains(&end.gateway),
                confirmed: reachability.confirmed.get(&end.subnet).copied(),
            };
            decisions.insert(end, state.towards(PeerTransport::choose(plan.encryption, between)));
        }
        Ok(decisions)
    }

    /// Creates the links and peer entries.
    async fn add_peers(
        &self,
        links: &Links,
        desired: &DesiredState<'_>,
        applied: &mut AppliedState,
    ) -> Result<LinkIndexes, NetworkError> {
        let DesiredState {
            plan,
            mtu,
            transports,
            limits,
        } = desired;
        // A peer that does not reply may have lost its entry.
        let reachability = self.reachability.load_full().unwrap_or_default();
        let is_lost = |(end, transport): (&TunnelEnd, &PeerTransport)| {
            *transport == PeerTransport::WireGuard && !reachability.by_tunnel.contains(&end.subnet)
        };
        let force = transports.iter().any(is_lost);
        let encrypted = self.encrypted.ensure(links, plan, *mtu, force).await?;
        let name = &self.links.vxlan;
        // Peers derive the MAC address from the gateway, which changes if the node gets a larger subnet.
        let mac = mac_of(plan.gateway.address);
        if links.find(name).await?.is_none_or(|link| link.mac != Some(mac)) {
            links.delete(name).await?;
            let message = LinkVxlan::new(name, VXLAN_VNI).port(VXLAN_PORT).learning(false);
            let message = message.address(mac.to_vec()).build();
            links.add(message, name).await?;
            sysctl::set_if_present(&format!("ipv6/conf/{name}/disable_ipv6"), "1")?;
        }
        let ipv6 = plan.has_ipv6();
        // With a smaller MTU, the kernel would take IPv6 from the link. It fragments the outer packets instead.
        let mtu_min = if ipv6 { ipv6::MTU_MIN } else { 0 };
        let link_mtu = desired.mtu_of(PeerTransport::Vxlan).max(mtu_min);
        let link = links.ensure_tunnel(name, link_mtu, plan.gateway.address).await?;
        if ipv6 {
            ipv6::enable(name)?;
            links.add_mapped_address(&link, plan.gateway.address).await?;
        }
        let ipv6_routes = if ipv6 { links.ipv6_routes().await? } else { Vec::new() };
        let routed = ipv6::routed_peers(&ipv6_routes);
        let is_healthy = |end: &TunnelEnd| {
            let has_routes = !ipv6 || routed.contains(&end.gateway);
            applied.link == link.index && reachability.by_tunnel.contains(&end.subnet) && has_routes
        };
        for (end, transport) in transports {
            let has_same_mtu = applied.limits.get(&end.subnet) == limits.get(&end.subnet);
            if applied.transports.get(end) == Some(transport) && has_same_mtu && is_healthy(end) {
                continue;
            }
            let to = match transport {
                // VXLAN inside WireGuard, because WireGuard only lets a node send from its own addresses.
                PeerTransport::WireGuard => end.gateway,
                PeerTransport::Direct | PeerTransport::Vxlan => end.plain_endpoint(),
                PeerTransport::Blocked => continue,
            };
            let limit = desired.vxlan_mtu(end, *transport);
            links
                .add_tunnel_peer(&link, end, (plan.gateway.address, to), limit)
                .await?;
            if ipv6 {
                ipv6::ensure_peer_routes(links, &link, end, limit, &ipv6_routes).await?;
            }
        }
        links.set_tunnel_rules(plan).await?;
        if applied.link != link.index || applied.transports.keys().any(|end| !transports.contains_key(end)) {
            links.remove_stale_tunnel_routes(plan).await?;
            links.remove_stale_tunnel_peers(&link, plan).await?;
        }
        applied.link = link.index;
        applied.transports = transports.clone();
        applied.limits = Arc::clone(limits);
        applied.link_mtus = transports
            .iter()
            .map(|(end, transport)| (*end, desired.mtu_of(*transport)))
            .collect();
        Ok(LinkIndexes {
            vxlan: link.index,
            encrypted,
        })
    }

    /// Returns whether the table differs from the rules that were last applied.
    pub(crate) async fn is_table_modified(&self) -> Result<bool, NetworkError> {
        let text = self.applied.lock().await.rules.concat();
        Ok(!text.is_empty() && nft_comparison::is_modified(&self.table, text).await?)
    }

    /// Applies the nftables rules for the tunnels and starts probing their peers. Set `force` if the rules
    /// were modified externally. A kernel that rejects the rules is not an error.
    pub(crate) async fn ensure_rules(
        &self,
        watch: &DriftWatcher,
        plan: &Plan,
        force: bool,
    ) -> Result<(), NetworkError> {
        let mut applied = self.applied.lock().await;
        let Some(filter) = self.filter().filter(|_| applied.has_link) else {
            return Ok(());
        };
        let reachability = self.reachability.load_full();
        // Keep the previous agent's rules until reachability is known. Without peers, it never is.
        let is_known = reachability.is_some() || applied.transports.is_empty();
        if force || is_known || !applied.rules.is_empty() || !nft::has_table(&self.table).await? {
            let reached = reachability
                .map(|reachability| reachability.by_tunnel.clone())
                .unwrap_or_default();
            let table = &self.table;
            let mut rules =
                vec![render_tunnels(plan, table, &self.links, &reached) + &filter.render(&format!("ip {table}"))];
            if plan.has_ipv6() {
                rules.push(render_tunnels_ipv6(plan, table, &self.links, &reached) + &filter.render_ipv6(table));
            }
            if force || applied.rules != rules {
                applied.rules.clear();
                let committed = self.commit(watch, &rules, &filter, plan).await;
                if committed.is_ok() {
                    applied.rules = rules;
                }
                self.tolerate(committed)?;
            }
        }
        let probe_targets = ProbeTargets {
            link: self.links.vxlan.clone(),
            gateway: Some(plan.gateway.address),
            transports: applied.transports.clone(),
            link_mtus: applied.link_mtus.clone(),
            wireguard_link: self.links.wireguard[plan.key_epoch.active()].clone(),
            awaited: applied.awaited.clone(),
        };
        self.probe_targets.send_if_modified(|before| {
            let is_new = *before != probe_targets;
            *before = probe_targets;
            is_new
        });
        Ok(())
    }

    /// Commits each family separately, so that missing IPv6 support does not affect IPv4. A kernel that rejects the IPv4 rules, for
    /// example for lack of conntrack zones, still gets the filter.
    async fn commit(
        &self,
        watch: &DriftWatcher,
        rules: &[String],
        filter: &TunnelFilter,
        plan: &Plan,
    ) -> Result<(), NetworkError> {
        for (index, text) in rules.iter().enumerate() {
            let committed = watch.tracked(nft::commit(&self.table, text)).await;
            if index == 0 && matches!(committed, Err(NetworkError::Rules { .. })) {
                let table = format!("ip {}", self.table);
                let text = format!(
                    "add table {table}\ndelete table {table}\nadd table {table}\n{}",
                    filter.render(&table)
                );
                watch.tracked(nft::commit(&self.table, &text)).await?;
            }
            committed?;
        }
        if !plan.has_ipv6() {
            nft::remove_ipv6(watch, &self.table).await?;
        }
        Ok(())
    }

    /// Logs and ignores tunnel errors. Without tunnels, only client source addresses and nodes on other subnets are
    /// affected.
    fn tolerate(&self, result: Result<(), NetworkError>) -> Result<(), NetworkError> {
        match result {
            Err(error @ (NetworkError::Netlink { .. } | NetworkError::Rules { .. } | NetworkError::Tunnel { .. })) => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "tunnels to other nodes are unavailable; clients of published ports will appear to come from this node"
                    );
                }
                Ok(())
            }
            result => result,
        }
    }

    /// Removes all tunnel links, routing rules and nftables rules.
    pub(crate) async fn teardown(&self, links: &Links) -> Result<(), NetworkError> {
        let mut applied = self.applied.lock().await;
        *applied = AppliedState::default();
        self.probe_targets.send_replace(ProbeTargets::default());
        self.targets.store(Arc::default());
        self.filter.store(None);
        nft::delete_table(&self.table).await?;
        links.delete_tunnel_rules().await?;
        links.delete(&self.links.vxlan).await?;
        self.encrypted.teardown(links).await
    }
}

impl Drop for Tunnels {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}
