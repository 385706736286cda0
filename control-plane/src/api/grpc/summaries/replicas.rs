//! The replicas of one service or node, as a list or by slot.

use gantry_auth::resource::REPLICAS;
use gantry_model::object::{Replica, ReplicaStatus, Service};
use gantry_model::phase::Desired;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{self, ReplicaSummaries, ReplicaSummary, SlotSummary};
use gantry_reconcile::replica_name;
use gantry_state::State;

use super::reader::Reader;
use super::services;
use super::status::{Status, problems_first};
use super::window::Window;
use crate::context::lookup;

pub fn list(reader: &Reader<'_>, request: &api::ReplicasRequest) -> Result<ReplicaSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let mut replicas: Vec<&Replica> = match (request.service.as_str(), request.node.as_str()) {
        ("", node) if !node.is_empty() => state.replicas_on(lookup::node(state, node)?.id).collect(),
        (service, "") if !service.is_empty() => {
            let service = services::named(state, &request.namespace, service)?;
            state.replicas_of(service.id).collect()
        }
        _ => {
            let reason = "must have either a service or a node";
            return Err(ApiError::invalid("request", reason));
        }
    };
    let namespaces = reader.namespaces(&[REPLICAS], &request.namespace);
    replicas.retain(|replica| namespaces.contains(replica.namespace.as_str()));
    sort(&mut replicas);
    let mut rows = Vec::new();
    for (position, &replica) in replicas.iter().enumerate() {
        let has_successor = replicas
            .get(position + 1)
            .is_some_and(|next| is_same_slot(&replica, next));
        let is_history = replica.observed.phase.is_terminal() && (has_successor || replica.desired != Desired::Run);
        let status = Status::of_replica(state, replica);
        if (request.include_ended || !is_history) && admits(state, &window, replica, &status) {
            rows.push((replica, status.condition));
        }
    }
    rows.sort_by_key(|(_, condition)| problems_first(*condition));
    let (replicas, total) = window.page(rows, |(replica, _)| summary(state, replica));
    Ok(ReplicaSummaries {
        freshness: None,
        replicas,
        total,
    })
}

/// Returns the slots inside the window, and the number of those that have a matching replica.
pub fn slots(state: &State, service: &Service, window: &Window) -> (Vec<SlotSummary>, u32) {
    let mut replicas: Vec<&Replica> = state.replicas_of(service.id).collect();
    sort(&mut replicas);
    let matches = |replica: &&Replica| admits(state, window, replica, &Status::of_replica(state, replica));
    let rows = replicas.chunk_by(is_same_slot).filter(|slot| slot.iter().any(matches));
    window.page(rows.collect(), |slot: &[&Replica]| SlotSummary {
        name: slot.first().map(|first| replica_name(state, first)).unwrap_or_default(),
        replicas: slot.iter().map(|replica| summary(state, replica)).collect(),
    })
}

pub fn receives_traffic(state: &State, replica: &Replica) -> bool {
    replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node))
}

fn sort(replicas: &mut [&Replica]) {
    replicas.sort_unstable_by_key(|&replica| {
        (
            &replica.namespace,
            &replica.service_name,
            replica.slot,
            replica.created_at,
            replica.id,
        )
    });
}

fn is_same_slot(left: &&Replica, right: &&Replica) -> bool {
    (left.service, left.slot) == (right.service, right.slot)
}

fn admits(state: &State, window: &Window, replica: &Replica, status: &Status<'_>) -> bool {
    window.admits(status.condition, || {
        let name = replica_name(state, replica);
        let node = node_name(state, replica);
        format!("{}/{name} {} {node} {}", replica.namespace, replica.id, status.label)
    })
}

fn node_name<'a>(state: &'a State, replica: &Replica) -> &'a str {
    let node = replica.node.and_then(|node| state.node(node));
    node.map_or("", |node| node.name.as_str())
}

fn summary(state: &State, replica: &Replica) -> ReplicaSummary {
    let observed = &replica.observed;
    let spec = state.effective_spec(replica);
    let template = spec
        .as_deref()
        .map(|spec| &spec.template)
        .filter(|template| template.all().count() > 1);
    let containers = template.into_iter().flat_map(|template| template.all());
    let stopping_at = replica.desired_since.get().filter(|_| replica.desired != Desired::Run);
    let ended_at = observed.phase.is_terminal().then_some(observed.at);
    // A restart in place moves the start time, and the removal of an ended replica moves the time of the request.
    let started_at = observed
        .started_at
        .get()
        .into_iter()
        .chain(observed.ready_since.get())
        .min();
    let stopping_at = stopping_at.filter(|at| ended_at.is_none_or(|ended| *at <= ended));
    let is_unreachable = replica.node.is_some_and(|node| !state.is_ready(node));
    ReplicaSummary {
        id: replica.id.to_string(),
        namespace: replica.namespace.to_string(),
        service: replica.service_name.to_string(),
        name: replica_name(state, replica),
        revision: replica.revision,
        node: node_name(state, replica).to_string(),
        address: replica.address.map(|address| address.to_string()).unwrap_or_default(),
        status: Some(Status::of_replica(state, replica).message()),
        phase: observed.phase.to_proto(),
        ready: receives_traffic(state, replica),
        restarts: observed.total_restarts(),
        is_restarting: matches!(replica.status(is_unreachable), ReplicaStatus::Restarting(_)),
        containers: containers.map(|container| container.name.to_string()).collect(),
        created_at_ms: replica.created_at.millis(),
        started_at_ms: started_at.map(Timestamp::millis),
        ready_at_ms: observed.ready_since.get().map(Timestamp::millis),
        stopping_at_ms: stopping_at.map(Timestamp::millis),
        ended_at_ms: ended_at.map(|at| at.max(replica.created_at).millis()),
    }
}
