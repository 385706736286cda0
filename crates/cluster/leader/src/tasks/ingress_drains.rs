//! Ends the access of the nodes that were excluded from the ingress, once their requests can no longer be waiting.
//!
//! **Invariant:** this does not depend on the node, which may no longer be trusted.

use gantry_model::Timestamp;
use gantry_model::object::{INGRESS_DRAIN_PERIOD, Node};
use gantry_state::{Key, Op, State, Transaction};

use crate::writes::unchanged;

/// Returns the transaction that ends one expired drain, or an empty one. The records of many nodes may not fit into a log entry.
#[must_use]
pub fn next_step(state: &State, now: Timestamp) -> Transaction {
    let Some(node) = state.nodes().find(|node| has_expired(node, now)) else {
        return Transaction::default();
    };
    let excluded = Node {
        ingress_draining_since: None,
        ..node.clone()
    };
    Transaction::new(now, vec![Op::put(excluded)]).requiring(unchanged(state, Key::Node(node.id)))
}

fn has_expired(node: &Node, now: Timestamp) -> bool {
    node.ingress_draining_since
        .is_some_and(|since| now.since(since) >= INGRESS_DRAIN_PERIOD)
}
