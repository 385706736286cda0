//! What-if queries: how many more replicas fit, and the impact of removing nodes.
//!
//! All queries, unlike the assumptions, leave the cache as it was.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::explain::Explanation;
use gantry_model::object::{Node, Replica, Slot};
use gantry_model::phase::Desired;
use gantry_model::{NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::State;

use crate::SchedulerCache;
use crate::node_usage::Occupancy;
use crate::request::Request;

/// How many more replicas of a service fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Headroom {
    /// The number of additional replicas.
    pub more: u32,
    /// Why one more does not fit. `None` if the search limit was reached first.
    pub limit: Option<Explanation>,
}

/// The effect of removing nodes on one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRemovalImpact {
    /// The service.
    pub service: ServiceId,
    /// Replicas that would be rescheduled.
    pub moved: u32,
    /// Replicas that would be unschedulable.
    pub unschedulable: u32,
    /// Rescheduled replicas that would lose their volume data.
    pub losing_volumes: u32,
    /// Why replicas would be unschedulable.
    pub why: Option<Explanation>,
}

impl NodeRemovalImpact {
    const fn none(service: ServiceId) -> Self {
        Self {
            service,
            moved: 0,
            unschedulable: 0,
            losing_volumes: 0,
            why: None,
        }
    }
}

/// Explains why a replica pinned to its volumes cannot move.
fn pinned_explanation() -> Explanation {
    Explanation {
        summary: "it is pinned to the node that has its volume data".to_string(),
        hint: "set 'x-gantry: {placement: {volumes: prefer}}' to let it run elsewhere without its data".to_string(),
        ..Explanation::default()
    }
}

impl SchedulerCache {
    /// Counts how many more replicas like this one fit, up to `max`.
    #[must_use]
    pub fn headroom(&self, like: &Request, max: u32, now: Timestamp) -> Headroom {
        let mut what_if = self.clone();
        let ids = (0..u64::MAX).rev().map(ReplicaId);
        let unused = ids.filter(|id| self.allocations.get(*id).is_none());
        let requests: Vec<Request> = (1..=max)
            .zip(unused)
            .map(|(number, replica)| Request {
                replica,
                slot: Slot::Index(number),
                ..like.clone()
            })
            .collect();
        let decisions = what_if.place(&requests, now);
        let more = decisions.iter().filter(|decision| decision.result.is_ok()).count();
        Headroom {
            more: u32::try_from(more).unwrap_or(u32::MAX),
            limit: decisions.into_iter().find_map(|decision| decision.result.err()),
        }
    }

    /// Returns the nodes that the successors of placed replicas would get if those were replaced one by one. Each request has the ID of
    /// the replica that it replaces. Unlike the other queries, it does not copy the cache, because every rollout asks.
    pub fn predict(&mut self, successors: &[Request], now: Timestamp) -> Vec<Option<NodeId>> {
        let mut replaced = Vec::new();
        let mut nodes = Vec::new();
        for request in successors {
            let labels = self.own_labels.remove(&(request.service, request.replica));
            replaced.push((request, self.allocations.get(request.replica), labels));
            self.remove_replica(request.replica);
            let decision = self.place(std::slice::from_ref(request), now).pop();
            nodes.push(
                decision
                    .and_then(|decision| decision.result.ok())
                    .map(|binding| binding.node),
            );
        }
        // In reverse, because a successor may have taken the address or the port of an earlier replica.
        for (request, allocation, labels) in replaced.into_iter().rev() {
            self.remove_replica(request.replica);
            if let Some(allocation) = allocation {
                self.hold(request.replica, allocation);
            }
            if let Some(labels) = labels {
                self.own_labels.insert((request.service, request.replica), labels);
            }
        }
        nodes
    }

    /// Simulates removing these nodes and returns the impact per service. Global replicas are ignored.
    #[must_use]
    pub fn simulate_node_removal(&self, state: &State, nodes: &[NodeId], now: Timestamp) -> Vec<NodeRemovalImpact> {
        let mut what_if = self.clone();
        let removed: BTreeSet<NodeId> = nodes.iter().copied().collect();
        let mut requests = Vec::new();
        let mut impacts: BTreeMap<ServiceId, NodeRemovalImpact> = BTreeMap::new();
        for replica in removed.iter().flat_map(|node| state.replicas_on(*node)) {
            let runs = replica.desired == Desired::Run && replica.holds_resources();
            if let Some(request) = what_if.reschedule_request(replica).filter(|_| runs) {
                if request.spec.is_pinned() || state.is_pinned_by_file(replica) {
                    let impact = impacts
                        .entry(replica.service)
                        .or_insert_with(|| NodeRemovalImpact::none(replica.service));
                    impact.unschedulable += 1;
                    impact.why.get_or_insert_with(pinned_explanation);
                } else {
                    requests.push(request);
                }
            }
            what_if.remove_replica(replica.id);
        }
        for node in &removed {
            what_if.nodes.set_record(*node, None);
        }
        let services: BTreeMap<ReplicaId, (ServiceId, bool)> = requests
            .iter()
            .map(|request| (request.replica, (request.service, request.spec.has_local_data())))
            .collect();
        for decision in what_if.place(&requests, now) {
            let Some(&(service, has_files)) = services.get(&decision.replica) else {
                continue;
            };
            let impact = impacts
                .entry(service)
                .or_insert_with(|| NodeRemovalImpact::none(service));
            match decision.result {
                Ok(_) => {
                    impact.moved += 1;
                    impact.losing_volumes += u32::from(has_files);
                }
                Err(why) => {
                    impact.unschedulable += 1;
                    impact.why.get_or_insert(why);
                }
            }
        }
        impacts.into_values().collect()
    }

    /// Adds a hypothetical node to a copy of the cache, or takes it out again.
    pub fn assume_node(&mut self, id: NodeId, node: Option<Node>) {
        self.nodes.set_record(id, node);
    }

    /// Frees the resources of the terminating replicas in a copy of the cache.
    pub fn assume_terminated(&mut self) {
        let terminating = self.allocations.iter().filter(|(_, held)| held.holds && !held.wanted);
        for replica in Vec::from_iter(terminating.map(|(replica, _)| replica)) {
            self.remove_replica(replica);
        }
    }

    /// Whether the node has more than global replicas.
    #[must_use]
    pub fn is_in_use(&self, node: NodeId) -> bool {
        let number = self.nodes.number(node);
        number.is_some_and(|number| self.nodes.hot()[number as usize].occupancy != Occupancy::Empty)
    }

    /// Builds the request that would reschedule a placed replica.
    pub(crate) fn reschedule_request(&self, replica: &Replica) -> Option<Request> {
        // It is the successor that would be placed, without the changes of this replica.
        let Replica { service, revision, .. } = *replica;
        let spec = self.spec_of(service, revision)?;
        matches!(replica.slot, Slot::Index(_)).then(|| Request {
            replica: replica.id,
            service: replica.service,
            namespace: replica.namespace.clone(),
            service_name: replica.service_name.clone(),
            slot: replica.slot,
            revision: replica.revision,
            spec,
            node: None,
            avoid: Vec::new(),
            volumes_on: Vec::new(),
            volumes: Default::default(),
            prepared_on: None,
            may_preempt: false,
        })
    }
}
