//! Replaces nodes in use by an empty one: several by one that costs no more than they do together, or one by a cheaper one.
//!
//! For example, two full nodes with 32 cores each cannot be merged, but both fit on an empty node with 64 cores, which costs the same.
//! Out of scope: empty machines of a pool, which are about to be deleted.

use std::collections::BTreeSet;

use super::consolidate::{ConsolidationOptions, ConsolidationPlan, StayReason};
use super::trial::{PlannedRelocation, Trial};
use crate::NodeIx;
use crate::node_usage::Occupancy;

/// The number of kinds of empty nodes that one plan tries, from the one that bin packing would open first.
const KINDS_MAX: usize = 8;

/// The nodes that fail to move to an empty node before that is given up. The remaining ones are larger or fuller.
const FAILURES_MAX: usize = 3;

/// A replacement may cost this percentage of several nodes, because equal machines report slightly different sizes.
const EQUAL_COST_PERCENT: u64 = 103;

/// The same for a single node. A smaller saving is not worth the moves, and would be undone when the demand grows.
const LOWER_COST_PERCENT: u64 = 50;

impl Trial<'_> {
    /// Finds one replacement, notes it in the plan, and returns its moves.
    pub(super) fn replace_nodes(
        &mut self,
        options: &ConsolidationOptions,
        plan: &mut ConsolidationPlan,
    ) -> Vec<PlannedRelocation> {
        let mut sources = self.nodes_in_use();
        sources.sort_by_cached_key(|node| self.order_of_emptying(*node));
        let kept = self.cache.kept_for_largest();
        for empty in self.empty_nodes() {
            let checkpoint = self.checkpoint();
            self.replacement = Some(empty);
            let (emptied, moves) = self.evacuate_many(&sources, options);
            self.replacement = None;
            let leaves_room = !kept.contains(&empty) || self.fit_largest_replicas(&emptied);
            if leaves_room && self.is_worth_replacing(&emptied, empty) {
                plan.emptied = emptied.into_iter().map(|node| self.id_of(node)).collect();
                plan.staying.retain(|node, _| !plan.emptied.contains(node));
                plan.staying.insert(self.id_of(empty), StayReason::Target);
                return moves;
            }
            self.revert(checkpoint);
        }
        Vec::new()
    }

    /// Returns one empty node of each kind.
    fn empty_nodes(&self) -> Vec<NodeIx> {
        let mut kinds = BTreeSet::new();
        let mut found = Vec::new();
        for idle in self
            .cache
            .nodes
            .idle()
            .filter(|idle| idle.occupancy == Occupancy::Empty)
        {
            let node = idle.node;
            if !self.is_available(node) || self.is_in_pool(node) {
                continue;
            }
            let hot = &self.cache.nodes.hot()[node as usize];
            if kinds.insert((hot.price, hot.cpu_free, hot.memory_free >> 30)) {
                found.push(node);
            }
            if found.len() == KINDS_MAX {
                break;
            }
        }
        found
    }

    /// Empties as many of the `sources` as possible. Returns those, and the moves.
    fn evacuate_many(
        &mut self,
        sources: &[NodeIx],
        options: &ConsolidationOptions,
    ) -> (Vec<NodeIx>, Vec<PlannedRelocation>) {
        let mut emptied = Vec::new();
        let mut moves = Vec::new();
        let mut failures = 0;
        for source in sources {
            if failures == FAILURES_MAX || self.work >= options.work_max {
                break;
            }
            let checkpoint = self.checkpoint();
            match self.evacuate(*source, options.headroom as usize) {
                Ok(found) => {
                    emptied.push(*source);
                    moves.extend(found);
                }
                Err(reason) => {
                    self.revert(checkpoint);
                    failures += usize::from(!matches!(
                        reason,
                        StayReason::Unavailable | StayReason::NotRelocatable(..)
                    ));
                }
            }
        }
        (emptied, moves)
    }

    /// Returns whether each of the largest replicas would fit on one of the nodes, once those are empty.
    fn fit_largest_replicas(&self, emptied: &[NodeIx]) -> bool {
        self.cache.replica_sizes.largest().all(|(cpu, memory)| {
            let mut nodes = emptied.iter().filter_map(|node| self.cache.nodes.get(*node));
            nodes.any(|node| cpu <= node.cpu_allocatable && memory <= node.memory_allocatable)
        })
    }

    fn is_worth_replacing(&self, emptied: &[NodeIx], replacement: NodeIx) -> bool {
        let cost = |node: NodeIx| self.cache.nodes.get(node).map_or(0, |used| used.cost.total);
        let saved = emptied.iter().copied().map(cost).fold(0, u64::saturating_add);
        let added = cost(replacement).saturating_mul(100);
        match emptied.len() {
            0 => false,
            1 => added < saved.saturating_mul(LOWER_COST_PERCENT),
            _ => added <= saved.saturating_mul(EQUAL_COST_PERCENT),
        }
    }
}
