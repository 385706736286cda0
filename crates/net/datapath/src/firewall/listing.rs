//! Parses a foreign table from the output of `nft --handle --stateless list table`. The JSON output is not usable, because nft
//! 1.0.6 breaks it on tables with flags.

use std::collections::BTreeMap;
use std::iter::Peekable;

use super::rule::{Family, Field, Rule, Verdict, parse_addresses, parse_ports};
use super::table::{Chain, Hook, Table, Tool};

/// The elements of the named sets and maps, each as a list in braces.
type Sets<'a> = BTreeMap<&'a str, &'a str>;

/// Splits text into words. A quoted string or a list in braces is one word.
struct Words<'a>(&'a str);

struct RuleParser<'a> {
    words: Peekable<Words<'a>>,
    sets: &'a Sets<'a>,
    rule: Rule,
    /// The selectors and the elements of a verdict map.
    map: Option<(Vec<Selector>, &'a str)>,
}

/// The left side of a comparison.
#[derive(Debug, Clone, Copy)]
enum Selector {
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    InputLink,
    OutputLink,
    Protocol,
    Family,
    /// A field that has this value in every first packet.
    Constant(&'static str),
}

/// Parses the table `name`, which includes the family.
pub(super) fn parse(name: &str, text: &str) -> Table {
    let blocks: Vec<(&str, &str, &str)> = text.split("\n\t}").filter_map(parse_block).collect();
    let mut sets = Sets::new();
    for (_, set, body) in blocks.iter().filter(|(kind, ..)| matches!(*kind, "set" | "map")) {
        let elements = body.split_once("elements = ").and_then(|(_, rest)| Words(rest).next());
        sets.insert(*set, elements.unwrap_or("{ }"));
    }
    let is_dormant = text
        .lines()
        .any(|line| line.starts_with("\tflags ") && line.contains("dormant"));
    let chains = blocks.iter().filter(|(kind, ..)| *kind == "chain" && !is_dormant);
    Table {
        tool: Tool::Nftables(name.to_string()),
        family: name.split(' ').next().and_then(parse_family),
        chains: chains
            .map(|(_, chain, body)| (chain.to_string(), parse_chain(body, &sets)))
            .collect(),
    }
}

/// Returns the kind, the name and the body of the object that ends with `text`.
fn parse_block(text: &str) -> Option<(&str, &str, &str)> {
    ["chain", "set", "map"].into_iter().find_map(|kind| {
        let (_, rest) = text.split_once(&format!("\n\t{kind} "))?;
        let (name, body) = rest.split_once(" {")?;
        Some((kind, name, body))
    })
}

fn parse_family(name: &str) -> Option<Family> {
    match name {
        "ip" | "ipv4" => Some(Family::Ipv4),
        "ip6" | "ipv6" => Some(Family::Ipv6),
        _ => None,
    }
}

fn parse_chain(body: &str, sets: &Sets<'_>) -> Chain {
    let mut chain = Chain::default();
    // Lines that are indented further are nested in another rule.
    let lines = body.lines().filter_map(|line| line.strip_prefix("\t\t"));
    for line in lines.filter(|line| !line.starts_with('\t')) {
        if let Some(rest) = line.strip_prefix("type filter hook ") {
            let hook = rest.split(' ').next().and_then(Hook::parse);
            chain.hook = hook.filter(|hook| *hook != Hook::Prerouting || precedes_translation(rest));
            chain.drops_by_policy = rest.contains("policy drop");
        } else if let Some((text, handle)) = line.rsplit_once(" # handle ")
            && let Ok(handle) = handle.parse()
        {
            let parser = RuleParser {
                words: Words(text).peekable(),
                sets,
                rule: Rule {
                    handle,
                    ..Rule::new(text, Verdict::Log)
                },
                map: None,
            };
            chain.rules.extend(parser.parse());
        }
    }
    chain
}

/// Returns whether the priority in a chain's declaration is below that of destination NAT, which is -100.
fn precedes_translation(declaration: &str) -> bool {
    let priority = declaration
        .split(';')
        .next()
        .and_then(|text| text.split_once(" priority "));
    priority.is_some_and(|(_, priority)| {
        ["raw", "mangle", "dstnat -"]
            .iter()
            .any(|name| priority.starts_with(name))
            || priority.parse::<i32>().is_ok_and(|number| number < -100)
    })
}

impl<'a> RuleParser<'a> {
    /// Returns the rule, or one rule for each element of its verdict map.
    fn parse(mut self) -> Vec<Rule> {
        while let Some(word) = self.words.next() {
            let parsed = self.statement(word);
            self.rule.has_unknown_condition |= parsed.is_none();
        }
        if self.rule.has_unknown_condition && self.rule.verdict == Verdict::Log {
            self.rule.verdict = Verdict::Continue;
        }
        let Some((selectors, map)) = self.map.take() else {
            return vec![self.rule];
        };
        let expand = |element: Vec<&str>| {
            let mut rule = self.rule.clone();
            let verdict = element.iter().skip_while(|word| **word != ":").skip(1);
            let verdict: Vec<&str> = verdict.copied().collect();
            rule.verdict = parse_verdict(verdict.first()?, verdict.get(1).copied())?;
            let parsed = require_elements(&mut rule, &selectors, &[element], false);
            rule.has_unknown_condition |= parsed.is_none();
            Some(rule)
        };
        let expanded: Vec<Rule> = elements(map).into_iter().filter_map(expand).collect();
        if !expanded.is_empty() {
            return expanded;
        }
        // Added rules must still follow this one.
        self.rule.verdict = Verdict::Continue;
        vec![self.rule]
    }

    /// Parses the statement that starts with `word`. Returns `None` if it is not understood.
    fn statement(&mut self, word: &'a str) -> Option<()> {
        match word {
            "accept" | "drop" | "return" | "continue" => self.rule.verdict = parse_verdict(word, None)?,
            "jump" | "goto" => self.rule.verdict = parse_verdict(word, self.words.next())?,
            "reject" => {
                self.rule.verdict = Verdict::Reject;
                while self.words.next_if(|word| *word != "comment").is_some() {}
            }
            "comment" => self.rule.comment = self.words.next()?.trim_matches('"').to_string(),
            "counter" => self.skip_options(&["name", "packets", "bytes"]),
            "log" => self.skip_options(&["prefix", "level", "group", "flags", "snaplen", "queue-threshold"]),
            "limit" => {
                self.words.next_if_eq(&"rate")?;
                self.words.next().filter(|rate| *rate != "over")?;
                self.skip_options(&["burst"]);
                self.words.next_if_eq(&"packets");
            }
            // A set that is updated by packets, usually with a rate limit per client.
            "add" | "update" | "meter" => {
                self.words.next();
                self.skip_options(&["size"]);
                self.words.next().filter(|update| !update.contains(" over "))?;
            }
            "meta" => {}
            _ => return self.comparison(word),
        }
        Some(())
    }

    /// Skips the options with these names, and their values.
    fn skip_options(&mut self, names: &[&str]) {
        while self.words.next_if(|word| names.contains(word)).is_some() {
            self.words.next();
        }
    }

    fn comparison(&mut self, word: &'a str) -> Option<()> {
        if word == "tcp" && self.words.next_if_eq(&"flags").is_some() {
            return self.tcp_flags();
        }
        let selector = self.selector(word)?;
        let mut selectors = vec![selector];
        while self.words.next_if_eq(&".").is_some() {
            self.words.next_if_eq(&"meta");
            let word = self.words.next()?;
            selectors.push(self.selector(word)?);
        }
        let operator = self
            .words
            .next_if(|word| ["!=", "<", "<=", ">", ">=", "vmap"].contains(word));
        let value = self.words.next().filter(|value| !matches!(*value, "." | "&"))?;
        let value = match value.strip_prefix('@') {
            Some(set) => *self.sets.get(set)?,
            None => value,
        };
        let is_negated = operator == Some("!=");
        match operator {
            Some("vmap") => {
                self.map = Some((selectors, value));
                Some(())
            }
            _ if value.starts_with('{') => require_elements(&mut self.rule, &selectors, &elements(value), is_negated),
            _ if selectors.len() > 1 => None,
            Some(operator @ ("<" | "<=" | ">" | ">=")) => {
                let range = match operator {
                    "<" | ">=" => format!("{value}-{}", u16::MAX),
                    _ => format!("0-{value}"),
                };
                selector.require(&mut self.rule, &[&range], matches!(operator, "<" | ">"))
            }
            _ => {
                let values: Vec<&str> = value.trim_matches('"').split(',').collect();
                selector.require(&mut self.rule, &values, is_negated)
            }
        }
    }

    /// Parses a selector, and restricts the rule to the family or protocol that has the field.
    fn selector(&mut self, word: &'a str) -> Option<Selector> {
        match word {
            "iif" | "iifname" => return Some(Selector::InputLink),
            "oif" | "oifname" => return Some(Selector::OutputLink),
            "l4proto" => return Some(Selector::Protocol),
            "nfproto" => return Some(Selector::Family),
            "pkttype" => return Some(Selector::Constant("host")),
            "ip" | "ip6" => self.rule.family = parse_family(word),
            "tcp" | "udp" | "icmp" | "icmpv6" => self.rule.require_protocol(&[word], false),
            "th" => self.rule.require_protocol(&["tcp", "udp"], false),
            "ct" | "fib" => {}
            _ => return None,
        }
        match (word, self.words.next()?) {
            ("ip" | "ip6", "saddr") => Some(Selector::Source),
            ("ip" | "ip6", "daddr") => Some(Selector::Destination),
            ("ip", "protocol") | ("ip6", "nexthdr") => Some(Selector::Protocol),
            ("tcp" | "udp" | "th", "sport") => Some(Selector::SourcePort),
            ("tcp" | "udp" | "th", "dport") => Some(Selector::DestinationPort),
            ("icmp" | "icmpv6", "type") => Some(Selector::Constant("echo-request")),
            ("ct", "state") => Some(Selector::Constant("new")),
            // The rules are read as they apply to a packet that has not been translated.
            ("ct", "status") => Some(Selector::Constant("")),
            ("fib", "daddr") => self.words.next_if_eq(&"type").map(|_| Selector::Constant("local")),
            _ => None,
        }
    }

    /// Parses a test for a first packet: `syn`, `syn / MASK` or `& MASK == syn`, or its negation.
    fn tcp_flags(&mut self) -> Option<()> {
        self.rule.require_protocol(&["tcp"], false);
        if self.words.next_if_eq(&"&").is_some() {
            while self.words.next_if(|word| !matches!(*word, "==" | "!=")).is_some() {}
        }
        let is_negated = self.words.next_if(|word| matches!(*word, "==" | "!=")) == Some("!=");
        self.words.next_if_eq(&"syn")?;
        self.skip_options(&["/"]);
        self.rule.assume(!is_negated);
        Some(())
    }
}

impl Selector {
    /// Adds the comparison with `values` to the rule. Returns `None` if a value is not understood.
    fn require(self, rule: &mut Rule, values: &[&str], is_negated: bool) -> Option<()> {
        let names = || values.iter().map(ToString::to_string).collect();
        match self {
            Self::Source => rule.require(Field::Source(parse_addresses(values)?), is_negated),
            Self::Destination => rule.require(Field::Destination(parse_addresses(values)?), is_negated),
            Self::SourcePort => rule.require(Field::SourcePort(parse_ports(values)?), is_negated),
            Self::DestinationPort => rule.require(Field::DestinationPort(parse_ports(values)?), is_negated),
            Self::InputLink => rule.require(Field::InputLink(names()), is_negated),
            Self::OutputLink => rule.require(Field::OutputLink(names()), is_negated),
            Self::Protocol => rule.require_protocol(values, is_negated),
            Self::Family => match values {
                [name] if !is_negated => rule.family = Some(parse_family(name)?),
                _ => return None,
            },
            Self::Constant(value) => rule.assume(values.contains(&value) != is_negated),
        }
        Some(())
    }
}

/// Adds the condition that the concatenation of `selectors` is among `elements`. Returns `None` if it is not understood.
fn require_elements(rule: &mut Rule, selectors: &[Selector], elements: &[Vec<&str>], is_negated: bool) -> Option<()> {
    let (first, others) = selectors.split_first()?;
    // A long list of addresses with the same port needs only one rule.
    let mut groups = BTreeMap::<Vec<&str>, Vec<&str>>::new();
    for element in elements {
        let key = key(element);
        let (value, rest) = key.split_first().filter(|_| key.len() == selectors.len())?;
        groups.entry(rest.to_vec()).or_default().push(*value);
    }
    if others.is_empty() {
        let values: Vec<&str> = groups.into_values().flatten().collect();
        return first.require(rule, &values, is_negated);
    }
    if is_negated {
        return None;
    }
    let mut alternatives = Vec::new();
    for (rest, values) in groups {
        let mut alternative = Rule::new("", Verdict::Log);
        first.require(&mut alternative, &values, false)?;
        for (selector, value) in others.iter().zip(rest) {
            selector.require(&mut alternative, &[value], false)?;
        }
        // An alternative cannot have a family of its own.
        if alternative.family.is_some() {
            return None;
        }
        alternatives.push(alternative);
    }
    rule.require(Field::AnyOf(alternatives), false);
    Some(())
}

fn parse_verdict(word: &str, target: Option<&str>) -> Option<Verdict> {
    let target = target.filter(|target| !target.starts_with('{'));
    match word {
        "accept" => Some(Verdict::Accept),
        "drop" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "continue" => Some(Verdict::Continue),
        "jump" => Some(Verdict::Jump(target?.to_string())),
        "goto" => Some(Verdict::Goto(target?.to_string())),
        _ => None,
    }
}

/// Returns the words of each element of a list in braces.
fn elements(list: &str) -> Vec<Vec<&str>> {
    let words: Vec<&str> = Words(list.trim_start_matches('{').trim_end_matches('}')).collect();
    let elements = words.split_inclusive(|word| word.ends_with(','));
    elements
        .map(|element| element.iter().map(|word| word.trim_end_matches(',')).collect())
        .collect()
}

/// Returns the parts of an element's key, of which a concatenation has several.
fn key<'a>(element: &[&'a str]) -> Vec<&'a str> {
    let dots = element
        .iter()
        .skip(1)
        .step_by(2)
        .take_while(|word| **word == ".")
        .count();
    let parts = element.iter().copied().step_by(2).take(dots + 1);
    parts.map(|part| part.trim_matches('"')).collect()
}

impl<'a> Iterator for Words<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let text = self.0.trim_start();
        let mut is_quoted = false;
        let mut depth = 0_usize;
        let end = text.find(|character: char| {
            match character {
                '"' => is_quoted = !is_quoted,
                '{' if !is_quoted => depth += 1,
                '}' if !is_quoted => depth = depth.saturating_sub(1),
                _ => {}
            }
            character.is_whitespace() && !is_quoted && depth == 0
        });
        let (word, rest) = text.split_at(end.unwrap_or(text.len()));
        self.0 = rest;
        (!word.is_empty()).then_some(word)
    }
}
