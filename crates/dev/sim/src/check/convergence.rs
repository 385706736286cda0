//! The desired, reported and actual states eventually agree.

use std::collections::BTreeSet;

use gantry_model::object::Replica;
use gantry_model::phase::{Desired, Phase};

use super::Checker;
use crate::node::Node;

impl Checker {
    /// Describes the first difference between the stored and the actual state.
    pub(crate) fn divergence(&self, nodes: &[Node]) -> Option<String> {
        for node in nodes.iter().filter(|node| !node.removed && node.incarnation > 0) {
            for id in node.running() {
                let desired = self
                    .state
                    .replica(id)
                    .is_some_and(|one| one.desired == Desired::Run && one.node == Some(node.id));
                if !desired {
                    let worker = node.agent.as_ref().map(|agent| agent.describe(id));
                    return Some(format!(
                        "{id} is running on node {} but is not desired there; worker: {worker:?}",
                        node.number
                    ));
                }
            }
            for (service, endpoints) in &node.routes {
                let stored = self
                    .state
                    .replicas_of(*service)
                    .filter(|one| one.is_endpoint())
                    .map(|one| one.id);
                if *endpoints != stored.collect::<BTreeSet<_>>() {
                    return Some(format!(
                        "node {} routes service {service} to {endpoints:?}",
                        node.number
                    ));
                }
            }
        }
        let lingers = |one: &&Replica| one.desired > Desired::Run && one.holds_resources();
        if let Some(replica) = self.state.replicas().find(lingers) {
            let node = nodes.iter().find(|node| Some(node.id) == replica.node);
            let worker = node
                .and_then(|node| node.agent.as_ref())
                .map(|agent| agent.describe(replica.id));
            return Some(format!(
                "{} ({}) does not terminate; worker: {worker:?}",
                replica.object(),
                replica.id
            ));
        }
        for replica in self.state.replicas() {
            let running = replica.observed.phase == Phase::Running;
            let node = nodes.iter().find(|node| Some(node.id) == replica.node);
            // Containers on a removed node are ignored.
            let runs = node.is_some_and(|node| !node.removed && node.runs(replica.id));
            if replica.desired == Desired::Run && running != runs {
                return Some(format!(
                    "{} ({}) is wrongly reported as {}",
                    replica.object(),
                    replica.id,
                    replica.observed.phase
                ));
            }
        }
        None
    }
}
