//! A many-to-many relation that is updated one holder at a time.

use std::collections::{BTreeMap, BTreeSet};

/// The keys of each holder, and the holders of each key.
#[derive(Debug)]
pub(super) struct Index<K, H> {
    keys: BTreeMap<H, BTreeSet<K>>,
    holders: BTreeMap<K, BTreeSet<H>>,
}

impl<K, H> Default for Index<K, H> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            holders: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, H: Ord + Clone> Index<K, H> {
    /// Replaces the keys of a holder, and returns those that it has gained or lost.
    pub(super) fn set(&mut self, holder: &H, keys: BTreeSet<K>) -> Vec<K> {
        let old = self.keys.remove(holder).unwrap_or_default();
        let changed: Vec<K> = old.symmetric_difference(&keys).cloned().collect();
        for key in &changed {
            let holders = self.holders.entry(key.clone()).or_default();
            if !holders.remove(holder) {
                holders.insert(holder.clone());
            } else if holders.is_empty() {
                self.holders.remove(key);
            }
        }
        if !keys.is_empty() {
            self.keys.insert(holder.clone(), keys);
        }
        changed
    }

    /// Iterates over the holders of a key in order.
    pub(super) fn holders<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a H> + use<'a, K, H> {
        self.holders.get(key).into_iter().flatten()
    }

    pub(super) fn count(&self, key: &K) -> usize {
        self.holders.get(key).map_or(0, BTreeSet::len)
    }

    /// Iterates over the keys that have a holder, starting at `first`.
    pub(super) fn keys_from(&self, first: K) -> impl Iterator<Item = &K> {
        self.holders.range(first..).map(|(key, _)| key)
    }
}
