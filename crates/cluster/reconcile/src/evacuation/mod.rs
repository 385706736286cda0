//! Decides what has to happen before replicas and volumes have left a node, in a drain, a volume move or the node's removal.
//!
//! These are queries of the stored state. The leader acts on them, and `reports` shows them.

pub mod attachments;
pub(crate) mod drain_failure;
pub(crate) mod evacuate;
pub(crate) mod node_removal;
pub mod volume_moves;
