//! Load balancing of new connections to replicas, by destination address or published port.
//!
//! A lookup has two steps. The first map selects a chain by the number of targets, which all entries with that number
//! share ([`LbChain`]). That chain picks a bucket, at random or by client address, and looks up its target in a second
//! map. Adding or removing an endpoint therefore changes only map elements. Changing a rule makes the kernel validate
//! the whole table, which took 80 ms with one chain for each of 10,000 services.
//!
//! A packet may traverse the old chain of an entry that has just shrunk and pick a bucket that no longer exists,
//! because it sees the rules as of its arrival but map elements as of the lookup. It then falls back to bucket 0.
//!
//! **Invariant:** every entry has a target, so bucket 0 always exists.
//!
//! **Invariant:** a chain exists as long as an entry uses it. Chains for common replica counts are permanent, because
//! the kernel validates all elements of a map for each new chain that uses it, which takes 20 ms for 100,000 elements.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::spec::Protocol;
use imbl::ordmap::{DiffItem, OrdMap};

use crate::Key;

/// Chains for virtual IPs with up to this many targets always exist.
const PERMANENT_CHAINS: u32 = 32;

/// The load-balancer entry of one address or published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LbEntry {
    /// Whether all connections of a client go to the same replica.
    pub sticky: bool,
    /// Equally weighted replica addresses. Sorted and never empty.
    pub targets: Vec<Ipv4Addr>,
    /// The target port, or `None` to keep the packet's port.
    pub port: Option<u16>,
    /// Replicas that use a different target port.
    pub port_overrides: BTreeMap<Ipv4Addr, u16>,
    /// The chain that its connections pass before the shared one, if any.
    pub own_chain: Option<String>,
}

/// The packet fields that select an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MatchKey {
    /// Destination address.
    Address,
    /// Destination port, on any address of the node.
    Port,
    /// Destination address and port.
    AddressPort,
    /// Input interface and destination port.
    LinkPort,
}

/// How an entry's connections are assigned to buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LbAlgorithm {
    /// At random, to this many buckets.
    Random(u32),
    /// By a hash of the client address, to [`LbAlgorithm::BUCKETS`] buckets.
    SourceHash,
}

/// A shared chain that picks a bucket for a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LbChain {
    /// The fields that it matches.
    pub match_key: MatchKey,
    /// How it picks the bucket.
    pub algorithm: LbAlgorithm,
}

/// The destination of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The replica address.
    pub address: Ipv4Addr,
    /// The target port, or `None` to keep the packet's port.
    pub port: Option<u16>,
}

/// All load-balancer entries of a node. Similar tables share structure, so comparing them costs only as much as their
/// difference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LbTable {
    by_key: OrdMap<Key, Arc<LbEntry>>,
    /// Reference count of each chain, plus one for permanent chains.
    chains: OrdMap<LbChain, u32>,
    /// Number of entries that point to each target.
    targets: OrdMap<Ipv4Addr, u32>,
}

/// The difference between two load-balancer tables.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    pub(crate) chains_added: Vec<LbChain>,
    pub(crate) chains_removed: Vec<LbChain>,
    /// Elements of the first-step maps.
    pub(crate) keys_removed: BTreeMap<MatchKey, Vec<Key>>,
    pub(crate) keys_added: BTreeMap<MatchKey, Vec<(Key, String)>>,
    /// Elements of the second-step maps.
    pub(crate) targets_removed: BTreeMap<MatchKey, Vec<(Key, u32)>>,
    pub(crate) targets_added: BTreeMap<MatchKey, Vec<(Key, u32, Target)>>,
}

impl MatchKey {
    /// All match keys.
    pub const ALL: [Self; 4] = [Self::Address, Self::Port, Self::AddressPort, Self::LinkPort];

    /// Returns the name of the map that selects a chain.
    #[must_use]
    pub const fn map(self) -> &'static str {
        match self {
            Self::Address => "vips",
            Self::Port => "ports",
            Self::AddressPort => "ports_at",
            Self::LinkPort => "ports_by",
        }
    }

    /// Returns the name of the map that selects a target.
    #[must_use]
    pub const fn targets(self) -> &'static str {
        match self {
            Self::Address => "vips_to",
            Self::Port => "ports_to",
            Self::AddressPort => "ports_at_to",
            Self::LinkPort => "ports_by_to",
        }
    }

    /// Returns the nft expression for the matched fields.
    #[must_use]
    pub const fn expression(self) -> &'static str {
        match self {
            Self::Address => "ip daddr",
            Self::Port => "meta l4proto . th dport",
            Self::AddressPort => "ip daddr . meta l4proto . th dport",
            Self::LinkPort => "iifname . meta l4proto . th dport",
        }
    }

    /// Returns whether targets keep the packet's port.
    #[must_use]
    pub const fn keeps_port(self) -> bool {
        matches!(self, Self::Address)
    }

    /// Returns the match key for an entry's key, or `None` if entries never have such a key.
    pub(crate) const fn of(key: Key) -> Option<Self> {
        match key {
            Key::Address(_) | Key::Ipv6(_) => Some(Self::Address),
            Key::Port(..) => Some(Self::Port),
            Key::AddressPort(..) => Some(Self::AddressPort),
            Key::LinkPort(..) => Some(Self::LinkPort),
            Key::Pair(..) | Key::Mapping(..) => None,
        }
    }
}

impl LbAlgorithm {
    /// Number of buckets for sticky services. More buckets would spread more evenly over many replicas, but need more
    /// map elements.
    pub const BUCKETS: u32 = 256;
    /// Seed of the client hash. It is the same cluster-wide, so a client reaches the same replica through any node.
    pub const SEED: u32 = 0x6761_6e74;
}

impl LbChain {
    /// Returns the name of the chain.
    #[must_use]
    pub fn chain(self) -> String {
        let map = self.match_key.map();
        match self.algorithm {
            LbAlgorithm::Random(buckets) => format!("{map}_{buckets}"),
            LbAlgorithm::SourceHash => format!("{map}_sticky"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(formatter, "{} . {port}", self.address),
            None => write!(formatter, "{}", self.address),
        }
    }
}

impl LbEntry {
    /// Creates an entry that sends every port to a random one of the sorted `targets`.
    pub(crate) const fn plain(targets: Vec<Ipv4Addr>) -> Self {
        Self {
            sticky: false,
            targets,
            port: None,
            port_overrides: BTreeMap::new(),
            own_chain: None,
        }
    }

    const fn algorithm(&self) -> LbAlgorithm {
        match self.targets.len() {
            count if count > 1 && self.sticky => LbAlgorithm::SourceHash,
            count => LbAlgorithm::Random(count as u32),
        }
    }

    /// Returns the chain that picks its buckets, or `None` if entries never have such a key.
    pub(crate) fn shared_chain(&self, key: Key) -> Option<LbChain> {
        Some(LbChain {
            match_key: MatchKey::of(key)?,
            algorithm: self.algorithm(),
        })
    }

    /// Returns the destination for one of its addresses.
    pub(crate) fn target(&self, address: Ipv4Addr) -> Target {
        Target {
            address,
            port: self.port_overrides.get(&address).copied().or(self.port),
        }
    }

    /// Returns the target of each bucket.
    fn buckets(&self) -> Vec<Target> {
        let target = |address| self.target(address);
        match self.algorithm() {
            LbAlgorithm::Random(_) => self.targets.iter().copied().map(target).collect(),
            LbAlgorithm::SourceHash => (0..LbAlgorithm::BUCKETS)
                .filter_map(|bucket| bucket_owner(bucket, &self.targets))
                .map(target)
                .collect(),
        }
    }
}

impl LbTable {
    /// Creates an empty table with the permanent chains.
    pub(crate) fn new() -> Self {
        let lb_chain = |buckets| LbChain {
            match_key: MatchKey::Address,
            algorithm: LbAlgorithm::Random(buckets),
        };
        Self {
            chains: (1..=PERMANENT_CHAINS)
                .map(|buckets| (lb_chain(buckets), 1u32))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the entry for a key.
    #[must_use]
    pub fn get(&self, key: Key) -> Option<&Arc<LbEntry>> {
        self.by_key.get(&key)
    }

    /// Iterates over all entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (Key, &LbEntry)> + '_ {
        self.by_key.iter().map(|(key, entry)| (*key, &**entry))
    }

    /// Iterates over the ports that are published on every address, sorted.
    pub(crate) fn ports(&self) -> impl Iterator<Item = Key> + '_ {
        let ports = Key::Port(Protocol::Tcp, 0)..=Key::Port(Protocol::Udp, u16::MAX);
        self.by_key.range(ports).map(|(key, _)| *key)
    }

    /// Iterates over all target addresses, sorted.
    pub fn targets(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.targets.keys().copied()
    }

    /// Returns whether any entry leads to the address.
    pub(crate) fn has_target(&self, address: Ipv4Addr) -> bool {
        self.targets.contains_key(&address)
    }

    /// Inserts or replaces an entry.
    pub(crate) fn insert(&mut self, key: Key, entry: Arc<LbEntry>) {
        let Some(match_key) = MatchKey::of(key) else { return };
        self.remove(key);
        let algorithm = entry.algorithm();
        *self.chains.entry(LbChain { match_key, algorithm }).or_default() += 1;
        for target in &entry.targets {
            *self.targets.entry(*target).or_default() += 1;
        }
        self.by_key.insert(key, entry);
    }

    pub(crate) fn remove(&mut self, key: Key) {
        let (Some(match_key), Some(entry)) = (MatchKey::of(key), self.by_key.remove(&key)) else {
            return;
        };
        let algorithm = entry.algorithm();
        let lb_chain = LbChain { match_key, algorithm };
        release(&mut self.chains, &lb_chain);
        for target in &entry.targets {
            release(&mut self.targets, target);
        }
    }

    /// Applies the difference between `old` and `new`. Returns `None` if `self` does not match `old`.
    pub(crate) fn change(&mut self, old: &Self, new: &Self) -> Option<()> {
        let changes: Vec<_> = old.by_key.diff(&new.by_key).map(sides).collect();
        for (key, before, after) in changes {
            if self.by_key.get(&key) != before {
                return None;
            }
            match after {
                Some(entry) => self.insert(key, Arc::clone(entry)),
                None => self.remove(key),
            }
        }
        Some(())
    }

    /// Returns the addresses that were targets in `old` and no longer are.
    pub(crate) fn removed_targets_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = Ipv4Addr> + 'a {
        old.targets.diff(&self.targets).filter_map(|item| match item {
            DiffItem::Remove(address, _) => Some(*address),
            DiffItem::Add(..) | DiffItem::Update { .. } => None,
        })
    }

    /// Returns the keys that are new since `old`, or that have none of their former targets left.
    pub(crate) fn rerouted_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = Key> + 'a {
        let changes = old.by_key.diff(&self.by_key).map(sides);
        changes.filter_map(|(key, before, after)| {
            let after = after?;
            let is_kept = |target: &Ipv4Addr| after.targets.binary_search(target).is_ok();
            before
                .is_none_or(|before| !before.targets.iter().any(is_kept))
                .then_some(key)
        })
    }

    pub(crate) fn difference_from(&self, old: &Self) -> Difference {
        let mut difference = Difference::default();
        for item in old.chains.diff(&self.chains) {
            match item {
                DiffItem::Add(lb_chain, _) => difference.chains_added.push(*lb_chain),
                DiffItem::Remove(lb_chain, _) => difference.chains_removed.push(*lb_chain),
                DiffItem::Update { .. } => {}
            }
        }
        for item in old.by_key.diff(&self.by_key) {
            let (key, before, after) = sides(item);
            if let Some(match_key) = MatchKey::of(key) {
                difference.add(
                    match_key,
                    key,
                    (before.map(|shared| &**shared), after.map(|shared| &**shared)),
                );
            }
        }
        difference
    }
}

impl Difference {
    fn add(&mut self, match_key: MatchKey, key: Key, (before, after): (Option<&LbEntry>, Option<&LbEntry>)) {
        let [old, new] = [before, after].map(|entry| {
            let entry = entry?;
            let shared = || Some(entry.shared_chain(key)?.chain());
            entry.own_chain.clone().or_else(shared)
        });
        if old != new {
            self.keys_removed.entry(match_key).or_default().extend(old.map(|_| key));
            let added = new.map(|chain| (key, chain));
            self.keys_added.entry(match_key).or_default().extend(added);
        }
        let [old, new] = [before, after].map(|entry| entry.map(LbEntry::buckets).unwrap_or_default());
        for bucket in 0..old.len().max(new.len()) {
            let old = old.get(bucket);
            let new = new.get(bucket).copied();
            if old == new.as_ref() {
                continue;
            }
            let bucket = bucket as u32;
            let removed = old.map(|_| (key, bucket));
            let added = new.map(|target| (key, bucket, target));
            self.targets_removed.entry(match_key).or_default().extend(removed);
            self.targets_added.entry(match_key).or_default().extend(added);
        }
    }
}

/// Decrements a reference count and removes it at zero.
fn release<K: Ord + Clone>(users: &mut OrdMap<K, u32>, key: &K) {
    match users.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => {
            users.remove(key);
        }
    }
}

type Sides<'a> = (Key, Option<&'a Arc<LbEntry>>, Option<&'a Arc<LbEntry>>);

fn sides<'a>(item: DiffItem<'a, 'a, Key, Arc<LbEntry>>) -> Sides<'a> {
    match item {
        DiffItem::Add(key, new) => (*key, None, Some(new)),
        DiffItem::Remove(key, old) => (*key, Some(old), None),
        DiffItem::Update {
            old: (key, old),
            new: (_, new),
        } => (*key, Some(old), Some(new)),
    }
}

/// Assigns a bucket to the address with the highest score (rendezvous hashing). A new address takes buckets evenly from
/// all others, and a removed address's buckets are spread over the rest.
fn bucket_owner(bucket: u32, to: &[Ipv4Addr]) -> Option<Ipv4Addr> {
    let score = |address: &Ipv4Addr| {
        // The SplitMix64 finalizer: each input bit flips half of the output bits.
        let mut mixed = u64::from(bucket) << 32 | u64::from(u32::from(*address));
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    };
    to.iter().copied().max_by_key(score)
}
