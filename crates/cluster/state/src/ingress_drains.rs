//! Starts the drain of a node that is excluded from the ingress, by its label or by the cluster's setting.
//!
//! Suppose that a request waits on a node for a sleeping service with a network policy, and the operator excludes that node. The policy
//! admits only ingress nodes, so the request would fail once the service is awake. The node is therefore marked as draining in the same
//! log entry, whichever API has made the change.
//!
//! **Invariant:** only a node that ran the ingress starts to drain, and no later write extends the drain.
//! Out of scope: the end of the drain (`leader`).

use std::sync::Arc;

use gantry_model::Timestamp;
use gantry_model::object::{IngressNodes, Node};

use crate::{Change, Key, Object, State};

impl State {
    /// Updates the drain of a node that is about to be stored.
    pub(crate) fn track_ingress_label(&self, node: &mut Node, at: Timestamp) {
        let (Some(cluster), Some(previous)) = (self.cluster(), self.node(node.id)) else {
            return;
        };
        let selection = cluster.config.ingress_nodes;
        if selection.includes(node) {
            node.ingress_draining_since = None;
        } else if selection.includes(previous) {
            node.ingress_draining_since = self.may_have_requests().then_some(at);
        } else {
            // `None` is the minimum, so a write can end the drain.
            node.ingress_draining_since = node.ingress_draining_since.min(previous.ingress_draining_since);
        }
    }

    /// Updates the drains of the nodes, for a selection that is about to be stored.
    pub(crate) fn track_ingress_selection(
        &mut self,
        selection: IngressNodes,
        at: Timestamp,
        changes: &mut Vec<Change>,
    ) {
        let previous = self.cluster().map_or(selection, |cluster| cluster.config.ingress_nodes);
        if previous == selection {
            return;
        }
        let start = self.may_have_requests().then_some(at);
        let affected = self
            .nodes()
            .filter(|node| previous.includes(node) != selection.includes(node));
        for mut node in affected.cloned().collect::<Vec<Node>>() {
            node.ingress_draining_since = start.filter(|_| !selection.includes(&node));
            self.store(Key::Node(node.id), Arc::new(Object::from(node)), changes);
        }
    }

    /// Without a rule there is nothing to finish, so a node that is excluded in advance never gets any access.
    fn may_have_requests(&self) -> bool {
        self.claimants_with_routes().next().is_some()
    }
}
