//! The difference between two plans.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::net::Ipv4Net;

use crate::isolation::ISOLATION_CHAIN;
use crate::policy::{PEER_SET, POLICY_CHAIN};
use crate::stable::SOURCES_MAP;
use crate::table::MEMBERS_SET;
use crate::traffic::TRAFFIC_PREFIX;
use crate::{Command, Key, MatchKey, Plan, Rule, SetKind, StaleFlows};

/// The changes that turn one plan into another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// Whether links and sysctls must be reconciled because the gateway, the pools, virtual IPs outside them, the tunnel keys
    /// or IPv6 support changed.
    pub links: bool,
    /// Routes to add or replace.
    pub routes_set: BTreeMap<Ipv4Net, IpAddr>,
    /// Routes to remove.
    pub routes_removed: BTreeSet<Ipv4Net>,
    /// Ruleset changes, in a valid order. [`transactions`](Self::transactions) groups them for the kernel.
    pub commands: Vec<Command>,
    /// Changes of the IPv6 ruleset.
    pub commands_ipv6: Vec<Command>,
    /// Addresses that no longer receive new connections, or no longer stand behind a stable source address.
    pub endpoints_removed: BTreeSet<Ipv4Addr>,
    /// UDP conntrack entries to delete once the rules are committed.
    pub stale_flows: StaleFlows,
    /// Whether the DNS zone changed.
    pub zone: bool,
}

impl Change {
    /// Returns whether there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the transactions to commit in order. New chains of networks, policies and load balancers are committed before
    /// the elements that jump to them.
    ///
    /// A packet sees the rules as of its arrival, but map elements as of the lookup. With a single transaction, a new
    /// element could send it to a chain whose rules it cannot see yet, and the connection would be refused, or escape
    /// its policy. `nft` 1.0.6 needs the split too: it rejects a rule for an existing port map in a batch with other commands.
    #[must_use]
    pub fn transactions(&self) -> Vec<Transaction> {
        let (chains, rest) = split_new_chains(&self.commands);
        let (chains_ipv6, rest_ipv6) = split_new_chains(&self.commands_ipv6);
        let (policies, rest) = split_new_policies(&rest);
        let (policies_ipv6, rest_ipv6) = split_new_policies(&rest_ipv6);
        let all = [(chains, chains_ipv6), (policies, policies_ipv6), (rest, rest_ipv6)];
        let all = all.map(|(ipv4, ipv6)| Transaction { ipv4, ipv6 });
        all.into_iter()
            .filter(|transaction| *transaction != Transaction::default())
            .collect()
    }
}

/// Ruleset changes that take effect atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transaction {
    /// Commands for the IPv4 table.
    pub ipv4: Vec<Command>,
    /// Commands for the IPv6 table.
    pub ipv6: Vec<Command>,
}

/// Splits commands into new chains and sets of networks and of network and traffic policies, and the rest. A new table is not split, because its
/// policies need the rest.
fn split_new_policies(commands: &[Command]) -> (Vec<Command>, Vec<Command>) {
    const PREFIXES: [&str; 6] = [
        ISOLATION_CHAIN,
        MEMBERS_SET,
        SOURCES_MAP,
        POLICY_CHAIN,
        PEER_SET,
        TRAFFIC_PREFIX,
    ];
    let mut new_names: BTreeSet<&str> = BTreeSet::new();
    for command in commands {
        match command {
            Command::AddChain(_, Some(_)) => return (Vec::new(), commands.to_vec()),
            Command::AddChain(name, None) | Command::AddSet(name, _)
                if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) =>
            {
                new_names.insert(name);
            }
            _ => {}
        }
    }
    commands.iter().cloned().partition(|command| match command {
        Command::AddChain(name, _)
        | Command::AddRules(name, _)
        | Command::AddSet(name, _)
        | Command::AddElements(name, _) => new_names.contains(name.as_str()),
        _ => false,
    })
}

/// Splits commands into new load-balancer chains and the rest. A chain whose map is also new stays with the map.
fn split_new_chains(commands: &[Command]) -> (Vec<Command>, Vec<Command>) {
    let is_new = |map: MatchKey| {
        let declares = |command: &Command| matches!(command, Command::AddSet(_, SetKind::Targets(by)) if *by == map);
        commands.iter().any(declares)
    };
    let chains: BTreeSet<&str> = commands
        .iter()
        .filter_map(|command| match command {
            Command::AddRules(chain, rules) => match rules.as_slice() {
                [Rule::LoadBalance(lb_chain)] if !is_new(lb_chain.match_key) => Some(chain.as_str()),
                _ => None,
            },
            _ => None,
        })
        .collect();
    commands.iter().cloned().partition(|command| match command {
        Command::AddChain(chain, _) | Command::AddRules(chain, _) => chains.contains(chain.as_str()),
        _ => false,
    })
}

/// Returns the change that turns `old` into `new`.
#[must_use]
pub fn diff(old: &Plan, new: &Plan) -> Change {
    let changed_routes = new
        .routes
        .iter()
        .filter(|(subnet, via)| old.routes.get(*subnet) != Some(*via));
    let removed_routes = old.routes.keys().filter(|subnet| !new.routes.contains_key(*subnet));
    let links = old.gateway != new.gateway
        || (&old.replica_pools, &old.service_pools) != (&new.replica_pools, &new.service_pools)
        || old.vip_ranges != new.vip_ranges
        || (old.encryption, old.key_epoch, &old.keys) != (new.encryption, new.key_epoch, &new.keys)
        || old.kernel_wireguard != new.kernel_wireguard
        || old.fixed != new.fixed
        || old.has_ipv6() != new.has_ipv6()
        || (old.replicas_ipv6.difference(&new.replicas_ipv6)).any(|replica| new.replicas.contains_key(replica));
    let commands = new.ruleset.commands_from(&old.ruleset);
    let lb_table = &new.ruleset.lb_table;
    let former_sources = removed_sources(&commands).filter(|address| !lb_table.has_target(*address));
    let former_targets = lb_table.removed_targets_since(&old.ruleset.lb_table);
    let endpoints_removed = former_targets.chain(former_sources).collect();
    Change {
        links,
        routes_set: changed_routes.map(|(subnet, via)| (*subnet, *via)).collect(),
        routes_removed: removed_routes.copied().collect(),
        commands,
        commands_ipv6: new.ruleset_ipv6.commands_from(&old.ruleset_ipv6),
        endpoints_removed,
        stale_flows: StaleFlows::between(old, new),
        zone: old.zone != new.zone,
    }
}

/// Iterates over the replicas that the commands remove from the maps of stable sources. A peer that keeps answering the UDP flow of such a
/// replica would never reach its successor.
fn removed_sources(commands: &[Command]) -> impl Iterator<Item = Ipv4Addr> + '_ {
    let keys = commands.iter().flat_map(|command| match command {
        Command::DeleteElements(_, keys) => keys.as_slice(),
        _ => &[],
    });
    keys.filter_map(|key| match key {
        Key::Mapping(routed, _) => Some(*routed),
        _ => None,
    })
}
