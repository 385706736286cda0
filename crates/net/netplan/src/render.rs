//! Renders rules in the syntax of `nft -f`.
//!
//! **Invariant:** each rendered text is one transaction and depends only on the plan.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use crate::addresses::SUBNETS;
use crate::policy::PEER_SET;
use crate::table::{INGRESS_NODES, MEMBERS_SET, NODES};
use crate::{Command, Key, LbAlgorithm, LbChain, METER_TIMEOUT_S, Plan, Rule, Ruleset, SetKind, ipv6, link_local};

/// Renders the whole table, replacing any existing table of that name.
#[must_use]
pub fn render_nft(plan: &Plan, table: &str) -> String {
    // Adding before deleting makes the deletion valid when there is no table yet.
    let mut text = format!("add table ip {table}\ndelete table ip {table}\nadd table ip {table}\n");
    text.push_str(&render_commands(
        &plan.ruleset.commands_from(&Ruleset::default()),
        table,
    ));
    if plan.has_ipv6() {
        text.push_str(&format!("add table ip6 {table}\ndelete table ip6 {table}\n"));
        text.push_str(&render_ipv6(
            &plan.ruleset_ipv6.commands_from(&Ruleset::default()),
            table,
        ));
    }
    text
}

/// Renders a transaction for the IPv6 table. Returns an empty string if there are no commands.
#[must_use]
pub fn render_ipv6(commands: &[Command], table: &str) -> String {
    if commands.is_empty() {
        return String::new();
    }
    let commands = ipv6::translate(&render_commands(commands, table));
    format!("add table ip6 {table}\n{commands}")
}

/// Renders a transaction. Returns an empty string if there are no commands.
#[must_use]
pub fn render_commands(commands: &[Command], table: &str) -> String {
    let mut text = String::new();
    for command in commands {
        render(&mut text, command, table);
    }
    text
}

fn render(text: &mut String, command: &Command, table: &str) {
    // Writing to a string cannot fail.
    let _ = match command {
        Command::AddChain(name, None) => writeln!(text, "add chain ip {table} {name}"),
        Command::AddChain(name, Some(hook)) => {
            writeln!(text, "add chain ip {table} {name} {{ {hook}; policy accept; }}")
        }
        Command::AddSet(name, SetKind::Keys(keys)) => writeln!(text, "add set ip {table} {name} {{ type {keys}; }}"),
        // With an explicit size, the kernel would allocate the whole hash table at once.
        Command::AddSet(name, SetKind::Clients { timeout_s }) => writeln!(
            text,
            "add set ip {table} {name} {{ type ipv4_addr; flags dynamic,timeout; timeout {timeout_s}s; }}"
        ),
        Command::AddSet(name, SetKind::Meters(keys)) => writeln!(
            text,
            "add set ip {table} {name} {{ type {keys}; flags dynamic,timeout; timeout {METER_TIMEOUT_S}s; }}"
        ),
        Command::AddSet(name, SetKind::Verdicts(keys)) => {
            writeln!(text, "add map ip {table} {name} {{ type {keys} : verdict; }}")
        }
        Command::AddSet(name, SetKind::Addresses) => {
            writeln!(text, "add map ip {table} {name} {{ type ipv4_addr : ipv4_addr; }}")
        }
        Command::AddSet(name, SetKind::Targets(match_key)) => {
            let target = if match_key.keeps_port() {
                "ip daddr"
            } else {
                "ip daddr . th dport"
            };
            // Only the type of the `numgen` expression matters here.
            let key = format!("{} . numgen random mod 2", match_key.expression());
            writeln!(text, "add map ip {table} {name} {{ typeof {key} : {target}; }}")
        }
        Command::FlushChain(name) => writeln!(text, "flush chain ip {table} {name}"),
        Command::DeleteElements(name, keys) => {
            let keys = join(keys.iter().map(ToString::to_string));
            writeln!(text, "delete element ip {table} {name} {{ {keys} }}")
        }
        Command::AddElements(name, elements) => {
            let elements = join(elements.iter().map(|(key, chain)| match chain {
                Some(chain) => format!("{key} : goto {chain}"),
                None => key.to_string(),
            }));
            writeln!(text, "add element ip {table} {name} {{ {elements} }}")
        }
        Command::DeleteTargets(match_key, buckets) => {
            let buckets = join(buckets.iter().map(|(key, bucket)| format!("{key} . {bucket}")));
            writeln!(
                text,
                "delete element ip {table} {} {{ {buckets} }}",
                match_key.targets()
            )
        }
        Command::AddTargets(match_key, targets) => {
            let targets = join(
                targets
                    .iter()
                    .map(|(key, bucket, target)| format!("{key} . {bucket} : {target}")),
            );
            writeln!(text, "add element ip {table} {} {{ {targets} }}", match_key.targets())
        }
        Command::AddRules(name, rules) => {
            for expression in rules.iter().flat_map(expressions) {
                let _ = writeln!(text, "add rule ip {table} {name} {expression}");
            }
            Ok(())
        }
        Command::DeleteChain(name) => writeln!(text, "delete chain ip {table} {name}"),
        Command::DeleteSet(name) => writeln!(text, "delete set ip {table} {name}"),
    };
}

/// Returns the nft expressions of a rule.
fn expressions(rule: &Rule) -> Vec<String> {
    let LbChain { match_key, algorithm } = match rule {
        Rule::Text(text) => return vec![text.clone()],
        Rule::LoadBalance(lb_chain) => *lb_chain,
    };
    let dnat = |number: String| {
        format!(
            "dnat ip to {} . {number} map @{}",
            match_key.expression(),
            match_key.targets()
        )
    };
    let first = dnat("numgen random mod 1".to_string());
    let bucket = match algorithm {
        LbAlgorithm::Random(1) => return vec![first],
        LbAlgorithm::Random(buckets) => dnat(format!("numgen random mod {buckets}")),
        LbAlgorithm::SourceHash => dnat(format!(
            "jhash ip saddr mod {} seed {:#x}",
            LbAlgorithm::BUCKETS,
            LbAlgorithm::SEED
        )),
    };
    vec![bucket, first]
}

fn join(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(", ")
}

/// Renders commands that add the plan's allow list entries to the active table.
///
/// During a full table replacement, both the old and the new table filter each connection. The old table would
/// otherwise reject replicas added since it was created, for example during an agent restart, although the new table
/// sends clients to them.
#[must_use]
pub fn render_allow_lists(plan: &Plan, table: &str) -> String {
    let sets = plan.ruleset.sets.iter().filter(|(name, _)| is_allow_list(name));
    let commands = sets.flat_map(|(name, set)| {
        let elements: Vec<_> = set.elements.iter().map(|(key, chain)| (*key, chain.clone())).collect();
        let add = (!elements.is_empty()).then(|| Command::AddElements(name.clone(), elements));
        std::iter::once(Command::AddSet(name.clone(), set.kind)).chain(add)
    });
    render_commands(&commands.collect::<Vec<_>>(), table)
}

/// Returns whether a set is an allow list, so that adding addresses only accepts more traffic.
fn is_allow_list(name: &str) -> bool {
    [SUBNETS, NODES, INGRESS_NODES, link_local::CLIENTS].contains(&name)
        || [MEMBERS_SET, PEER_SET].iter().any(|kind| name.starts_with(kind))
}

/// Renders the commands that add the clients in `listing` to the plan's sets, so that they outlive a replacement of the table.
/// `listing` is the output of `nft list table`. Their timeouts start again.
#[must_use]
pub fn render_known_clients(plan: &Plan, listing: &str, table: &str) -> String {
    let sets = listing.split("\n\tset ").filter_map(|block| {
        let (name, body) = block.split_once(' ')?;
        let set = plan.ruleset.sets.get(name)?;
        matches!(set.kind, SetKind::Clients { .. }).then_some((name, body.split('}').next()?))
    });
    let mut commands = Vec::new();
    for (name, body) in sets {
        let words = body.split([' ', ',', '\n', '\t']);
        let clients: BTreeSet<Ipv4Addr> = words.filter_map(|word| word.parse().ok()).collect();
        if !clients.is_empty() {
            let elements = clients.into_iter().map(|client| (Key::Address(client), None));
            commands.push(Command::AddElements(name.to_string(), elements.collect()));
        }
    }
    render_commands(&commands, table)
}
