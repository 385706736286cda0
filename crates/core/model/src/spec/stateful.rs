//! Stateful services, whose replicas are not interchangeable.

use serde::{Deserialize, Serialize};

/// Ordering and exclusivity of a stateful service's slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stateful {
    /// The order in which slots start and stop.
    pub start: StartOrder,
    /// At most one replica per slot runs, even during a network partition. A replica on an unreachable node is replaced
    /// only after the node has stopped it, which happens automatically when the lease expires; see [`crate::fence`].
    #[serde(default)]
    pub exclusive: bool,
}

/// The order in which slots start and stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartOrder {
    /// A slot starts once all lower slots serve, and stops once all higher slots are gone. Rollouts start at the
    /// highest slot.
    Ordered,
    /// All at once.
    Parallel,
}
