//! How many nodes the cluster needs, with the current and with the recommended reservations.

use std::sync::Arc;

use gantry_leader::advice::Recommendation;
use gantry_model::object::{NodeStatus, RevisionRecord, Service};
use gantry_model::{Timestamp, plural};
use gantry_proto::api::NodeAdvice;
use gantry_scheduler::{NodesNeeded, StayReason, nodes_needed};
use gantry_state::{Object, Op, State, Transaction};

/// Counts the nodes that a consolidation with the cluster's headroom would leave in use, and the spare nodes that it takes.
pub(super) fn count(state: &State, recommendations: &[(&Service, Recommendation)], now: Timestamp) -> NodeAdvice {
    let headroom = state
        .cluster()
        .map_or(0, |cluster| cluster.config.consolidation.headroom);
    let current = nodes_needed(state, headroom, now);
    let advised = nodes_needed(&with_recommendations(state, recommendations, now), headroom, now);
    let mut notes = restrictions(state, &current, &advised);
    notes.push(format!("the headroom is {}", plural(headroom, "node failure")));
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready).count();
    if current.spare > 0 && current.total() > ready {
        let missing = plural(current.spare.min(current.total() - ready), "node");
        notes.push(format!("the cluster has too few nodes for the headroom: add {missing}, or lower it with `gantry cluster update --headroom`"));
    }
    NodeAdvice {
        ready: narrow(ready),
        in_use: narrow(current.plan.staying.len() + current.plan.emptied.len()),
        needed: narrow(current.total()),
        needed_with_advice: narrow(advised.total()),
        notes,
    }
}

/// Returns a copy of the state in which the replicas of each service's current revision have the recommended reservations.
fn with_recommendations(state: &State, recommendations: &[(&Service, Recommendation)], now: Timestamp) -> State {
    let mut ops = Vec::new();
    for (service, recommendation) in recommendations {
        if recommendation.changes(&service.spec) {
            ops.push(Op::Put(Box::new(Object::Revision(RevisionRecord {
                service: service.id,
                number: service.revision,
                spec: Arc::new(recommendation.applied_to(&service.spec)),
                created_at: now,
                cause: String::new(),
            }))));
        }
    }
    let mut copy = state.clone();
    copy.apply(state.revision() + 1, 0, &Transaction::new(now, ops));
    copy
}

/// Returns why the counts may be too high or too low.
fn restrictions(state: &State, current: &NodesNeeded, advised: &NodesNeeded) -> Vec<String> {
    let reasons = current.plan.staying.values();
    let held = reasons
        .clone()
        .filter(|reason| matches!(reason, StayReason::NotRelocatable(..)))
        .count();
    let pending = state
        .replicas()
        .filter(|replica| replica.is_active() && replica.node.is_none())
        .count();
    let mut notes = Vec::new();
    if held > 0 {
        notes.push(format!(
            "replicas that may not move keep {} in use",
            plural(held, "node")
        ));
    }
    if pending > 0 {
        notes.push(format!("the counts leave out {}", plural(pending, "pending replica")));
    }
    if advised.overcommitted > 0 {
        let nodes = plural(advised.overcommitted, "node");
        notes.push(format!(
            "the recommended reservations exceed the capacity of {nodes}, so more or larger nodes may be needed"
        ));
    }
    if reasons
        .chain(advised.plan.staying.values())
        .any(|reason| *reason == StayReason::NotExamined)
    {
        notes.push("the search has reached its work limit, so fewer nodes may suffice".to_string());
    }
    notes
}

fn narrow(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
