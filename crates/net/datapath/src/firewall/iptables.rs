//! Reads and changes the filter tables of iptables, which ufw and Docker use. Both backends filter if both have rules.

use std::collections::BTreeMap;
use std::time::Duration;

use super::accepts::{Accept, Edit};
use super::ipset;
use super::rule::{Family, Field, Rule, Verdict, parse_addresses, parse_ports};
use super::table::{Backend, Chain, Hook, Table, Tool};
use crate::{NetworkError, program};

/// How often the legacy backend is read if it is in use. The kernel sends no events for it.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The match extensions whose options are understood.
const EXTENSIONS: [&str; 17] = [
    "addrtype",
    "comment",
    "connlimit",
    "conntrack",
    "hashlimit",
    "icmp",
    "icmp6",
    "iprange",
    "limit",
    "multiport",
    "pkttype",
    "recent",
    "rt",
    "set",
    "state",
    "tcp",
    "udp",
];
/// The options that detect a client above a rate limit.
const ABOVE_LIMIT: [&str; 4] = ["--connlimit-above", "--hashlimit-above", "--rcheck", "--update"];
/// Prefixes of the other options of rate limits.
const LIMIT_OPTIONS: [&str; 10] = [
    "--connlimit",
    "--hashlimit",
    "--hitcount",
    "--limit",
    "--mask",
    "--name",
    "--reap",
    "--rsource",
    "--seconds",
    "--set",
];

pub(super) static NFT_BACKENDS: [Backend; 2] = [
    Backend {
        name: "iptables",
        family: Family::Ipv4,
        save: ["iptables-nft-save", "iptables-save"],
        restore: ["iptables-nft-restore", "iptables-restore"],
        legacy_tables: None,
    },
    Backend {
        name: "ip6tables",
        family: Family::Ipv6,
        save: ["ip6tables-nft-save", "ip6tables-save"],
        restore: ["ip6tables-nft-restore", "ip6tables-restore"],
        legacy_tables: None,
    },
];

pub(super) static LEGACY_BACKENDS: [Backend; 2] = [
    Backend {
        name: "iptables-legacy",
        family: Family::Ipv4,
        save: ["iptables-legacy-save", "iptables-save"],
        restore: ["iptables-legacy-restore", "iptables-restore"],
        legacy_tables: Some("/proc/thread-self/net/ip_tables_names"),
    },
    Backend {
        name: "ip6tables-legacy",
        family: Family::Ipv6,
        save: ["ip6tables-legacy-save", "ip6tables-save"],
        restore: ["ip6tables-legacy-restore", "ip6tables-restore"],
        legacy_tables: Some("/proc/thread-self/net/ip6_tables_names"),
    },
];

/// The output of `ipset save` for each set.
type Sets = BTreeMap<String, String>;

impl Backend {
    /// Returns the name of the nftables table in which this backend keeps its rules.
    pub(super) fn nft_table(&self) -> String {
        format!("{} filter", self.family.header())
    }

    /// Reads a table. Returns `None` if there is none that the installed programs can read.
    pub(super) async fn read(&'static self, table: &str) -> Result<Option<Table>, NetworkError> {
        let Some(text) = self.save(table).await? else {
            return Ok(None);
        };
        let mut sets = Sets::new();
        for rest in text.split(" --match-set ").skip(1) {
            let name = rest.split(' ').next().unwrap_or_default();
            if !sets.contains_key(name)
                && let Some(saved) = program::read("ipset", &["save", name]).await?
            {
                sets.insert(name.to_string(), saved);
            }
        }
        Ok(Some(self.parse(&text, &sets)))
    }

    /// Returns the chains and rules without counters. Unlike `iptables -S`, saving takes no lock that could fail a script.
    async fn save(&self, table: &str) -> Result<Option<String>, NetworkError> {
        // Reading a legacy table would create it.
        let lacks_table = |path: &str| !std::fs::read_to_string(path).is_ok_and(|names| names.contains(table));
        if self.legacy_tables.is_some_and(lacks_table) {
            return Ok(None);
        }
        let output = self.run(self.save, &["-t", table], "").await?;
        // The nft backend fails on a table with rules that only nft can write, which nft then reads.
        let output = output.filter(|output| output.status.success() || self.legacy_tables.is_some());
        let listed = output.map(|output| program::listing(self.save[0], &output));
        let text = listed.transpose()?.flatten().unwrap_or_default();
        let lines = text.lines().filter_map(|line| match line.chars().next()? {
            ':' => Some(line.rsplit_once(" [")?.0),
            '-' => Some(line),
            _ => None,
        });
        let lines: Vec<&str> = lines.collect();
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    }

    async fn run(
        &self,
        [specific, generic]: [&'static str; 2],
        arguments: &[&str],
        input: &str,
    ) -> Result<Option<std::process::Output>, NetworkError> {
        if let Some(output) = program::run(specific, arguments, input).await? {
            return Ok(Some(output));
        }
        let version = program::read(generic, &["--version"]).await.unwrap_or_default();
        match version.is_some_and(|version| version.contains("nf_tables") == self.legacy_tables.is_none()) {
            true => program::run(generic, arguments, input).await,
            false => Ok(None),
        }
    }

    /// Parses the lines of `iptables-save`, which declares all chains first.
    pub(super) fn parse(&'static self, text: &str, sets: &Sets) -> Table {
        let mut chains = BTreeMap::new();
        for line in text.lines() {
            if let Some((name, policy)) = line.strip_prefix(':').and_then(|rest| rest.split_once(' ')) {
                let chain = Chain {
                    hook: Hook::parse(name).filter(|_| !policy.starts_with('-')),
                    drops_by_policy: policy.starts_with("DROP"),
                    rules: Vec::new(),
                };
                chains.insert(name.to_string(), chain);
            } else if let Some(rest) = line.strip_prefix("-A ") {
                let (name, options) = rest.split_once(' ').unwrap_or((rest, ""));
                let rule = parse_rule(options, &chains, sets);
                if let Some(chain) = chains.get_mut(name) {
                    chain.rules.push(rule);
                }
            }
        }
        Table {
            tool: Tool::Iptables(self),
            family: Some(self.family),
            chains,
        }
    }

    /// Changes a chain in one transaction.
    pub(super) async fn apply(&self, edit: &Edit<'_>) -> Result<(), NetworkError> {
        let chain = edit.chain;
        let mut input = String::from("*filter\n");
        input.extend(edit.removed.iter().map(|rule| format!("-D {chain} {}\n", rule.text)));
        for (accept, comment) in &edit.added {
            let command = match edit.before {
                Some((index, _)) => format!("-I {chain} {}", index + 1),
                None => format!("-A {chain}"),
            };
            let options = options(accept);
            input.push_str(&format!(
                "{command} {options} -m comment --comment \"{comment}\" -j ACCEPT\n"
            ));
        }
        input.push_str("COMMIT\n");
        let message = match self.run(self.restore, &["--wait", "--noflush"], &input).await? {
            Some(output) if output.status.success() => return Ok(()),
            Some(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
            None => format!("{} is not installed", self.restore[0]),
        };
        let table = self.name.to_string();
        Err(NetworkError::Rules { table, message })
    }
}

fn options(accept: &Accept) -> String {
    let parts = [
        accept.source.map(|net| format!("-s {net}")),
        accept.destination.map(|net| format!("-d {net}")),
        accept.transport.map(|transport| format!("-p {transport}")),
        accept.port.map(|port| format!("--dport {port}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn parse_rule(text: &str, chains: &BTreeMap<String, Chain>, sets: &Sets) -> Rule {
    let mut rule = Rule::new(text, Verdict::Log);
    let words = shlex::split(text);
    rule.has_unknown_condition = words.is_none();
    let words = words.unwrap_or_default();
    let mut words = words.iter().map(String::as_str).peekable();
    loop {
        let is_negated = words.next_if_eq(&"!").is_some();
        let Some(option) = words.next() else { break };
        let is_value = |word: &&str| !word.starts_with('-') && *word != "!";
        match option {
            "--comment" => rule.comment = words.next().unwrap_or_default().to_string(),
            "-j" | "-g" => {
                rule.verdict = match words.next().unwrap_or_default() {
                    "ACCEPT" => Verdict::Accept,
                    "DROP" => Verdict::Drop,
                    "REJECT" => Verdict::Reject,
                    "RETURN" => Verdict::Return,
                    "LOG" | "NFLOG" => Verdict::Log,
                    target if !chains.contains_key(target) => Verdict::Continue,
                    target if option == "-g" => Verdict::Goto(target.to_string()),
                    target => Verdict::Jump(target.to_string()),
                };
                break;
            }
            _ => {
                let arguments: Vec<&str> = std::iter::from_fn(|| words.next_if(is_value)).collect();
                let parsed = parse_option(&mut rule, option, &arguments, is_negated, sets);
                rule.has_unknown_condition |= parsed.is_none();
            }
        }
    }
    rule
}

/// Adds an option's condition to the rule. Returns `None` if it is not understood.
fn parse_option(rule: &mut Rule, option: &str, arguments: &[&str], is_negated: bool, sets: &Sets) -> Option<()> {
    let values: Vec<&str> = arguments.iter().take(1).flat_map(|list| list.split(',')).collect();
    let has = |wanted: &[&str]| values.iter().any(|value| wanted.contains(value));
    let links = || values.iter().map(|name| name.replace('+', "*")).collect();
    match option {
        "-s" | "--src-range" => rule.require(Field::Source(parse_addresses(&values)?), is_negated),
        "-d" | "--dst-range" => rule.require(Field::Destination(parse_addresses(&values)?), is_negated),
        "--sport" | "--sports" => rule.require(Field::SourcePort(parse_ports(&values)?), is_negated),
        "--dport" | "--dports" => rule.require(Field::DestinationPort(parse_ports(&values)?), is_negated),
        "-i" => rule.require(Field::InputLink(links()), is_negated),
        "-o" => rule.require(Field::OutputLink(links()), is_negated),
        "-p" => rule.require_protocol(&values, is_negated),
        "--match-set" => ipset::require(rule, sets.get(*arguments.first()?)?, arguments.get(1)?, is_negated)?,
        // ufw drops packets with this deprecated IPv6 header, which no client sends.
        "--rt-type" => rule.assume(is_negated),
        "--state" | "--ctstate" => rule.assume(has(&["NEW"]) != is_negated),
        "--dst-type" | "--pkt-type" => rule.assume(has(&["LOCAL", "unicast"]) != is_negated),
        "--icmp-type" | "--icmpv6-type" => rule.assume(has(&["any", "8", "128"]) != is_negated),
        "--tcp-flags" => {
            let set_in_first_packet = if has(&["SYN"]) { "SYN" } else { "NONE" };
            rule.assume((*arguments.get(1)? == set_in_first_packet) != is_negated);
        }
        "-m" => return has(&EXTENSIONS).then_some(()),
        _ if ABOVE_LIMIT.contains(&option) => return is_negated.then_some(()),
        _ => return (!is_negated && LIMIT_OPTIONS.iter().any(|prefix| option.starts_with(prefix))).then_some(()),
    }
    Some(())
}

/// Calls `on_change` whenever the legacy backend of the calling thread's namespace has changed. Never returns.
pub(crate) async fn poll_legacy(on_change: impl Fn()) {
    let mut known: [Option<String>; 2] = [None, None];
    loop {
        tokio::time::sleep(LEGACY_POLL_INTERVAL).await;
        for (backend, known) in LEGACY_BACKENDS.iter().zip(&mut known) {
            if let Ok(saved) = backend.save("filter").await
                && saved != *known
            {
                *known = saved;
                on_change();
            }
        }
    }
}
