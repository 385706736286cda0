//! The desired, reported and actual states eventually agree.

use std::collections::BTreeSet;

use gantry_model::object::Replica;
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::LabelSelector;
use gantry_model::{ReplicaId, ServiceId};
use gantry_state::Backend;

use super::Checker;
use crate::world::node::Node;

impl Checker {
    /// Returns the replicas that a frontend should route to, without using the state's label index.
    fn endpoints_of(&self, frontend: ServiceId) -> BTreeSet<ReplicaId> {
        let found = self.state.frontend(frontend);
        let Some((Backend::Selector(selector), namespace)) = found.map(|found| (found.backend, found.namespace)) else {
            let ready = self.state.replicas_of(frontend).filter(|replica| replica.is_endpoint());
            let is_served =
                |replica: &&Replica| replica.observed.member().is_none() || self.database.primary() == Some(replica.id);
            return ready.filter(is_served).map(|replica| replica.id).collect();
        };
        let selector = LabelSelector::from_map(selector);
        let is_selected = |replica: &&Replica| {
            replica.is_endpoint()
                && replica.namespace == *namespace
                && selector.selects(&replica.service_name, &self.state.replica_labels(replica))
        };
        self.state
            .replicas()
            .filter(is_selected)
            .map(|replica| replica.id)
            .collect()
    }

    /// Describes the first difference between the stored and the actual state.
    pub(crate) fn divergence(&self, nodes: &[Node]) -> Option<String> {
        for node in nodes.iter().filter(|node| !node.removed && node.incarnation > 0) {
            for id in node.running() {
                let desired = self
                    .state
                    .replica(id)
                    .is_some_and(|replica| replica.desired == Desired::Run && replica.node == Some(node.id));
                if !desired {
                    let worker = node.agent.as_ref().map(|agent| agent.describe(id));
                    return Some(format!(
                        "{id} is running on node {} but is not desired there; worker: {worker:?}",
                        node.number
                    ));
                }
            }
            for (service, endpoints) in &node.routes {
                if *endpoints != self.endpoints_of(*service) {
                    return Some(format!(
                        "node {} routes frontend {service} to {endpoints:?}",
                        node.number
                    ));
                }
            }
        }
        let lingers = |replica: &&Replica| replica.desired > Desired::Run && replica.holds_resources();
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
        self.find_leftover_network()
            .or_else(|| self.find_leftover_attachment(nodes))
    }
}
