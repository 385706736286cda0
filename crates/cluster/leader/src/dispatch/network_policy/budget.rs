//! Bounds what the policies of one namespace compile to.
//!
//! Every selected service has a copy of a policy in its assignment. So if a policy of `shop` applies to 100 services, and a rule lists 30
//! services of `bank`, then `bank` takes 3,000 entries of the budget of `shop`.
//!
//! **Invariant:** beyond the budget, the namespace that has taken the most is excluded from the peers. That only removes permissions. A
//! namespace that creates services to match the selectors of another excludes only itself, unless the others take half of the budget.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;

/// Maximum peers and ports in all copies of a namespace's policies. A service that is examined for a peer counts as one too.
pub(super) const ENTRIES_MAX: usize = 500_000;

/// One service has at most one such part of the entries, so that its assignment fits into a message.
pub(super) const SERVICE_PARTS: usize = 8;

/// The entries that the peers of each namespace take.
#[derive(Debug, Default)]
pub(super) struct Budget<'a> {
    limit: usize,
    total: usize,
    taken: BTreeMap<&'a Name, usize>,
    pub(super) excluded: BTreeSet<&'a Name>,
    /// Whether rules that were compiled since the last start may list an excluded namespace.
    pub(super) is_exceeded: bool,
}

impl<'a> Budget<'a> {
    /// Starts to count up to `limit` entries. Excluded namespaces stay excluded.
    pub(super) fn start(&mut self, limit: usize) {
        *self = Self {
            limit,
            excluded: std::mem::take(&mut self.excluded),
            ..Self::default()
        };
    }

    /// Counts entries for a namespace. One exclusion makes room for them, because the largest amount is at least as large.
    pub(super) fn charge(&mut self, namespace: &'a Name, entries: usize) {
        if self.excluded.contains(namespace) {
            return;
        }
        *self.taken.entry(namespace).or_default() += entries;
        self.total += entries;
        if self.total > self.limit
            && let Some((&largest, &amount)) = self.taken.iter().max_by_key(|(_, amount)| **amount)
        {
            self.taken.remove(largest);
            self.total -= amount;
            self.excluded.insert(largest);
            self.is_exceeded = true;
        }
    }
}
