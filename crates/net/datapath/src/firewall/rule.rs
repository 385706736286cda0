//! A rule of the host firewall, reduced to what decides about the first packet of a connection.
//!
//! **Invariant:** a rule with a condition that is not understood matches nothing. A client is within every rate limit.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use gantry_model::spec::Protocol;
use ipnet::IpNet;

use super::Packet;

/// The start of the comment on every rule that Gantry adds to a host firewall.
pub(super) const COMMENT_PREFIX: &str = "gantry: ";
/// The source port that a client is assumed to have: the first dynamic port (RFC 6335, 6).
const CLIENT_PORT: u16 = 49_152;

pub(super) type AddressRange = RangeInclusive<IpAddr>;
pub(super) type PortRange = RangeInclusive<u16>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Ipv4,
    Ipv6,
}

/// The kinds of packets that start a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Transport {
    Tcp,
    Udp,
    /// An echo request, in either family.
    Icmp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    /// The rule as its tool prints it.
    pub(super) text: String,
    /// The nftables handle. The entries of a verdict map are separate rules with one handle.
    pub(super) handle: u64,
    pub(super) comment: String,
    pub(super) family: Option<Family>,
    /// Empty if the rule matches no first packet, such as a rule for established connections.
    pub(super) transports: BTreeSet<Transport>,
    pub(super) conditions: Vec<Condition>,
    pub(super) has_unknown_condition: bool,
    pub(super) verdict: Verdict,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) field: Field,
    pub(super) is_negated: bool,
}

/// A field of a packet, with the values that match. A link name may end in `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Field {
    Source(Vec<AddressRange>),
    Destination(Vec<AddressRange>),
    SourcePort(Vec<PortRange>),
    DestinationPort(Vec<PortRange>),
    InputLink(Vec<String>),
    OutputLink(Vec<String>),
    /// Several fields together, as in a set of addresses with ports. One of these rules must match. Never negated.
    AnyOf(Vec<Rule>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Reject,
    Return,
    Jump(String),
    Goto(String),
    /// Only logs or counts the packet.
    Log,
    /// Changes the packet or some state, and continues with the next rule.
    Continue,
}

impl Rule {
    /// Creates a rule that matches every packet.
    pub(super) fn new(text: &str, verdict: Verdict) -> Self {
        Self {
            text: text.to_string(),
            handle: 0,
            comment: String::new(),
            family: None,
            transports: Transport::ALL.into(),
            conditions: Vec::new(),
            has_unknown_condition: false,
            verdict,
        }
    }

    /// Adds a condition on a field.
    pub(super) fn require(&mut self, field: Field, is_negated: bool) {
        let is_empty = match &field {
            Field::Source(ranges) | Field::Destination(ranges) => ranges.is_empty(),
            Field::SourcePort(ranges) | Field::DestinationPort(ranges) => ranges.is_empty(),
            Field::InputLink(names) | Field::OutputLink(names) => names.is_empty(),
            Field::AnyOf(alternatives) => alternatives.is_empty(),
        };
        self.assume(!is_empty || is_negated);
        if !is_empty {
            self.conditions.push(Condition { field, is_negated });
        }
    }

    /// Adds a condition on the protocol, which is given by names or numbers.
    pub(super) fn require_protocol(&mut self, names: &[&str], is_negated: bool) {
        let is_named = |transport: &Transport| names.iter().any(|name| Transport::parse(name) == Some(*transport));
        self.transports.retain(|transport| is_named(transport) != is_negated);
    }

    /// Adds a condition that has the same result for every first packet.
    pub(super) fn assume(&mut self, holds: bool) {
        if !holds {
            self.transports.clear();
        }
    }

    /// Returns rules without [`Field::AnyOf`] that together match the same packets.
    pub(super) fn expand(&self) -> Vec<Self> {
        let mut plain = self.clone();
        plain.text.clear();
        plain
            .conditions
            .retain(|condition| !matches!(condition.field, Field::AnyOf(_)));
        let mut rules = vec![plain];
        for condition in &self.conditions {
            if let Field::AnyOf(alternatives) = &condition.field {
                let narrow = |rule: &Self| alternatives.iter().map(|other| rule.and(other)).collect::<Vec<_>>();
                rules = rules.iter().flat_map(narrow).collect();
            }
        }
        rules
    }

    fn and(&self, other: &Self) -> Self {
        let mut rule = self.clone();
        rule.transports.retain(|transport| other.transports.contains(transport));
        rule.conditions.extend(other.conditions.iter().cloned());
        rule
    }

    /// Returns whether the conditions that are understood allow for a connection to one of `ports`. A rule that names no port does.
    pub(super) fn may_concern(&self, ports: &BTreeSet<(Protocol, u16)>) -> bool {
        let named: Vec<(&[PortRange], bool)> = self
            .conditions
            .iter()
            .filter_map(|condition| {
                let Field::DestinationPort(ranges) = &condition.field else {
                    return None;
                };
                Some((ranges.as_slice(), condition.is_negated))
            })
            .collect();
        if named.is_empty() {
            return Transport::WITH_PORTS
                .iter()
                .any(|transport| self.transports.contains(transport));
        }
        ports.iter().any(|(protocol, port)| {
            self.transports.contains(&Transport::from(*protocol))
                && named
                    .iter()
                    .all(|(ranges, is_negated)| contains(ranges, *port) != *is_negated)
        })
    }

    /// Returns whether a network of Gantry has added the rule.
    pub(super) fn is_added(&self) -> bool {
        self.comment.starts_with(COMMENT_PREFIX)
    }

    pub(super) fn can_match(&self) -> bool {
        !self.has_unknown_condition && !self.transports.is_empty()
    }

    pub(super) fn has_any_protocol(&self) -> bool {
        self.transports.len() == Transport::ALL.len()
    }

    pub(super) fn is_unconditional(&self) -> bool {
        self.can_match() && self.has_any_protocol() && self.family.is_none() && self.conditions.is_empty()
    }

    /// Returns the chain that the rule continues in.
    pub(super) fn target(&self) -> Option<&str> {
        match &self.verdict {
            Verdict::Jump(chain) | Verdict::Goto(chain) => Some(chain),
            Verdict::Accept | Verdict::Drop | Verdict::Reject | Verdict::Return | Verdict::Log | Verdict::Continue => {
                None
            }
        }
    }

    pub(super) fn denies(&self) -> bool {
        matches!(self.verdict, Verdict::Drop | Verdict::Reject)
    }

    pub(super) fn matches(&self, packet: &Packet) -> bool {
        let holds = |condition: &Condition| condition.evaluate(packet) == Some(true);
        !self.has_unknown_condition && self.applies_to(packet) && self.conditions.iter().all(holds)
    }

    /// Returns whether the rule is for the packet's family and protocol.
    pub(super) fn applies_to(&self, packet: &Packet) -> bool {
        let transport = packet.port.map_or(Transport::Icmp, |(protocol, _)| protocol.into());
        self.transports.contains(&transport) && self.family.is_none_or(|family| family == Family::of(packet.source))
    }
}

impl Condition {
    /// Returns `None` if the packet lacks the field.
    pub(super) fn evaluate(&self, packet: &Packet) -> Option<bool> {
        let has_link = |patterns: &[String], link: &str| {
            patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => link.starts_with(prefix),
                None => link == pattern,
            })
        };
        let is_listed = match &self.field {
            Field::Source(ranges) => contains(ranges, packet.source),
            Field::Destination(ranges) => contains(ranges, packet.destination),
            Field::SourcePort(ranges) => contains(ranges, CLIENT_PORT),
            Field::DestinationPort(ranges) => contains(ranges, packet.port?.1),
            Field::InputLink(patterns) => has_link(patterns, packet.input_link.as_deref()?),
            Field::OutputLink(patterns) => has_link(patterns, packet.output_link.as_deref()?),
            Field::AnyOf(alternatives) => alternatives.iter().any(|rule| rule.matches(packet)),
        };
        Some(is_listed != self.is_negated)
    }
}

impl Family {
    pub(super) const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::Ipv4,
            IpAddr::V6(_) => Self::Ipv6,
        }
    }

    /// Returns the name of the network header in nftables.
    pub(super) const fn header(self) -> &'static str {
        match self {
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
        }
    }
}

impl Transport {
    const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Icmp];
    /// The transports that a port can be published on.
    pub(super) const WITH_PORTS: [Self; 2] = [Self::Tcp, Self::Udp];

    fn parse(name: &str) -> Option<Self> {
        match name {
            "tcp" | "6" => Some(Self::Tcp),
            "udp" | "17" => Some(Self::Udp),
            "icmp" | "1" | "icmpv6" | "ipv6-icmp" | "58" => Some(Self::Icmp),
            _ => None,
        }
    }
}

impl From<Protocol> for Transport {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Icmp => "icmp",
        })
    }
}

pub(super) fn contains<T: PartialOrd>(ranges: &[RangeInclusive<T>], value: T) -> bool {
    ranges.iter().any(|range| range.contains(&value))
}

/// Parses addresses, prefixes and ranges. Returns `None` if any value is something else.
pub(super) fn parse_addresses(values: &[&str]) -> Option<Vec<AddressRange>> {
    let parse = |value: &str| -> Option<AddressRange> {
        if let Ok(net) = value.parse::<IpNet>() {
            return Some(net.network()..=net.broadcast());
        }
        let (first, last) = value.split_once('-').unwrap_or((value, value));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    values.iter().copied().map(parse).collect()
}

/// Parses ports and ranges. Returns `None` if any value is something else.
pub(super) fn parse_ports(values: &[&str]) -> Option<Vec<PortRange>> {
    let parse = |value: &str| -> Option<PortRange> {
        let (first, last) = value.split_once(['-', ':']).unwrap_or((value, value));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    values.iter().copied().map(parse).collect()
}
