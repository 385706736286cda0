//! Renders the table that enforces the denies which forwarded packets would otherwise bypass. Performs no I/O.
//!
//! A connection to a published port is translated and forwarded, so the input chains never see it. The table has a copy of them
//! in the forward hook, which matches the original destination. It also keeps replicas away from Docker's bridges, which Docker 27
//! and older protect only by a default deny.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;

use super::Requirements;
use super::rule::{Condition, Family, Field, Rule, Transport, Verdict};
use super::table::{Hook, ManagedPorts, Table};

/// The priority of the base chains. They precede those of the network's own table.
const PRIORITY: i32 = -12;
/// The chain that rejects a connection. A TCP client can miss an ICMP error, but not a reset.
const REFUSE_CHAIN: &str = "refuse";
/// The chain that Docker sends the packets for each of its bridges to.
const DOCKER_CHAIN: &str = "DOCKER";

/// Copies the chains of one table for one family.
struct ChainCopier<'a> {
    source: &'a Table,
    family: Family,
    /// The start of each copy's name.
    prefix: String,
    /// The name and the rules of each copy, by the name of its original.
    copies: BTreeMap<&'a str, (String, Vec<String>)>,
    has_deny: bool,
}

/// Returns the commands that fill the table `name`, or an empty string if there is nothing to enforce.
pub(super) fn render(tables: &[Table], managed: &ManagedPorts, requirements: &Requirements, name: &str) -> String {
    let subnets = &requirements.subnets;
    let mut base_chains = BTreeMap::<(String, &str), Vec<String>>::new();
    let mut chains: Vec<(String, Vec<String>)> = Vec::new();
    let bridges = docker_bridges(tables);
    let in_family = |family: Family| {
        let subnets = subnets.iter().filter(|subnet| Family::of(subnet.addr()) == family);
        let subnets: Vec<String> = subnets.map(ToString::to_string).collect();
        (!subnets.is_empty()).then(|| (family, list(subnets.into_iter())))
    };
    let families: Vec<(Family, String)> = [Family::Ipv4, Family::Ipv6].into_iter().filter_map(in_family).collect();
    for (family, subnets) in families.iter().filter(|_| !bridges.is_empty()) {
        let header = family.header();
        let links = list(bridges.iter().map(|bridge| format!("\"{bridge}\"")));
        let rule = format!("ct state new ct status & dnat == 0 {header} saddr {subnets} oifname {links} drop");
        base_chains
            .entry(("docker".to_string(), "forward"))
            .or_default()
            .push(rule);
    }
    for (index, table) in tables.iter().enumerate() {
        let table = table.for_published_ports(managed);
        for (family, subnets) in families.iter().filter(|(family, _)| table.has_family(*family)) {
            let header = family.header();
            let published = format!("ct state new ct status dnat {header} daddr {subnets} {header} saddr != {subnets}");
            for (number, (base, chain)) in table.base_chains(Hook::Input).enumerate() {
                let mut copier = ChainCopier {
                    source: &table,
                    family: *family,
                    prefix: format!("input_{header}_{index}_{number}"),
                    copies: BTreeMap::new(),
                    has_deny: chain.drops_by_policy,
                };
                let jump = copier.copy(base).map(|copy| format!("{published} jump {copy}"));
                let policy = chain.drops_by_policy.then(|| format!("{published} drop"));
                if copier.has_deny {
                    let rules: Vec<String> = jump.into_iter().chain(policy).collect();
                    // A connection to a gateway ends on the node, but the input chains see only its target port.
                    if !requirements.gateway_ports.is_empty() {
                        base_chains.insert((format!("{}_gateways", copier.prefix), "input"), rules.clone());
                    }
                    base_chains.insert((copier.prefix, "forward"), rules);
                    chains.extend(copier.copies.into_values().filter(|(_, rules)| !rules.is_empty()));
                }
            }
        }
    }
    if !chains.is_empty() {
        let rules = ["meta l4proto tcp reject with tcp reset", "reject"];
        chains.push((REFUSE_CHAIN.to_string(), rules.map(String::from).into()));
    }
    let mut commands: Vec<String> = Vec::new();
    commands.extend(
        chains
            .iter()
            .map(|(chain, _)| format!("add chain inet {name} {chain}\n")),
    );
    commands.extend(base_chains.keys().map(|(chain, hook)| {
        format!("add chain inet {name} {chain} {{ type filter hook {hook} priority {PRIORITY}; }}\n")
    }));
    let base_chains = base_chains.into_iter().map(|((chain, _), rules)| (chain, rules));
    for (chain, rules) in chains.into_iter().chain(base_chains) {
        commands.extend(
            rules
                .iter()
                .map(|rule| format!("add rule inet {name} {chain} {rule}\n")),
        );
    }
    commands.concat()
}

fn docker_bridges(tables: &[Table]) -> BTreeSet<&str> {
    let rules = tables.iter().flat_map(|table| table.reachable_rules(Hook::Forward));
    let to_docker = rules.filter(|rule| rule.target() == Some(DOCKER_CHAIN));
    let mut bridges = BTreeSet::new();
    for condition in to_docker.flat_map(|rule| &rule.conditions) {
        if let Field::OutputLink(names) = &condition.field
            && !condition.is_negated
        {
            bridges.extend(names.iter().map(String::as_str));
        }
    }
    bridges
}

impl<'a> ChainCopier<'a> {
    /// Copies a chain and those that it leads to. Returns the name of the copy, or `None` if it has no rules.
    fn copy(&mut self, chain: &'a str) -> Option<String> {
        if !self.copies.contains_key(chain) {
            let mut rules = Vec::new();
            let source = self.source;
            for rule in source.rules(chain) {
                let matches: Vec<String> = rule.expand().iter().flat_map(|rule| self.matches(rule)).collect();
                if matches.is_empty() {
                    continue;
                }
                let Some(verdict) = self.verdict(rule) else { continue };
                rules.extend(matches.iter().map(|expression| format!("{expression}{verdict}")));
                if rule.is_unconditional() && !matches!(rule.verdict, Verdict::Jump(_)) {
                    break;
                }
            }
            let name = format!("{}_{}", self.prefix, self.copies.len());
            self.copies.insert(chain, (name, rules));
        }
        let (name, rules) = self.copies.get(chain)?;
        (!rules.is_empty()).then(|| name.clone())
    }

    fn verdict(&mut self, rule: &'a Rule) -> Option<String> {
        self.has_deny |= rule.denies();
        let verdict = match &rule.verdict {
            Verdict::Accept => "accept",
            Verdict::Drop => "drop",
            Verdict::Reject => return Some(format!("goto {REFUSE_CHAIN}")),
            Verdict::Return => "return",
            Verdict::Jump(target) => return Some(format!("jump {}", self.copy(target)?)),
            Verdict::Goto(target) => match self.copy(target) {
                Some(copy) => return Some(format!("goto {copy}")),
                None => "return",
            },
            Verdict::Log | Verdict::Continue => return None,
        };
        Some(verdict.to_string())
    }

    /// Returns the rule's match for each protocol, since nft needs the protocol to parse a port. Each ends in a space.
    fn matches(&self, rule: &Rule) -> Vec<String> {
        if !rule.can_match() || rule.family.is_some_and(|family| family != self.family) {
            return Vec::new();
        }
        let conditions: String = rule
            .conditions
            .iter()
            .map(|condition| self.condition(condition))
            .collect();
        if rule.has_any_protocol() {
            return vec![conditions];
        }
        let transports = Transport::WITH_PORTS.iter();
        transports
            .filter(|transport| rule.transports.contains(*transport))
            .map(|transport| format!("meta l4proto {transport} {conditions}"))
            .collect()
    }

    fn condition(&self, condition: &Condition) -> String {
        let header = self.family.header();
        let links = |names: &[String]| list(names.iter().map(|name| format!("\"{name}\"")));
        let (selector, values) = match &condition.field {
            Field::Source(addresses) => (format!("{header} saddr"), ranges(addresses)),
            Field::Destination(addresses) => (format!("ct original {header} daddr"), ranges(addresses)),
            Field::SourcePort(ports) => ("th sport".to_string(), ranges(ports)),
            Field::DestinationPort(ports) => ("ct original proto-dst".to_string(), ranges(ports)),
            Field::InputLink(names) => ("iifname".to_string(), links(names)),
            Field::OutputLink(names) => ("oifname".to_string(), links(names)),
            Field::AnyOf(_) => unreachable!("the rule has been expanded"),
        };
        let operator = if condition.is_negated { "!= " } else { "" };
        format!("{selector} {operator}{values} ")
    }
}

/// Renders the union of the ranges. Older versions of nft refuse a set whose elements overlap.
fn ranges<T: Copy + Ord + Display>(ranges: &[RangeInclusive<T>]) -> String {
    let mut bounds: Vec<(T, T)> = ranges.iter().map(|range| (*range.start(), *range.end())).collect();
    bounds.sort_unstable();
    bounds.dedup_by(|next, previous| {
        let overlaps = next.0 <= previous.1;
        if overlaps {
            previous.1 = previous.1.max(next.1);
        }
        overlaps
    });
    list(bounds.into_iter().map(|(first, last)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    }))
}

fn list(values: impl Iterator<Item = String>) -> String {
    match &values.collect::<Vec<_>>()[..] {
        [value] => value.clone(),
        values => format!("{{ {} }}", values.join(", ")),
    }
}
