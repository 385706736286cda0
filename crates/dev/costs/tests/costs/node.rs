//! What a node does with its assignments: it decodes them, plans its network, and routes requests.

use std::sync::Arc;

use gantry_ingress::SnapshotDelta;
use gantry_model::assignment::{Assignment, FrontendAssignment};
use gantry_model::spec::{IngressRule, PlainRequest};
use gantry_netplan::{NodeNetwork, diff, render_commands, render_nft};
use gantry_proto::internal::Assignments;
use prost::Message;
use serde_json::{from_value, json};

use crate::budgets::Table;
use crate::meter::Cost;

pub fn measure(table: &mut Table, assignments: &[Assignment]) {
    transfer(table, assignments);
    plan_network(table, assignments);
    route_requests(table, assignments);
}

/// The leader encodes an assignment once for all nodes; this is the cost of that one time.
fn transfer(table: &mut Table, assignments: &[Assignment]) {
    let encode = || {
        let mut message = Assignments::default();
        assignments.iter().for_each(|assignment| message.put(assignment, 1));
        message.encode_to_vec()
    };
    let decode = |bytes: &[u8]| {
        let message = Assignments::decode(bytes).expect("decode the message");
        message.decode_put().expect("decode the assignments").len()
    };
    // The first use loads the schema.
    let bytes = encode();
    assert_eq!(decode(&bytes), assignments.len());
    table.add("Encode a node's assignments", Cost::of(encode).1);
    table.add("Decode a node's assignments", Cost::of(|| decode(&bytes)).1);
}

fn plan_network(table: &mut Table, assignments: &[Assignment]) {
    let network = network_of(assignments);
    let (_, cost) = Cost::of(|| render_nft(&network.plan(), "gantry"));
    table.add("Plan a node's network", cost);

    let mut smaller = frontends(assignments).next().expect("the node has frontends").clone();
    smaller.endpoints.pop();
    let mut before = network.clone();
    before.add_service(smaller);
    table.add("Plan one more endpoint", replan(&before, &network));

    let local = *network.replicas.keys().next().expect("the node has replicas");
    let mut before = network.clone();
    before.replicas.remove(&local);
    table.add("Plan one more local replica", replan(&before, &network));
}

fn replan(before: &NodeNetwork, after: &NodeNetwork) -> Cost {
    let plan = before.plan();
    let (is_empty, cost) = Cost::of(|| {
        let change = diff(&plan, &after.plan_after(before, &plan));
        std::hint::black_box(render_commands(&change.commands, "gantry"));
        change.is_empty()
    });
    assert!(!is_empty);
    cost
}

fn network_of(assignments: &[Assignment]) -> NodeNetwork {
    let node = assignments.iter().find_map(|assignment| match assignment {
        Assignment::Node(node) => Some(node),
        _ => None,
    });
    let mut network = NodeNetwork::new(node.expect("a full set describes its node"));
    for assignment in assignments {
        match assignment {
            Assignment::Peer(peer) => network.add_peer(peer),
            Assignment::Frontend(frontend) => network.add_service(Arc::clone(frontend)),
            Assignment::Replica(replica) => network.add_replica(replica),
            Assignment::Node(_) | Assignment::Data(_) | Assignment::Route(_) | Assignment::Gateway(_) => {}
        }
    }
    network
}

fn route_requests(table: &mut Table, assignments: &[Assignment]) {
    let host = |frontend: &FrontendAssignment| format!("{}.{}.example.com", frontend.name, frontend.namespace);
    let publish = |frontend: &FrontendAssignment| {
        let pattern = host(frontend).parse().expect("a host");
        let rule = IngressRule::new(pattern, "/api".parse().expect("a path"), Some(8080));
        Arc::new(FrontendAssignment {
            ingress: Some(from_value(json!({ "rules": [rule] })).expect("ingress rules")),
            ..frontend.clone()
        })
    };
    let published: Vec<_> = frontends(assignments).map(publish).collect();
    let delta = |frontends: &[Arc<FrontendAssignment>]| SnapshotDelta {
        frontends: frontends.to_vec(),
        ..SnapshotDelta::default()
    };
    let (routes, cost) = Cost::of(|| gantry_ingress::Table::default().updated(delta(&published)));
    table.add("Build a node's ingress table", cost);
    let request = |frontend: &Arc<FrontendAssignment>| PlainRequest {
        host: host(frontend),
        path: "/api/orders".to_string(),
        ..PlainRequest::default()
    };
    let requests: Vec<_> = published.iter().map(request).collect();
    let (are_found, cost) = Cost::of(|| requests.iter().all(|request| routes.winner(request).is_some()));
    assert!(are_found);
    table.add("Look up each of its routes", cost);
}

fn frontends(assignments: &[Assignment]) -> impl Iterator<Item = &FrontendAssignment> {
    assignments.iter().filter_map(|assignment| match assignment {
        Assignment::Frontend(frontend) => Some(frontend.as_ref()),
        _ => None,
    })
}
