//! A table of the host firewall, and what its rules mean: where it denies by default, which ports it manages, and what
//! happens to a packet. Performs no I/O.
//!
//! A *default deny* is a chain's policy, or a final rule that names no address, port or link. Every other deny is
//! *explicit*. The kernel refuses loops between chains, so each recursion here ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use gantry_model::spec::Protocol;

use super::Packet;
use super::rule::{Condition, Family, Field, PortRange, Rule, Transport, Verdict};

/// The table of firewalld's nftables backend.
const FIREWALLD: &str = "inet firewalld";
/// Prefixes of the chains that hold only an administrator's rules, so that even a catch-all in them is explicit.
const ADMINISTRATOR_CHAINS: [&str; 3] = ["DOCKER-USER", "ufw-user-", "ufw6-user-"];
/// ufw sends some ports to the default policy through these chains, to keep them out of the log.
const UFW_POLICY_CHAINS: [&str; 2] = ["ufw-skip-to-policy-input", "ufw6-skip-to-policy-input"];

#[derive(Debug, Clone)]
pub(super) struct Table {
    pub(super) tool: Tool,
    /// `None` for both families.
    pub(super) family: Option<Family>,
    pub(super) chains: BTreeMap<String, Chain>,
}

/// The program that reads and changes a table.
#[derive(Debug, Clone)]
pub(super) enum Tool {
    /// The filter table of a backend.
    Iptables(&'static Backend),
    /// A table, given by its family and name.
    Nftables(String),
}

/// The programs for one family in one backend.
#[derive(Debug)]
pub(super) struct Backend {
    pub(super) name: &'static str,
    pub(super) family: Family,
    /// The program with the backend in its name, and the one that systems with a single backend have.
    pub(super) save: [&'static str; 2],
    pub(super) restore: [&'static str; 2],
    /// The file that lists the tables of the legacy backend.
    pub(super) legacy_tables: Option<&'static str>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Chain {
    /// `None` for a regular chain.
    pub(super) hook: Option<Hook>,
    pub(super) drops_by_policy: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    Input,
    Forward,
    Output,
    /// Before addresses are translated. Such chains are read only to explain a failed probe.
    Prerouting,
}

/// The end of a chain that denies all remaining packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DefaultDeny {
    /// The indexes at which an accept rule follows every explicit rule and precedes the deny.
    pub(super) gap: Range<usize>,
    /// The best index for a new accept rule, which also precedes the logging of denied packets.
    pub(super) position: usize,
}

/// The destination ports that an accept rule of the administrator names, in any table.
#[derive(Debug, Default)]
pub(super) struct ManagedPorts(BTreeMap<Transport, Vec<PortRange>>);

/// What denies a packet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Denial<'a> {
    Default,
    Explicit { chain: &'a str, rule: &'a Rule },
}

enum Outcome<'a> {
    Accepted,
    Returned,
    Denied(Denial<'a>),
}

impl Hook {
    /// The hooks at which the firewall is integrated.
    pub(super) const ALL: [Self; 3] = [Self::Input, Self::Forward, Self::Output];

    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "input" | "INPUT" => Some(Self::Input),
            "forward" | "FORWARD" => Some(Self::Forward),
            "output" | "OUTPUT" => Some(Self::Output),
            "prerouting" | "PREROUTING" => Some(Self::Prerouting),
            _ => None,
        }
    }
}

impl Table {
    /// Returns the chain's name with its table, for messages.
    pub(super) fn path(&self, chain: &str) -> String {
        match &self.tool {
            Tool::Iptables(backend) => format!("{} {chain}", backend.name),
            Tool::Nftables(table) => format!("{table} {chain}"),
        }
    }

    pub(super) fn is_firewalld(&self) -> bool {
        matches!(&self.tool, Tool::Nftables(table) if table == FIREWALLD)
    }

    pub(super) fn is_ufw(&self) -> bool {
        UFW_POLICY_CHAINS.iter().any(|chain| self.chains.contains_key(*chain))
    }

    pub(super) fn has_family(&self, family: Family) -> bool {
        self.family.is_none_or(|own| own == family)
    }

    pub(super) fn base_chains(&self, hook: Hook) -> impl Iterator<Item = (&String, &Chain)> {
        self.chains.iter().filter(move |(_, chain)| chain.hook == Some(hook))
    }

    pub(super) fn rules(&self, chain: &str) -> &[Rule] {
        self.chains.get(chain).map_or(&[], |chain| chain.rules.as_slice())
    }

    /// Returns the rules of all chains that packets at the hook can enter.
    pub(super) fn reachable_rules(&self, hook: Hook) -> Vec<&Rule> {
        let mut pending: Vec<&str> = self.base_chains(hook).map(|(name, _)| name.as_str()).collect();
        let mut visited = BTreeSet::new();
        let mut rules = Vec::new();
        while let Some(chain) = pending.pop() {
            if visited.insert(chain) {
                pending.extend(self.rules(chain).iter().filter_map(Rule::target));
                rules.extend(self.rules(chain));
            }
        }
        rules
    }

    /// Removes the base chains that `other` also has, and the chains that only they lead to.
    pub(super) fn without_base_chains_of(mut self, other: &Self) -> Self {
        self.chains
            .retain(|name, _| other.chains.get(name).is_none_or(|chain| chain.hook.is_none()));
        let rules = Hook::ALL.into_iter().flat_map(|hook| self.reachable_rules(hook));
        let targets: BTreeSet<String> = rules.filter_map(Rule::target).map(str::to_string).collect();
        self.chains
            .retain(|name, chain| chain.hook.is_some() || targets.contains(name));
        self
    }

    /// Returns the default denies that packets at the hook can run into, by chain.
    pub(super) fn default_denies(&self, hook: Hook) -> BTreeMap<&str, DefaultDeny> {
        let mut found = BTreeMap::new();
        for (name, chain) in self.base_chains(hook) {
            self.find_default_denies(name, hook, chain.drops_by_policy, &mut found);
        }
        // An accept in a chain that also ends an explicit deny would override that deny.
        let rules = self.reachable_rules(hook);
        for rule in rules.iter().filter(|rule| !self.is_dispatch(rule, hook)) {
            if let Some(chain) = rule.target() {
                found.remove(chain);
            }
        }
        found
    }

    /// `is_last` means that a packet which returns from the chain is denied.
    fn find_default_denies<'a>(
        &'a self,
        chain: &'a str,
        hook: Hook,
        is_last: bool,
        found: &mut BTreeMap<&'a str, DefaultDeny>,
    ) {
        found.extend(self.default_deny(chain, is_last).map(|deny| (chain, deny)));
        let rules = self.rules(chain);
        for (index, rule) in rules.iter().enumerate() {
            if let Some(target) = rule.target()
                && self.is_dispatch(rule, hook)
                && rule.can_match()
            {
                // firewalld 2.3 applies a zone's target in the rule after the jump to the zone.
                let next = rules[index + 1..].iter().find(|next| next.verdict != Verdict::Log);
                let is_zone = self.is_firewalld()
                    && chain.ends_with("_POLICIES")
                    && next.is_some_and(|next| next.denies() && next.conditions == rule.conditions);
                let is_goto = matches!(rule.verdict, Verdict::Goto(_));
                self.find_default_denies(target, hook, is_zone || (is_last && is_goto), found);
            }
            if self.ends_chain(rule) {
                break;
            }
        }
    }

    fn default_deny(&self, chain: &str, is_last: bool) -> Option<DefaultDeny> {
        let rules = self.rules(chain);
        let end = rules.iter().position(|rule| self.ends_chain(rule));
        let is_closed = match end.map(|end| &rules[end]) {
            Some(rule) if rule.verdict != Verdict::Return => self.is_catch_all(rule),
            Some(_) | None => is_last,
        };
        let end = end.unwrap_or(rules.len());
        // Such a chain is a filter: an accept in it would skip the caller's later rules, which permitted packets pass.
        let returns = rules[..end].iter().any(|rule| rule.verdict == Verdict::Return);
        if !is_closed || (returns && !is_last && self.chains.get(chain)?.hook.is_none()) {
            return None;
        }
        let is_explicit = |rule: &Rule| !self.is_passive(rule) && !self.is_catch_all(rule);
        let start = rules[..end].iter().rposition(is_explicit).map_or(0, |index| index + 1);
        let deny = (start..end).find(|index| self.is_catch_all(&rules[*index]));
        let deny = deny.unwrap_or(end);
        Some(DefaultDeny {
            gap: start..deny,
            position: (start..deny).find(|index| self.logs(&rules[*index])).unwrap_or(deny),
        })
    }

    fn ends_chain(&self, rule: &Rule) -> bool {
        rule.is_unconditional()
            && match &rule.verdict {
                Verdict::Accept | Verdict::Drop | Verdict::Reject | Verdict::Return | Verdict::Goto(_) => true,
                Verdict::Jump(target) => self.denies_all(target),
                Verdict::Log | Verdict::Continue => false,
            }
    }

    /// Returns whether the rule denies all packets, or all packets of TCP or UDP, each of which has its own rejection.
    fn is_catch_all(&self, rule: &Rule) -> bool {
        let is_for_protocol =
            rule.can_match() && rule.conditions.is_empty() && !rule.transports.contains(&Transport::Icmp);
        (rule.is_unconditional() || is_for_protocol)
            && (rule.denies() || rule.target().is_some_and(|target| self.denies_all(target)))
    }

    /// Returns whether the chain does nothing but log and deny, so that a jump to it is a deny.
    fn denies_all(&self, chain: &str) -> bool {
        let mut rules = self.rules(chain).iter();
        let is_partial = |rule: &Rule| self.is_passive(rule) || (!rule.has_any_protocol() && self.is_catch_all(rule));
        let decisive = rules.find(|rule| !is_partial(rule));
        // The chains of firewalld are zones, however few rules they have.
        !is_administrators(chain) && !self.is_firewalld() && decisive.is_some_and(|rule| self.is_catch_all(rule))
    }

    /// Returns whether an accept before the rule overrides no decision of the administrator.
    pub(super) fn is_passive(&self, rule: &Rule) -> bool {
        let is_passive_chain =
            |chain: &str| !is_administrators(chain) && self.rules(chain).iter().all(|rule| self.is_passive(rule));
        rule.is_added()
            || rule.verdict == Verdict::Log
            || matches!(&rule.verdict, Verdict::Jump(target) if is_passive_chain(target))
    }

    fn logs(&self, rule: &Rule) -> bool {
        let has_log = |chain: &str| self.rules(chain).iter().any(|rule| self.logs(rule));
        rule.verdict == Verdict::Log || rule.target().is_some_and(has_log)
    }

    /// Returns whether a jump only structures the firewall, rather than selecting packets for a decision.
    fn is_dispatch(&self, rule: &Rule, hook: Hook) -> bool {
        let Some(target) = rule.target() else { return false };
        let is_structural = |condition: &Condition| match condition.field {
            // In the forward hook, Docker, Podman and libvirt isolate their networks in a chain per link.
            Field::InputLink(_) => hook == Hook::Input || self.is_firewalld(),
            Field::OutputLink(_) | Field::Destination(_) => self.is_firewalld(),
            // firewalld bans a source by binding it to one of these zones. The chains are named `filter_HOOK_ZONE…`.
            Field::Source(_) => self.is_firewalld() && !matches!(target.split('_').nth(2), Some("drop" | "block")),
            Field::SourcePort(_) | Field::DestinationPort(_) | Field::AnyOf(_) => false,
        };
        !rule.has_unknown_condition
            && !is_administrators(target)
            && !self.denies_all(target)
            && rule.conditions.iter().all(is_structural)
    }

    /// Returns the table as it applies to published ports: its default denies hold only for the managed ports.
    pub(super) fn for_published_ports(&self, managed: &ManagedPorts) -> Self {
        let exemptions = Transport::WITH_PORTS.map(|transport| {
            let mut rule = Rule::new("", Verdict::Accept);
            rule.transports = [transport].into();
            rule.require(Field::DestinationPort(managed.ranges(transport).to_vec()), true);
            rule
        });
        let denies = self.default_denies(Hook::Input).into_iter();
        let positions = denies.map(|(chain, deny)| (chain, deny.position));
        let mut table = self.clone();
        for (name, position) in positions.chain(UFW_POLICY_CHAINS.map(|chain| (chain, 0))) {
            if let Some(chain) = table.chains.get_mut(name) {
                chain.rules.splice(position..position, exemptions.clone());
            }
        }
        for chain in table.chains.values_mut() {
            chain.rules.retain(|rule| !rule.is_added());
        }
        table
    }

    /// Returns what denies the packet in a base chain, or `None` if the chain accepts it.
    pub(super) fn denial<'a>(&'a self, base: &'a str, packet: &Packet) -> Option<Denial<'a>> {
        let chain = self.chains.get(base)?;
        match self.evaluate(base, chain.hook?, packet) {
            Outcome::Accepted => None,
            Outcome::Returned => chain.drops_by_policy.then_some(Denial::Default),
            Outcome::Denied(denial) => Some(denial),
        }
    }

    fn evaluate<'a>(&'a self, chain: &'a str, hook: Hook, packet: &Packet) -> Outcome<'a> {
        for rule in self.rules(chain).iter().filter(|rule| rule.matches(packet)) {
            let outcome = match &rule.verdict {
                Verdict::Accept => return Outcome::Accepted,
                Verdict::Return => return Outcome::Returned,
                Verdict::Log | Verdict::Continue => continue,
                Verdict::Drop | Verdict::Reject => Outcome::Denied(Denial::Default),
                Verdict::Jump(target) | Verdict::Goto(target) => self.evaluate(target, hook, packet),
            };
            let is_default = !is_administrators(chain) && (self.is_catch_all(rule) || self.is_dispatch(rule, hook));
            match outcome {
                Outcome::Returned if matches!(rule.verdict, Verdict::Jump(_)) => {}
                Outcome::Denied(Denial::Default) if !is_default => {
                    return Outcome::Denied(Denial::Explicit { chain, rule });
                }
                Outcome::Accepted | Outcome::Returned | Outcome::Denied(_) => return outcome,
            }
        }
        Outcome::Returned
    }

    /// Returns whether a packet that is denied may be accepted by a rule of the administrator if it has another destination address,
    /// or arrives on some link other than the loopback.
    pub(super) fn may_accept(&self, chain: &str, packet: &Packet) -> bool {
        self.has_possible_accept(chain, packet, true)
    }

    /// An accept that the packet certainly matches does not count, because the deny has preceded it.
    fn has_possible_accept(&self, chain: &str, packet: &Packet, is_certain: bool) -> bool {
        let may_hold = |condition: &Condition| match &condition.field {
            Field::InputLink(names) => condition.is_negated || *names != ["lo"],
            Field::Destination(_) | Field::OutputLink(_) | Field::AnyOf(_) => true,
            Field::Source(_) | Field::SourcePort(_) | Field::DestinationPort(_) => {
                condition.evaluate(packet) == Some(true)
            }
        };
        self.rules(chain).iter().any(|rule| {
            let is_certain = is_certain && rule.matches(packet);
            let leads_to_accept = |next: &str| self.has_possible_accept(next, packet, is_certain);
            !rule.is_added()
                && rule.applies_to(packet)
                && rule.conditions.iter().all(may_hold)
                && ((rule.verdict == Verdict::Accept && !is_certain) || rule.target().is_some_and(leads_to_accept))
        })
    }

    /// Returns the rules in and below a chain that may deny one of `ports` but are not understood, each with its chain.
    pub(super) fn unknown_denies<'a>(
        &'a self,
        chain: &'a str,
        ports: &BTreeSet<(Protocol, u16)>,
    ) -> Vec<(&'a str, &'a Rule)> {
        let mut found = Vec::new();
        for rule in self.rules(chain).iter().filter(|rule| rule.may_concern(ports)) {
            if rule.has_unknown_condition {
                found.extend(self.may_deny(rule).then_some((chain, rule)));
            } else if let Some(target) = rule.target() {
                found.extend(self.unknown_denies(target, ports));
            }
        }
        found
    }

    fn may_deny(&self, rule: &Rule) -> bool {
        let has_deny = |chain: &str| {
            self.rules(chain)
                .iter()
                .any(|rule| !rule.transports.is_empty() && self.may_deny(rule))
        };
        // The verdicts of a map are not parsed if its key is not understood.
        let is_unknown_map =
            rule.verdict == Verdict::Continue && rule.has_unknown_condition && rule.text.contains(" vmap ");
        rule.denies() || is_unknown_map || rule.target().is_some_and(has_deny)
    }
}

impl ManagedPorts {
    pub(super) fn of(tables: &[Table]) -> Self {
        let mut managed = Self::default();
        for table in tables {
            let accepts = |rule: &Rule| rule.verdict == Verdict::Accept && !rule.is_added();
            for rule in table.reachable_rules(Hook::Input) {
                if accepts(rule) || rule.target().is_some_and(|next| table.rules(next).iter().any(accepts)) {
                    rule.expand().iter().for_each(|rule| managed.add(rule));
                }
            }
        }
        managed
    }

    fn add(&mut self, rule: &Rule) {
        let mut ports = Vec::new();
        for condition in rule.conditions.iter().filter(|condition| !condition.is_negated) {
            match &condition.field {
                Field::DestinationPort(ranges) => ports.clone_from(ranges),
                // These rules admit replies and service discovery, not clients of the port.
                Field::SourcePort(_) => return,
                Field::Destination(ranges) if ranges.iter().all(|range| range.start().is_multicast()) => return,
                Field::Source(_)
                | Field::Destination(_)
                | Field::InputLink(_)
                | Field::OutputLink(_)
                | Field::AnyOf(_) => {}
            }
        }
        for transport in &rule.transports {
            self.0.entry(*transport).or_default().extend(ports.iter().cloned());
        }
    }

    pub(super) fn ranges(&self, transport: Transport) -> &[PortRange] {
        self.0.get(&transport).map_or(&[], Vec::as_slice)
    }
}

fn is_administrators(chain: &str) -> bool {
    ADMINISTRATOR_CHAINS.iter().any(|prefix| chain.starts_with(prefix)) && !chain.contains("-user-limit")
}
