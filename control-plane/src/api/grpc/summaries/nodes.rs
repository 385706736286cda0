//! Nodes, and how the reservations of services are packed on them.

use std::cmp::Reverse;

use gantry_auth::Scope;
use gantry_auth::resource::{NODES, REPLICAS, SERVICES};
use gantry_auth::verb::WATCH;
use gantry_model::ApiError;
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_proto::Convert;
use gantry_proto::api::{self, ComputeAmount, NodeDetail, NodeSummaries, NodeSummary, ServiceShare};
use gantry_state::State;

use super::reader::{Namespaces, Reader};
use super::status::{Status, add_amount, problems_first, reservation, tally};
use super::volumes;
use super::window::{Window, count};
use crate::api::grpc::resources::views;
use crate::context::lookup;
use crate::operations::conditions;

/// The number of services that are named for each node of a list, and for a single node.
const SHARES_IN_LIST_MAX: usize = 8;
const SHARES_IN_DETAIL_MAX: usize = 100;

pub fn list(reader: &Reader<'_>, request: &api::NodesRequest) -> Result<NodeSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let namespaces = reader.namespaces(&[SERVICES, REPLICAS], "");
    let mut rows: Vec<_> = state.nodes().map(|node| (node, Status::of_node(state, node))).collect();
    let counts = tally(rows.iter().map(|(_, status)| status.condition));
    rows.retain(|(node, status)| window.admits(status.condition, || searched(node, status)));
    rows.sort_unstable_by_key(|&(node, ref status)| (problems_first(status.condition), node.name.as_str()));
    let (nodes, total) = window.page(rows, |(node, _)| summary(state, node, &namespaces, SHARES_IN_LIST_MAX));
    Ok(NodeSummaries {
        freshness: None,
        nodes,
        total,
        counts: Some(counts),
        is_partial: namespaces.is_partial(),
    })
}

pub fn detail(reader: &Reader<'_>, request: &api::NodeDetailRequest) -> Result<NodeDetail, ApiError> {
    let node = lookup::node(reader.state, &request.node)?;
    let namespaces = reader.namespaces(&[SERVICES, REPLICAS], "");
    let (volumes, volumes_total) = volumes::on_node(reader, node.id);
    let mut message: api::Node = node.to_proto();
    if !reader.may(WATCH, NODES, Scope::Cluster) {
        views::redact(&mut message);
    }
    Ok(NodeDetail {
        freshness: None,
        summary: Some(summary(reader.state, node, &namespaces, SHARES_IN_DETAIL_MAX)),
        node: Some(message),
        volumes,
        volumes_total,
        is_partial: namespaces.is_partial(),
    })
}

/// Returns what replicas may reserve on a node.
pub const fn capacity(node: &Node) -> ComputeAmount {
    ComputeAmount {
        cpu_millis: node.facts.cpu.0,
        memory_bytes: node.facts.memory.0,
    }
}

fn searched(node: &Node, status: &Status<'_>) -> String {
    let mut text = format!("{} {} {}", node.name, node.address, status.label);
    for (key, value) in &node.labels {
        text.extend([" ", key.as_str(), "=", value.as_str()]);
    }
    text
}

fn summary(state: &State, node: &Node, namespaces: &Namespaces, shares_max: usize) -> NodeSummary {
    let is_counted = |replica: &&Replica| replica.holds_resources() && namespaces.contains(replica.namespace.as_str());
    let mut replicas: Vec<&Replica> = state.replicas_on(node.id).filter(is_counted).collect();
    replicas.sort_unstable_by_key(|replica| replica.service);
    let by_service = replicas.chunk_by(|left, right| left.service == right.service);
    let mut shares: Vec<(&[&Replica], ComputeAmount)> = by_service.map(|own| (own, reserved_by(state, own))).collect();
    let mut reserved = ComputeAmount::default();
    let total = capacity(node);
    for (_, amount) in &shares {
        add_amount(&mut reserved, *amount, 1);
    }
    shares.sort_by_key(|(own, amount)| Reverse((dominant_share(*amount, total), own.len())));
    let largest = shares.iter().take(shares_max).filter_map(|(own, amount)| {
        Some(ServiceShare {
            namespace: own.first()?.namespace.to_string(),
            service: own.first()?.service_name.to_string(),
            replicas: count(own.len()),
            reserved: Some(*amount),
        })
    });
    NodeSummary {
        id: node.id.to_string(),
        name: node.name.clone(),
        address: node.address.clone(),
        status: Some(Status::of_node(state, node).message()),
        availability: node.availability.to_proto(),
        conditions: match node.status {
            NodeStatus::Ready => node.facts.conditions.iter().map(conditions::describe).collect(),
            NodeStatus::Down => Vec::new(),
        },
        runs_server: node.facts.runs_server,
        version: node.facts.version.clone(),
        capacity: Some(total),
        reserved: Some(reserved),
        replicas: count(replicas.len()),
        services: largest.collect(),
        services_total: count(shares.len()),
    }
}

/// Adds up the reservations of replicas.
fn reserved_by(state: &State, replicas: &[&Replica]) -> ComputeAmount {
    let mut sum = ComputeAmount::default();
    for spec in replicas.iter().filter_map(|replica| state.effective_spec(replica)) {
        add_amount(&mut sum, reservation(&spec), 1);
    }
    sum
}

/// Returns a number that is proportional to the larger of the fractions of the node's CPU and memory.
fn dominant_share(amount: ComputeAmount, capacity: ComputeAmount) -> u128 {
    let cpu = u128::from(amount.cpu_millis) * u128::from(capacity.memory_bytes);
    cpu.max(u128::from(amount.memory_bytes) * u128::from(capacity.cpu_millis))
}
