//! Decides when a node that shuts down may stop its containers: once no other node routes to it.
//!
//! For example, `n2` announces its shutdown at revision 40, and reports `web.2` as unready at 41. At 43, `n1` has taken over its floating
//! address. The withdrawal is complete when every ready node has applied revision 43.
//!
//! This is volatile state of one session. After a failover, the next session starts again.

use gantry_model::NodeId;
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_state::{Key, State};

/// The removal of one node from the routes of all others.
#[derive(Debug, Default)]
pub struct Withdrawal {
    /// The revision from which nothing leads to the node. Later changes of its replicas do not move it.
    revision: Option<u64>,
}

impl Withdrawal {
    /// Returns whether the withdrawal is complete. `applied` returns the revision that a node's data path has applied.
    pub fn is_complete(&mut self, state: &State, node: NodeId, applied: impl Fn(NodeId) -> u64) -> bool {
        let Some(node) = state.node(node).filter(|node| node.is_shutting_down()) else {
            return false;
        };
        let mut ready = state.nodes().filter(|other| other.status == NodeStatus::Ready);
        if ready.all(Node::is_shutting_down) {
            // No node is left to take the traffic.
            return true;
        }
        self.revision = self.revision.or_else(|| unrouted_since(state, node));
        let Some(revision) = self.revision else {
            return false;
        };
        let mut others = state
            .nodes()
            .filter(|other| other.status == NodeStatus::Ready && other.id != node.id);
        others.all(|other| applied(other.id) >= revision)
    }
}

/// Returns a revision in which the node has neither an endpoint nor a floating address, or `None` while it has one.
fn unrouted_since(state: &State, node: &Node) -> Option<u64> {
    if !node.facts.floating_addresses.is_empty() || state.replicas_on(node.id).any(Replica::is_endpoint) {
        return None;
    }
    let replicas = state.replicas_on(node.id).map(|replica| Key::Replica(replica.id));
    replicas
        .chain([Key::Node(node.id)])
        .map(|key| state.modified(&key))
        .max()
}

#[cfg(test)]
mod tests {
    use gantry_model::object::{NodeCondition, NodeFacts};
    use gantry_model::phase::{Observed, Phase};
    use gantry_model::{ReplicaId, ServiceId, Timestamp};
    use gantry_state::{Object, Op, Transaction};
    use serde_json::{from_value, json};

    use super::*;

    const LEAVING: NodeId = NodeId(1);

    fn node(id: u64, conditions: &[NodeCondition]) -> Op {
        let facts = NodeFacts {
            conditions: conditions.iter().cloned().collect(),
            ..NodeFacts::default()
        };
        let node = json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": format!("10.0.0.{id}:7601"), "status": "ready",
            "subnet": format!("10.1.{id}.0/24"), "status_since": 0, "joined_at": 0, "facts": facts,
        });
        Op::put(from_value::<Node>(node).unwrap())
    }

    fn write(state: &mut State, ops: Vec<Op>) -> u64 {
        let index = state.revision() + 1;
        state.apply(index, 1, &Transaction::new(Timestamp(index), ops));
        index
    }

    #[test]
    fn a_withdrawal_waits_until_the_other_nodes_have_applied_the_removal_of_the_last_endpoint() {
        let replica = json!({
            "id": ReplicaId(7), "service": ServiceId(5), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "node": LEAVING, "address": "10.1.1.5", "created_at": 1,
            "observed": { "phase": "running", "ready": true },
        });
        let replica = Op::put(Object::Replica(from_value(replica).unwrap()));
        let mut state = State::default();
        write(
            &mut state,
            vec![node(1, &[NodeCondition::ShuttingDown]), node(2, &[]), replica],
        );
        let mut withdrawal = Withdrawal::default();
        assert!(!withdrawal.is_complete(&state, LEAVING, |_| u64::MAX));

        let observed = Observed {
            phase: Phase::Running,
            sequence: 1,
            ..Observed::default()
        };
        let replica = ReplicaId(7);
        let removed_at = write(&mut state, vec![Op::Observe { replica, observed }]);
        assert!(!withdrawal.is_complete(&state, LEAVING, |_| removed_at - 1));
        assert!(withdrawal.is_complete(&state, LEAVING, |_| removed_at));

        write(&mut state, vec![node(2, &[NodeCondition::ShuttingDown])]);
        assert!(Withdrawal::default().is_complete(&state, LEAVING, |_| 0));
    }
}
