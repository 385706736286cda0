//! Computes how nodes divide and compare the traffic of two revisions, for a canary or a trial.

use std::collections::BTreeSet;

use gantry_model::assignment::{Endpoint, TrafficSplit};
use gantry_model::object::{Replica, Rollout, Service};
use gantry_model::trial::TrialStep;
use gantry_model::{NodeId, ReplicaId};
use gantry_reconcile::canary_percent;
use gantry_state::{Frontend, State};

/// Returns the split of a canary without a trial, as nodes of cluster version 15 know it.
pub(super) fn of_canary(state: &State, service: &Service) -> Option<TrafficSplit> {
    let rollout = service.rollout.as_deref().filter(|rollout| rollout.trial.is_none())?;
    split(state, service, rollout)
}

/// Returns the split of a rollout with a trial. A frontend that selects several services observes the trial of one at a time, preferably
/// one whose rollout waits for the verdict.
pub(super) fn of_trial(state: &State, frontend: Frontend<'_>) -> Option<Box<TrafficSplit>> {
    let of_service = |service: &Service| {
        let rollout = service.rollout.as_deref().filter(|rollout| rollout.trial.is_some())?;
        split(state, service, rollout).map(Box::new)
    };
    if let Some(owner) = frontend.owner() {
        return of_service(owner);
    }
    let is_observed = |service: &&Service| {
        let trial = service.rollout.as_deref().and_then(Rollout::running_trial);
        trial.is_some_and(|trial| trial.is_in_place)
    };
    let is_ignored = |service: &&Service| service.spec.update.limits().is_some_and(|limits| !limits.obeys_trial);
    let observed = state.services_behind(frontend).into_iter().filter(is_observed);
    let mut split = of_service(observed.min_by_key(is_ignored)?)?;
    // The percentage of a canary refers to the service's own frontend.
    split.percent = 0;
    Some(split)
}

/// The share of a canary is the percentage of its current step, even if rounding up to one replica gives it a larger share of replicas.
fn split(state: &State, service: &Service, rollout: &Rollout) -> Option<TrafficSplit> {
    let trial = rollout.running_trial().filter(|_| service.suspension.is_none());
    let trial = trial.map(|trial| TrialStep {
        service: service.id,
        is_in_place: trial.is_in_place,
        revision: rollout.to,
        attempt: trial.attempt,
        share_ppm: trial.share_ppm,
    });
    let percent = canary_percent(service);
    if trial.is_none() && percent.is_none() {
        return None;
    }
    let mut held: Vec<Endpoint> = served_held(state, service).filter_map(endpoint_of).collect();
    held.sort_unstable();
    let of_new = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_endpoint() && replica.revision == rollout.to);
    let mut replicas: Vec<_> = of_new.map(|replica| replica.id).collect();
    replicas.extend(held.iter().map(|endpoint| endpoint.replica));
    replicas.sort_unstable();
    let beside = trial.filter(|step| !step.is_in_place);
    Some(TrafficSplit {
        percent: percent.unwrap_or(0),
        replicas,
        held,
        neighbors: beside.map_or_else(Vec::new, |_| neighbors(state, service)),
        trial,
    })
}

/// Iterates over the held replicas that get traffic: those of a trial with a share, and that of a canary after it.
pub(super) fn served_held<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Replica> {
    let has_share = service
        .rollout
        .as_deref()
        .is_some_and(|rollout| match rollout.trial_beside() {
            Some(trial) if trial.keeps_old_revision() => rollout.is_running() && trial.share_ppm > 0,
            Some(_) => canary_percent(service).is_some(),
            None => false,
        });
    has_share.then(|| ready_held(state, service)).into_iter().flatten()
}

/// Iterates over the held replicas of the current revision that could take requests.
pub fn ready_held<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Replica> {
    state.replicas_of(service.id).filter(|replica| {
        replica.held
            && replica.revision == service.revision
            && replica.is_ready()
            && replica.node.is_some_and(|node| state.is_ready(node))
    })
}

fn endpoint_of(replica: &Replica) -> Option<Endpoint> {
    Some(Endpoint {
        replica: replica.id,
        node: replica.node?,
        address: replica.address?,
        slot: replica.slot,
        earlier_ports: None,
    })
}

/// Returns the endpoints on the nodes of the held replicas, in order.
fn neighbors(state: &State, service: &Service) -> Vec<ReplicaId> {
    let held = state
        .replicas_of(service.id)
        .filter(|replica| replica.held && replica.is_active());
    let nodes: BTreeSet<NodeId> = held.filter_map(|replica| replica.node).collect();
    let beside = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_endpoint() && replica.node.is_some_and(|node| nodes.contains(&node)));
    let mut neighbors: Vec<ReplicaId> = beside.map(|replica| replica.id).collect();
    neighbors.sort_unstable();
    neighbors
}
