//! No node routes to a stopped replica.

use std::collections::BTreeSet;

use gantry_model::NodeId;
use gantry_model::object::{NodeStatus, Replica, StopCause};
use gantry_model::phase::Phase;
use gantry_model::resource::Kind;
use gantry_model::spec::EndpointMode;

use super::Checker;
use crate::world::node::{Node, Routes};

impl Checker {
    /// When a serving replica is stopped, checks that no node that has been ready since the drain started still routes
    /// to it through any frontend.
    pub(super) fn check_stop(&mut self, now: u64, after: &Replica, nodes: &[Node]) {
        // Use the previous state, because a status reported by this same entry was never in effect.
        let Some(before) = self.before.replica(after.id) else {
            return;
        };
        // A replica held back by a rollout receives no traffic yet.
        let serves = !before.held && before.observed.ready && before.observed.phase == Phase::Running;
        let live = before
            .node
            .and_then(|node| self.state.node(node))
            .is_some_and(|node| node.status == NodeStatus::Ready);
        if !serves
            || !live
            || after.desired_reason.is(StopCause::ServiceDeleted)
            || self.is_deleted_without_frontend(after)
        {
            return;
        }
        let Some(drained_at) = self.drained_at.get(&after.id).copied() else {
            let message = format!(
                "{} ({}) was stopped while serving: {}",
                after.object(),
                after.id,
                after.desired_reason
            );
            return self.violation(now, "drain", message);
        };
        let routes = |node: &&Node| {
            let routes = node.routes.values().any(|endpoints| endpoints.contains(&after.id));
            routes && self.was_ready_since(node.id, drained_at)
        };
        let router = nodes.iter().find(routes);
        self.drained.insert(after.id);
        if let Some(node) = router {
            let message = format!(
                "{} ({}) was stopped while node {} still routed to it",
                after.object(),
                after.id,
                node.number
            );
            self.violation(now, "drain", message);
        }
    }

    /// Returns whether a pod is deleted with its service, in a namespace where no frontend can select it. The nodes then list it only
    /// as a member of its networks, under no name or virtual IP. An evicted Pod keeps the eviction as the reason of its stop.
    fn is_deleted_without_frontend(&self, replica: &Replica) -> bool {
        let service = self.state.service(replica.service);
        service.is_some_and(|service| service.deleting && service.spec.endpoint_mode == EndpointMode::None)
            && self
                .state
                .stored_claimants(Kind::Frontend, &replica.namespace)
                .is_empty()
    }

    /// When a node's data path changes, checks that no drained and stopped replica is added back.
    ///
    /// Replicas that exited on their own or failed with their node are exempt: no acknowledgements were awaited, and a
    /// lagging node sees their start and exit in sequence.
    pub(crate) fn check_routes(&mut self, now: u64, node: &Node, routes: &Routes) {
        // A rebooted machine has no routes until a leader responds, and otherwise falls back to its saved state.
        if node.routes.values().all(BTreeSet::is_empty) {
            return;
        }
        for (service, endpoints) in routes {
            for id in endpoints {
                let known = node.routes.get(service).is_some_and(|before| before.contains(id));
                let drained_at = self.drained_at.get(id).copied();
                if !known && self.drained.contains(id) && drained_at.is_some_and(|at| self.was_ready_since(node.id, at))
                {
                    let record = self
                        .state
                        .replica(*id)
                        .map(|replica| (replica.object(), replica.desired, replica.desired_reason.clone()));
                    let message = format!("node {} routes to stopped replica {id} again: {record:?}", node.number);
                    return self.violation(now, "stale-route", message);
                }
            }
        }
    }

    /// Returns whether the node has been ready continuously since the given entry.
    pub(super) fn was_ready_since(&self, node: NodeId, since: usize) -> bool {
        let ready = self
            .state
            .node(node)
            .is_some_and(|node| node.status == NodeStatus::Ready);
        ready && self.ready_since.get(&node).is_some_and(|at| *at < since)
    }
}
