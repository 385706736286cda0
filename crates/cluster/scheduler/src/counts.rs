//! Sparse per-node replica counts of the service being scheduled.

use gantry_model::id_map::IdMap;

use crate::NodeIx;

/// Replicas of the service on a node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeCount {
    /// Desired to run, of the same revision.
    pub(crate) same: u32,
    /// Desired to run, of any revision.
    pub(crate) all: u32,
    /// Holding resources.
    pub(crate) holding: u32,
}

/// Replica counts by node index.
#[derive(Debug, Default)]
pub(crate) struct Counts(IdMap<NodeIx, NodeCount>);

impl Counts {
    #[inline]
    pub(crate) fn of(&self, node: NodeIx) -> NodeCount {
        self.0.get(&node).copied().unwrap_or_default()
    }

    pub(crate) fn edit(&mut self, node: NodeIx) -> &mut NodeCount {
        self.0.entry(node).or_default()
    }

    /// Iterates in arbitrary order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeIx, NodeCount)> {
        self.0.iter().map(|(node, count)| (*node, *count))
    }
}
