//! Integration with the host firewall, as `docs/design/firewall.md` describes it. The tables of nftables and iptables are read
//! into one model (`rule`, `table`). From it follow the accept rules that a default deny needs (`accepts`), and a table that applies
//! explicit denies to published ports (`mirror`).
//!
//! **Invariant:** every added rule is logged and has a comment with its network's table name; no other rule is changed or removed.
//! **Invariant:** if the firewall is as required, nothing is written.
//! **Invariant:** the ports of servers, agents and tunnels are left for the operator to open.

mod accepts;
mod anchor;
mod diagnosis;
mod ipset;
mod iptables;
mod listing;
mod mirror;
mod nftables;
mod packet;
mod rule;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use arc_swap::ArcSwap;
use gantry_model::Encryption;
use gantry_model::cluster_network::API_ADDRESS;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_model::system_ports::WIREGUARD_PORTS;
use gantry_netplan::{Attempt, Plan, VXLAN_PORT, mapped_ipv6_net};
use ipnet::IpNet;

use crate::NetworkError;
use crate::node::{MIRROR_SUFFIX, is_own};
use accepts::Edit;
use table::{Hook, ManagedPorts, Table, Tool};

pub(crate) use anchor::Anchor;
pub(crate) use iptables::poll_legacy;
pub use packet::{BlockingRule, Packet, PacketPath};

/// The host firewall integration of one network.
pub(crate) struct Firewall {
    /// The network's table name.
    name: String,
    last: ArcSwap<FirewallReport>,
    /// The ports for which denies that cannot be applied are reported.
    published_ports: ArcSwap<BTreeSet<(Protocol, u16)>>,
    denies: PublishedDenies,
}

/// The tables of the host firewall as they applied to published ports at the last check.
#[derive(Clone, Default)]
pub(crate) struct PublishedDenies(Arc<ArcSwap<Vec<Table>>>);

impl PublishedDenies {
    /// Returns whether the copied denies would block a connection once it is translated.
    pub(crate) fn blocks(&self, attempt: &Attempt) -> bool {
        let packet = Packet {
            path: PacketPath::Published,
            source: attempt.source.ip(),
            destination: attempt.destination.ip(),
            port: Some((attempt.protocol, attempt.destination.port())),
            input_link: attempt.link.map(|link| link.to_string()),
            output_link: None,
        };
        let denies = |table: &Table| {
            let mut chains = table.base_chains(Hook::Input);
            table.has_family(rule::Family::of(packet.source))
                && chains.any(|(base, _)| table.denial(base, &packet).is_some())
        };
        self.0.load().iter().any(denies)
    }
}

/// The traffic that the firewall must allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Requirements {
    /// The pools of the network, in each family.
    pools: Vec<IpNet>,
    /// The parts of the pools that containers have. Other machines may use the rest.
    subnets: Vec<IpNet>,
    /// The address at which containers reach the node.
    gateway: Ipv4Addr,
    /// The address of another node, which stands for all that send tunnel traffic.
    peer: Option<IpAddr>,
    /// The TCP ports on which the ingress listens.
    ingress_ports: BTreeSet<u16>,
    /// The ports of `gateway` on which it listens for gateways.
    gateway_ports: BTreeSet<(Protocol, u16)>,
    /// The UDP ports to which other nodes send.
    tunnel_ports: Vec<u16>,
    /// Whether the node has a pod, which may scrape the kubelet's port.
    has_pods: bool,
}

/// The result of integrating with the host firewall.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirewallReport {
    /// Chains that needed rules to accept replica traffic.
    pub chains: Vec<String>,
    /// Problems that the operator must fix, each with a hint.
    pub blocking_rules: Vec<String>,
}

impl Requirements {
    /// Returns the requirements of a network that has only an IPv4 pool on this node.
    pub(crate) fn of_pool(pool: Ipv4Net) -> Self {
        Self {
            pools: vec![ipv4_net(pool)],
            subnets: vec![ipv4_net(pool)],
            gateway: pool.address(1).unwrap_or_else(|| pool.base()),
            peer: None,
            ingress_ports: BTreeSet::new(),
            gateway_ports: BTreeSet::new(),
            tunnel_ports: Vec::new(),
            has_pods: false,
        }
    }

    /// Returns the requirements of the service network.
    pub(crate) fn of_plan(plan: &Plan) -> Self {
        let in_each_family = |nets: &[Ipv4Net]| {
            let mapped = nets.iter().filter(|_| plan.has_ipv6()).map(|net| mapped_ipv6_net(*net));
            let mapped = mapped.map(|(base, prefix)| IpNet::new_assert(base.into(), prefix));
            nets.iter().copied().map(ipv4_net).chain(mapped).collect()
        };
        let api_relay = plan.api_relay_port.map(|port| (Protocol::Tcp, port));
        let has_ipv6_peer = plan.routes.values().any(IpAddr::is_ipv6);
        let wireguard = WIREGUARD_PORTS
            .into_iter()
            .filter(|_| plan.encryption != Encryption::Never || has_ipv6_peer);
        Self {
            pools: in_each_family(&plan.replica_pools),
            subnets: in_each_family(&plan.subnets()),
            gateway: plan.gateway.address,
            peer: plan.routes.values().next().copied(),
            ingress_ports: plan.ingress_ports(),
            gateway_ports: plan.gateway_ports().into_iter().chain(api_relay).collect(),
            tunnel_ports: std::iter::once(VXLAN_PORT).chain(wireguard).collect(),
            has_pods: plan.fixed.contains(&API_ADDRESS),
        }
    }
}

fn ipv4_net(net: Ipv4Net) -> IpNet {
    IpNet::new_assert(net.base().into(), net.prefix())
}

impl Firewall {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_string(),
            last: ArcSwap::default(),
            published_ports: ArcSwap::default(),
            denies: PublishedDenies::default(),
        }
    }

    /// Returns the denies for published ports, which each check updates.
    pub(crate) fn denies(&self) -> PublishedDenies {
        self.denies.clone()
    }

    /// Sets the published ports for the next check. They change no rule, so a deployment does not wait for one.
    pub(crate) fn set_published_ports(&self, ports: BTreeSet<(Protocol, u16)>) {
        self.published_ports.store(ports.into());
    }

    /// Brings the added rules and the copied denies up to date, and logs newly found problems. Returns whether an accept rule was added.
    ///
    /// If a tool fails or hangs, the rules stay as they are until the next check. That is reported, and does not stop the rest of the network.
    pub(crate) async fn allow(&self, requirements: Requirements) -> bool {
        let mut report = FirewallReport::default();
        let result = self.update(&requirements, &mut report).await;
        if let Err(error) = &result {
            let hint = format!("it cannot be read or changed ({error}): published ports keep its earlier rules");
            report.blocking_rules.push(hint);
        }
        let known = self.report().blocking_rules;
        for hint in report.blocking_rules.iter().filter(|hint| !known.contains(hint)) {
            tracing::warn!("host firewall needs attention: {hint}");
        }
        self.last.store(report.into());
        result.unwrap_or(false)
    }

    async fn update(&self, requirements: &Requirements, report: &mut FirewallReport) -> Result<bool, NetworkError> {
        let tables = read_tables(&self.name).await?;
        let managed = ManagedPorts::of(&tables);
        let published = tables.iter().map(|table| table.for_published_ports(&managed));
        self.denies.0.store(Arc::new(published.collect()));
        // The denies come first, so that no packet is accepted without them.
        match self.ensure_mirror(&tables, &managed, requirements).await {
            Err(NetworkError::Rules { message, .. }) => report.blocking_rules.push(format!(
                "its input rules cannot be applied to published ports ({message}): deny those clients in the forward chain"
            )),
            result => result?,
        }
        let mut has_added = false;
        for table in &tables {
            let unapplied = diagnosis::unapplied_denies(table, &self.published_ports.load_full());
            report.blocking_rules.extend(unapplied);
            if let Some(peer) = requirements.peer {
                report
                    .blocking_rules
                    .extend(diagnosis::closed_tunnel_ports(table, peer, &requirements.tunnel_ports));
            }
            for edit in accepts::edits(table, requirements, &managed, &self.name) {
                match apply(table, &edit).await {
                    Ok(()) => {
                        has_added |= !edit.added.is_empty();
                        report
                            .chains
                            .extend((!edit.wanted.is_empty()).then(|| table.path(edit.chain)));
                    }
                    Err(NetworkError::Rules { message, .. }) => {
                        report
                            .blocking_rules
                            .push(diagnosis::refused_edit(table, &edit, &message));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(has_added)
    }

    async fn ensure_mirror(
        &self,
        tables: &[Table],
        managed: &ManagedPorts,
        requirements: &Requirements,
    ) -> Result<(), NetworkError> {
        let name = format!("{}{MIRROR_SUFFIX}", self.name);
        let commands = mirror::render(tables, managed, requirements, &name);
        if nftables::ensure_table(&name, &commands).await? {
            let rules = tables.iter().flat_map(|table| table.reachable_rules(Hook::Input));
            let skipped = rules.filter(|rule| rule.has_unknown_condition && !rule.transports.is_empty());
            let skipped: Vec<&str> = skipped.map(|rule| rule.text.as_str()).collect();
            tracing::info!(
                table = name,
                ?skipped,
                "applied the host firewall's input rules to published ports"
            );
        }
        Ok(())
    }

    /// Returns the report of the last [`allow`](Self::allow).
    pub(crate) fn report(&self) -> FirewallReport {
        FirewallReport::clone(&self.last.load())
    }

    /// Removes the added rules from all chains, and the copied denies.
    pub(crate) async fn remove_rules(&self) -> Result<(), NetworkError> {
        for table in read_tables(&self.name).await? {
            for chain in table.chains.keys() {
                apply(&table, &Edit::removing_all(&table, chain, &self.name)).await?;
            }
        }
        let mirror = format!("{}{MIRROR_SUFFIX}", self.name);
        nftables::ensure_table(&mirror, "").await.map(drop)
    }
}

/// The host firewall as it was read once, for explaining several packets.
pub(crate) struct FirewallSnapshot {
    filter: Vec<Table>,
    prerouting: Vec<Table>,
}

impl FirewallSnapshot {
    /// Reads the firewall of the calling thread's network namespace. `own` is the network's table.
    pub(crate) async fn read(own: &str) -> Result<Self, NetworkError> {
        Ok(Self {
            filter: read_tables(own).await?,
            prerouting: read_prerouting_tables(own).await?,
        })
    }

    /// Returns the rule or default deny that blocks a packet.
    ///
    /// The result explains a probe that has failed, and proves nothing by itself: a rule with a condition that is not understood
    /// is taken not to match.
    pub(crate) fn blocking_rule(&self, packet: &Packet) -> Option<BlockingRule> {
        diagnosis::prerouting_rule(&self.prerouting, packet).or_else(|| diagnosis::blocking_rule(&self.filter, packet))
    }
}

/// Reads all tables that filter, except those of the network `own` and of its sibling.
async fn read_tables(own: &str) -> Result<Vec<Table>, NetworkError> {
    let mut tables = Vec::new();
    for backend in &iptables::LEGACY_BACKENDS {
        tables.extend(backend.read("filter").await?);
    }
    for name in nftables::filter_tables(&Hook::ALL).await? {
        if name.split_once(' ').is_some_and(|(_, name)| is_own(name, own)) {
            continue;
        }
        let mut native = nftables::read(&name).await?;
        let mut backends = iptables::NFT_BACKENDS.iter();
        if let Some(backend) = backends.find(|backend| backend.nft_table() == name)
            && let Some(table) = backend.read("filter").await?
        {
            // nft can add base chains to the table of iptables, which iptables does not show.
            native = native.map(|native| native.without_base_chains_of(&table));
            tables.push(table);
        }
        tables.extend(native);
    }
    Ok(tables)
}

/// Reads the foreign tables that filter before translation.
async fn read_prerouting_tables(own: &str) -> Result<Vec<Table>, NetworkError> {
    let mut tables = Vec::new();
    for backend in &iptables::LEGACY_BACKENDS {
        tables.extend(backend.read("raw").await?);
        tables.extend(backend.read("mangle").await?);
    }
    for name in nftables::filter_tables(&[Hook::Prerouting]).await? {
        if !name.split_once(' ').is_some_and(|(_, name)| is_own(name, own)) {
            tables.extend(nftables::read(&name).await?);
        }
    }
    Ok(tables)
}

async fn apply(table: &Table, edit: &Edit<'_>) -> Result<(), NetworkError> {
    if edit.is_empty() {
        return Ok(());
    }
    match &table.tool {
        Tool::Iptables(backend) => backend.apply(edit).await?,
        Tool::Nftables(name) => nftables::apply(name, edit).await?,
    }
    let added: Vec<String> = edit.added.iter().map(|(accept, _)| accept.expression()).collect();
    let removed: Vec<&str> = edit.removed.iter().map(|rule| rule.text.as_str()).collect();
    let chain = table.path(edit.chain);
    tracing::info!(chain, ?added, ?removed, "changed the accept rules in the host firewall");
    Ok(())
}
