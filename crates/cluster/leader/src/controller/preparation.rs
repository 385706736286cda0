//! Chooses the nodes that prepare images: those of future successors, and those on which a replica is about to preempt others.
//!
//! **Invariant:** no serving replica is preempted before its node has the images of the replica that takes its place.
//! Out of scope: which successors need a preparation, and when it ends (`reconcile`).

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::event::EventKind;
use gantry_model::object::{Preparation, PreparationState, Replica};
use gantry_model::{NodeId, ObjectRef, ReplicaId};
use gantry_scheduler::{Preemption, Request, SchedulerCache, Tenant};
use gantry_state::{Change, NewEvent, Object, Op, State, Transaction};

/// Stores where the successors are expected to run. A slot for which the transaction places one of `unscheduled` needs no prediction.
pub(super) fn predict(
    state: &State,
    cache: &mut SchedulerCache,
    mut successors: Vec<Request>,
    unscheduled: &[Request],
    transaction: &mut Transaction,
) {
    if successors.is_empty() {
        return;
    }
    let assigned: BTreeSet<ReplicaId> = transaction.ops.iter().filter_map(assigned_replica).collect();
    let placed = unscheduled.iter().filter(|request| assigned.contains(&request.replica));
    let filled: BTreeSet<_> = placed.map(|request| (request.service, request.slot)).collect();
    successors.retain(|request| !filled.contains(&(request.service, request.slot)));
    let nodes = cache.predict(&successors, transaction.at);
    for (request, predicted) in successors.iter().zip(nodes) {
        // The reconciler would ask again at once for a node that accepts no new replicas.
        let predicted = predicted.filter(|id| {
            state
                .node(*id)
                .is_some_and(|node| node.is_schedulable_for(&request.spec.placement))
        });
        if let Some(node) = predicted.or_else(|| state.replica(request.replica)?.node) {
            let mut preparation = Preparation {
                is_fallback: predicted.is_none(),
                ..preparation_on(node, request)
            };
            // A replica can be left on a node that its namespace has lost, but brings no further images there.
            let tenant = Tenant::of(state, &request.namespace);
            if state.node(node).is_some_and(|node| !tenant.may_use(node)) {
                preparation.images.clear();
            }
            store(state, request.replica, preparation, transaction);
        }
    }
}

fn assigned_replica(op: &Op) -> Option<ReplicaId> {
    let Op::Assign { replica, .. } = op else { return None };
    Some(*replica)
}

/// Returns whether a preemption has to wait for images, and if so asks its node to prepare them.
pub(super) fn delay_preemption(
    state: &State,
    request: &Request,
    preemption: &Preemption,
    transaction: &mut Transaction,
) -> bool {
    let mut victims = preemption.victims.iter().filter_map(|id| state.replica(*id));
    let preparation = preparation_on(preemption.node, request);
    let waits = victims.any(Replica::is_endpoint) && state.is_preparing(&request.namespace, &preparation);
    if waits {
        store(state, request.replica, preparation, transaction);
    }
    waits
}

fn preparation_on(node: NodeId, request: &Request) -> Preparation {
    let images = request.spec.images();
    Preparation {
        node,
        is_fallback: false,
        revision: request.revision,
        images: images
            .filter_map(|(image, digest)| Some((digest.clone()?, image.clone())))
            .collect(),
    }
}

fn store(state: &State, replica: ReplicaId, preparation: Preparation, transaction: &mut Transaction) {
    if state.replica(replica).and_then(Replica::preparation) != Some(&preparation) {
        let preparation = Some(Box::new(preparation));
        transaction.ops.push(Op::Prepare { replica, preparation });
    }
}

/// Returns an event for each service and image whose state on a node has changed. Mere progress has none.
pub(super) fn events(state: &State, change: &Change) -> Vec<Op> {
    let (Some(Object::Node(before)), Some(Object::Node(after))) = (change.before.as_deref(), change.after.as_deref())
    else {
        return Vec::new();
    };
    if before.facts.prepared_images == after.facts.prepared_images {
        return Vec::new();
    }
    let mut events = BTreeMap::new();
    for replica in state.replicas_prepared_on(after.id) {
        for digest in replica
            .preparation()
            .into_iter()
            .flat_map(|preparation| preparation.images.keys())
        {
            let earlier = before
                .prepared_image(&replica.namespace, digest)
                .map(|report| report.state);
            if let Some(report) = after.prepared_image(&replica.namespace, digest)
                && earlier != Some(report.state)
                && !report.message.is_empty()
            {
                let service = ObjectRef::service(&replica.namespace, &replica.service_name);
                let message = format!("node {}: {}", after.name, report.message);
                events.insert(
                    (replica.service, digest),
                    NewEvent::new(service, event_kind(report.state), message),
                );
            }
        }
    }
    events.into_values().map(Op::Record).collect()
}

const fn event_kind(state: PreparationState) -> EventKind {
    match state {
        PreparationState::Fetching => EventKind::Pulling,
        PreparationState::Ready => EventKind::Pulled,
        PreparationState::Failed => EventKind::PullFailed,
    }
}

#[cfg(test)]
mod tests;
