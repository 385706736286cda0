//! Selects the nodes of the pods whose claims are bound only once that node is known (`WaitForFirstConsumer`).
//!
//! The scheduler runs on a cache of its own, so nothing is placed. The bindings then keep each pod on the selected node.

use std::sync::Arc;

use gantry_model::claim_volumes::resource_of;
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::resource::ResourceKey;
use gantry_model::{NodeId, Timestamp};
use gantry_scheduler::{Request, SchedulerCache};
use gantry_state::State;

use crate::scheduling_gates;
use crate::storage::pod_claims;
use crate::storage::volumes::{self, ServiceRevision};

/// Returns the nodes on which all of a pod's claims can get volumes, each with the number of those volumes that exist already.
pub type VolumeOffers<'a> = dyn Fn(&[ResourceKey]) -> Vec<(NodeId, usize)> + 'a;

/// Returns, for each pod that fits on a node with offers, the claims that wait for it and that node.
#[must_use]
pub fn select_nodes(state: &State, now: Timestamp, offers: &VolumeOffers<'_>) -> Vec<(Vec<ResourceKey>, NodeId)> {
    let mut decided = Vec::new();
    let mut undecided = Vec::new();
    let mut awaiting = Vec::new();
    for service in state.services().filter(|service| has_claims(service)) {
        let pending = state.replicas_of(service.id);
        for replica in pending.filter(|replica| replica.is_active() && replica.node.is_none()) {
            let Some((mut request, claims)) = request_of(state, service, replica) else {
                continue;
            };
            if claims.is_empty() {
                decided.push(request);
            } else if accept_offers(&mut request, &offers(&claims)) {
                undecided.push(request);
                awaiting.push(claims);
            }
        }
    }
    if undecided.is_empty() {
        return Vec::new();
    }
    let mut cache = SchedulerCache::from_state(state);
    // These are about to take their nodes, which the affinities and requests of the others must respect.
    cache.place(&decided, now);
    let decisions = awaiting.into_iter().zip(cache.place(&undecided, now));
    decisions
        .filter_map(|(claims, decision)| Some((claims, decision.result.ok()?.node)))
        .collect()
}

/// Whether the pods of a service use claims, including those of ephemeral volumes.
fn has_claims(service: &Service) -> bool {
    service.spec.claimed_volumes(Slot::Index(1)).next().is_some() || service.spec.has_ephemeral_volumes()
}

/// Returns the request of a pod and the claims that wait for it; `None` if a gate or another claim keeps it from being placed.
fn request_of(state: &State, service: &Service, replica: &Replica) -> Option<(Request, Vec<ResourceKey>)> {
    let spec = &*state.effective_spec(replica)?;
    if scheduling_gates::explain(spec, replica.metadata()).is_some() {
        return None;
    }
    let slot = replica.slot;
    let mut claims = Vec::new();
    for volume in spec.replica_volumes(replica.id, slot) {
        let key = resource_of(&volume).filter(|key| pod_claims::deletion_gate(state, key).is_none())?;
        match state.static_claim(&volume) {
            Some(claim) if claim.awaits_consumer => claims.push(key),
            Some(claim) if claim.source.is_none() && claim.nodes.is_empty() => return None,
            Some(_) | None => {}
        }
    }
    claims.sort();
    claims.dedup();
    let (volumes_on, mut demand) = volumes::demand(state, ServiceRevision::new(service, spec), slot, None);
    pod_claims::restrict(state, spec, replica, &mut demand);
    let request = Request {
        replica: replica.id,
        service: service.id,
        namespace: replica.namespace.clone(),
        service_name: replica.service_name.clone(),
        slot,
        revision: replica.revision,
        spec: Arc::new(spec.clone()),
        node: match slot {
            Slot::Node(node) => Some(node),
            Slot::Index(_) => replica.metadata().changes.node,
        },
        avoid: Vec::new(),
        volumes_on,
        volumes: demand,
        prepared_on: None,
        may_preempt: false,
    };
    Some((request, claims))
}

/// Restricts a request to the nodes with offers, and prefers those with existing volumes. Returns whether any node is left.
fn accept_offers(request: &mut Request, offers: &[(NodeId, usize)]) -> bool {
    let mut nodes: Vec<NodeId> = offers.iter().map(|(node, _)| *node).collect();
    if let Some(allowed) = &request.volumes.nodes {
        nodes.retain(|node| allowed.contains(node));
    }
    let with_volumes = offers.iter().filter(|(_, existing)| *existing > 0);
    if request.volumes_on.is_empty() && with_volumes.clone().count() < offers.len() {
        request.volumes_on = with_volumes.map(|(node, _)| *node).collect();
    }
    !request.volumes.nodes.insert(nodes).is_empty()
}
