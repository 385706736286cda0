//! The stable position that successive replicas fill.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// The stable position that successive replicas fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slot {
    /// 1 to n in a replicated service or job.
    Index(u32),
    /// The node, in a global service or job.
    Node(NodeId),
}

impl Slot {
    /// Returns the zero-based index, or `None` for a node slot.
    #[must_use]
    pub const fn index(self) -> Option<u32> {
        match self {
            Self::Index(index) => Some(index.saturating_sub(1)),
            Self::Node(_) => None,
        }
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Index(index) => write!(formatter, "{index}"),
            Self::Node(node) => write!(formatter, "{node}"),
        }
    }
}
