//! Failures of nodes. A node that is down reports nothing.

use gantry_env::Env;
use gantry_leader::{NodeInfo, register};
use gantry_model::object::{Availability, Node};
use gantry_state::{Op, Transaction};

use super::Cluster;

impl Cluster {
    fn node(&self, name: &str) -> Node {
        self.state.node_named(name).expect("the node exists").clone()
    }

    /// Lets the lease of a node expire.
    pub fn disconnect(&mut self, name: &str) {
        let id = self.node(name).id;
        self.lease_ends.insert(id, self.env.monotonic());
        assert!(self.controller.mark_node_down(id));
        self.settle();
    }

    pub fn reconnect(&mut self, name: &str) {
        let node = self.node(name);
        self.lease_ends.remove(&node.id);
        let info = NodeInfo {
            id: node.id,
            name: name.to_string(),
            address: node.address.to_string(),
            facts: gantry_model::object::NodeFacts::clone(&node.facts),
        };
        self.commit(&register(&self.state, self.env.now(), &info).expect("the node is known"));
        self.settle();
    }

    /// Drains a node as `gantry node drain` does.
    pub fn drain(&mut self, name: &str) {
        let mut node = self.node(name);
        node.availability = Availability::Drain;
        self.commit(&Transaction::new(self.env.now(), vec![Op::put(node)]));
        self.settle();
    }

    pub fn remove_node(&mut self, name: &str) {
        let removal = gantry_reconcile::remove_node(self.state(), self.node(name).id);
        self.commit(&Transaction::new(self.env.now(), removal));
        self.settle();
    }
}
