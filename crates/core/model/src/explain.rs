//! Structured explanations of why a replica is not in its desired state, and how to fix that.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// The reason that an object is not (yet) in its desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Explanation {
    /// One line: `no suitable node: 2 nodes lack memory, 1 node is drained`.
    pub summary: String,
    /// Suggested next step; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
    /// The reasons that nodes were rejected, aggregated by reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rejections: Vec<NodeRejection>,
}

/// One reason for which the scheduler rejected nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRejection {
    /// The filter that failed, such as `memory` or `constraint`.
    pub filter: String,
    /// Human-readable reason, such as `needs 512 MiB, 120 MiB free`.
    pub reason: String,
    /// The rejected nodes, sorted by id and limited to the first [`NODES_NAMED_MAX`].
    pub nodes: Vec<NodeId>,
    /// Total number of rejected nodes.
    #[serde(default)]
    pub count: u32,
}

/// Maximum number of nodes listed per rejection. Every pending replica stores an explanation, so its size must not grow
/// with the cluster.
pub const NODES_NAMED_MAX: usize = 8;

impl fmt::Display for Explanation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.summary)?;
        if self.hint.is_empty() {
            Ok(())
        } else {
            write!(formatter, " ({})", self.hint)
        }
    }
}
