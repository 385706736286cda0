//! A node's packet rules as data: one nftables table with chains, sets and verdict maps.
//!
//! Everything that changes with endpoints is typed ([`LbTable`], [`Key`]), so that a backend can encode it without
//! parsing text. The few rules that depend only on the pools are nft expressions.
//!
//! **Invariant:** [`Ruleset::commands_from`] yields a batch that is valid as a single transaction: chains and sets
//! exist before they are used and are unused before they are deleted.
//!
//! **Invariant:** data shared by two rulesets is stored once and compared by pointer, so a diff costs only as much as
//! the change.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::Key;
use crate::balance::{LbChain, LbTable, MatchKey, Target};

/// An nftables table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// Sets and maps by name, without the load-balancer elements.
    pub sets: OrdMap<String, Arc<Set>>,
    /// Chains by name, without the load-balancer chains.
    pub chains: OrdMap<String, Arc<Chain>>,
    /// The load-balancer entries.
    pub lb_table: LbTable,
}

/// A set, or a map from keys to chains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The type of the set.
    pub kind: SetKind,
    /// The elements. In maps, the value names the chain to go to.
    pub elements: OrdMap<Key, Option<String>>,
}

/// The type of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetKind {
    /// A set of keys of this nft type.
    Keys(&'static str),
    /// A set of addresses that packets add.
    Clients {
        /// How long an address stays after its last packet.
        timeout_s: u64,
    },
    /// A set of keys of this nft type that packets add, each with a counter or a rate limit.
    Meters(&'static str),
    /// A map from keys of this nft type to verdicts.
    Verdicts(&'static str),
    /// A map from addresses to addresses, whose elements are [`Key::Mapping`].
    Addresses,
    /// A map of load-balancer targets.
    Targets(MatchKey),
}

/// A chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// The hook in nft syntax, or `None` for a regular chain.
    pub hook: Option<&'static str>,
    /// Its rules in order.
    pub rules: Vec<Rule>,
}

/// A rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule {
    /// An nft expression.
    Text(String),
    /// Translates new connections to a target of their load-balancer entry.
    LoadBalance(LbChain),
}

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Declares a chain.
    AddChain(String, Option<&'static str>),
    /// Declares a set or map.
    AddSet(String, SetKind),
    /// Empties a chain.
    FlushChain(String),
    /// Removes elements.
    DeleteElements(String, Vec<Key>),
    /// Adds elements.
    AddElements(String, Vec<(Key, Option<String>)>),
    /// Removes targets by entry key and bucket.
    DeleteTargets(MatchKey, Vec<(Key, u32)>),
    /// Adds targets.
    AddTargets(MatchKey, Vec<(Key, u32, Target)>),
    /// Appends rules.
    AddRules(String, Vec<Rule>),
    /// Deletes an empty, unused chain.
    DeleteChain(String),
    /// Deletes an unused set.
    DeleteSet(String),
}

impl Ruleset {
    /// Returns the transaction that turns `old` into `self`, which is empty if they are equal.
    #[must_use]
    pub fn commands_from(&self, old: &Self) -> Vec<Command> {
        let chains = differing(&old.chains, &self.chains);
        let sets = differing(&old.sets, &self.sets);
        let lb_table = self.lb_table.difference_from(&old.lb_table);
        let mut commands = Vec::new();
        for (name, before, after) in &chains {
            if let (None, Some(chain)) = (before, after) {
                commands.push(Command::AddChain(name.to_string(), chain.hook));
            }
        }
        let new = lb_table.chains_added.iter();
        commands.extend(new.map(|lb_chain| Command::AddChain(lb_chain.chain(), None)));
        for (name, before, after) in &sets {
            if let (None, Some(set)) = (before, after) {
                commands.push(Command::AddSet(name.to_string(), set.kind));
            }
        }
        for (name, before, _) in &chains {
            if before.is_some_and(|chain| !chain.rules.is_empty()) {
                commands.push(Command::FlushChain(name.to_string()));
            }
        }
        let removed = lb_table.chains_removed.iter();
        commands.extend(removed.map(|lb_chain| Command::FlushChain(lb_chain.chain())));
        for (name, before, after) in &sets {
            // A packet in flight still follows the old rules, so a deleted set keeps its elements. A map must release its chains.
            if after.is_none() && before.is_some_and(|set| matches!(set.kind, SetKind::Keys(_) | SetKind::Addresses)) {
                continue;
            }
            let before = elements(*before);
            let after = elements(*after);
            let changed = differing(&before, &after).into_iter();
            push_some(
                &mut commands,
                changed.filter_map(|(key, old, _)| old.map(|_| *key)),
                |keys| Command::DeleteElements(name.to_string(), keys),
            );
        }
        for (match_key, keys) in lb_table.keys_removed {
            push_some(&mut commands, keys, |keys| {
                Command::DeleteElements(match_key.map().to_string(), keys)
            });
        }
        for (match_key, buckets) in lb_table.targets_removed {
            push_some(&mut commands, buckets, |buckets| {
                Command::DeleteTargets(match_key, buckets)
            });
        }
        // Add rules before elements, because the kernel validates all elements of a map for each new chain that uses
        // it.
        for (name, _, after) in &chains {
            if let Some(chain) = after.filter(|chain| !chain.rules.is_empty()) {
                commands.push(Command::AddRules(name.to_string(), chain.rules.clone()));
            }
        }
        let new = lb_table.chains_added.iter();
        commands.extend(new.map(|lb_chain| Command::AddRules(lb_chain.chain(), vec![Rule::LoadBalance(*lb_chain)])));
        for (name, before, after) in &sets {
            let before = elements(*before);
            let after = elements(*after);
            let changed = differing(&before, &after).into_iter();
            push_some(
                &mut commands,
                changed.filter_map(|(key, _, new)| Some((*key, new?.clone()))),
                |added| Command::AddElements(name.to_string(), added),
            );
        }
        for (match_key, targets) in lb_table.targets_added {
            push_some(&mut commands, targets, |targets| {
                Command::AddTargets(match_key, targets)
            });
        }
        for (match_key, keys) in lb_table.keys_added {
            let added = keys.into_iter().map(|(key, chain)| (key, Some(chain)));
            push_some(&mut commands, added, |added| {
                Command::AddElements(match_key.map().to_string(), added)
            });
        }
        let removed = chains.iter().filter(|(_, _, after)| after.is_none());
        commands.extend(removed.map(|(name, ..)| Command::DeleteChain(name.to_string())));
        let removed = lb_table.chains_removed.iter();
        commands.extend(removed.map(|lb_chain| Command::DeleteChain(lb_chain.chain())));
        let removed = sets.iter().filter(|(_, _, after)| after.is_none());
        commands.extend(removed.map(|(name, ..)| Command::DeleteSet(name.to_string())));
        commands
    }
}

/// Appends a command for the items, unless there are none.
fn push_some<T>(
    commands: &mut Vec<Command>,
    items: impl IntoIterator<Item = T>,
    command: impl FnOnce(Vec<T>) -> Command,
) {
    let items: Vec<T> = items.into_iter().collect();
    if !items.is_empty() {
        commands.push(command(items));
    }
}

/// Returns the elements of an optional set.
fn elements(set: Option<&Arc<Set>>) -> OrdMap<Key, Option<String>> {
    set.map(|set| set.elements.clone()).unwrap_or_default()
}

/// A key with its old and new value.
pub(crate) type Difference<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

/// Returns the differences between two maps in key order, without visiting the parts that they share.
pub(crate) fn differing<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> Vec<Difference<'a, K, V>> {
    let items = old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
        DiffItem::Update {
            old: (key, old),
            new: (_, new),
        } => (key, Some(old), Some(new)),
    });
    items.collect()
}
