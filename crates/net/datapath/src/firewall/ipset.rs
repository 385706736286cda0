//! Turns a match on a set of `ipset` into conditions. Performs no I/O.

use std::collections::BTreeMap;

use super::rule::{AddressRange, Field, Rule, Verdict, parse_addresses, parse_ports};

/// An `add` line of `ipset save`.
struct Entry<'a> {
    addresses: AddressRange,
    /// The values of the other dimensions.
    rest: Vec<&'a str>,
    /// Whether it has the flag `nomatch`.
    is_exception: bool,
}

/// Adds the condition of `--match-set NAME DIRECTIONS`, given the output of `ipset save NAME`. Returns `None` if it is not understood.
pub(super) fn require(rule: &mut Rule, saved: &str, directions: &str, is_negated: bool) -> Option<()> {
    let header: Vec<&str> = saved.lines().next()?.split(' ').collect();
    let (_, kinds) = header.get(2)?.split_once(':')?;
    let kinds: Vec<&str> = kinds.split(',').collect();
    let dimensions: Vec<(&str, &str)> = kinds.iter().copied().zip(directions.split(',')).collect();
    let (&(kind, direction), others) = dimensions.split_first().filter(|_| dimensions.len() == kinds.len())?;
    let lines = saved.lines().filter_map(|line| line.strip_prefix("add "));
    if kinds == ["port"] {
        let ports: Vec<&str> = lines.filter_map(|line| line.split(' ').nth(1)).collect();
        let mut alternative = Rule::new("", Verdict::Log);
        alternative.require_protocol(&["tcp", "udp"], false);
        alternative.require(field(kind, direction, &ports)?, is_negated);
        rule.require(Field::AnyOf(vec![alternative]), false);
        return Some(());
    }
    if !matches!(kind, "ip" | "net") {
        return None;
    }
    let netmask = header.iter().skip_while(|word| **word != "netmask").nth(1).copied();
    let entries: Vec<Entry<'_>> = lines.map(|line| Entry::parse(line, netmask)).collect::<Option<_>>()?;
    let (exceptions, members): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.is_exception);
    if others.is_empty() && exceptions.is_empty() {
        let ranges = members.into_iter().map(|member| member.addresses).collect();
        rule.require(addresses(direction, ranges), is_negated);
        return Some(());
    }
    // With networks in a later dimension, an exception also concerns entries that differ from it there.
    if is_negated || (!exceptions.is_empty() && others.iter().any(|(kind, _)| *kind == "net")) {
        return None;
    }
    // The most specific entry decides, so a member loses only the exceptions inside it.
    let mut groups = BTreeMap::<(&[&str], Vec<usize>), Vec<AddressRange>>::new();
    for member in &members {
        let inside = (0..exceptions.len()).filter(|index| member.contains(&exceptions[*index]));
        let group = groups.entry((member.rest.as_slice(), inside.collect())).or_default();
        group.push(member.addresses.clone());
    }
    let mut alternatives = Vec::new();
    for ((rest, inside), ranges) in groups {
        let mut alternative = Rule::new("", Verdict::Log);
        alternative.require(addresses(direction, ranges), false);
        let excepted = inside.into_iter().map(|index| exceptions[index].addresses.clone());
        alternative.require(addresses(direction, excepted.collect()), true);
        for (&(kind, direction), value) in others.iter().zip(rest) {
            require_value(&mut alternative, kind, direction, value)?;
        }
        alternatives.push(alternative);
    }
    rule.require(Field::AnyOf(alternatives), false);
    Some(())
}

impl<'a> Entry<'a> {
    /// Parses `NAME VALUES [OPTIONS]`. In a set with a `netmask`, an address stands for its network.
    fn parse(line: &'a str, netmask: Option<&str>) -> Option<Self> {
        let mut words = line.split(' ').skip(1);
        let mut values = words.next()?.split(',');
        let address = values.next()?;
        let address = netmask.map_or_else(|| address.to_string(), |prefix| format!("{address}/{prefix}"));
        Some(Self {
            addresses: parse_addresses(&[&address])?.pop()?,
            rest: values.collect(),
            is_exception: line.split('"').step_by(2).any(|unquoted| unquoted.contains(" nomatch")),
        })
    }

    fn contains(&self, other: &Self) -> bool {
        self.rest == other.rest
            && self.addresses.contains(other.addresses.start())
            && self.addresses.contains(other.addresses.end())
    }
}

/// Adds the condition for one value of an entry. A port has the form `tcp:80`.
fn require_value(rule: &mut Rule, kind: &str, direction: &str, value: &str) -> Option<()> {
    match value.split_once(':').filter(|_| kind == "port") {
        Some((protocol @ ("tcp" | "udp"), port)) => {
            rule.require_protocol(&[protocol], false);
            rule.require(field(kind, direction, &[port])?, false);
        }
        Some((protocol, _)) => rule.require_protocol(&[protocol], false),
        None => rule.require(field(kind, direction, &[value])?, false),
    }
    Some(())
}

fn field(kind: &str, direction: &str, values: &[&str]) -> Option<Field> {
    let names = || values.iter().map(ToString::to_string).collect();
    match (kind, direction) {
        ("ip" | "net", _) => Some(addresses(direction, parse_addresses(values)?)),
        ("port", "src") => Some(Field::SourcePort(parse_ports(values)?)),
        ("port", _) => Some(Field::DestinationPort(parse_ports(values)?)),
        ("iface", "src") if !values.iter().any(|name| name.contains(':')) => Some(Field::InputLink(names())),
        _ => None,
    }
}

fn addresses(direction: &str, ranges: Vec<AddressRange>) -> Field {
    match direction {
        "src" => Field::Source(ranges),
        _ => Field::Destination(ranges),
    }
}
