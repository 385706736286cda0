//! A replica is placed only on a schedulable node that satisfies its constraints and per-node limit, and has the
//! resources and ports.

use std::collections::BTreeMap;

use gantry_model::NodeId;
use gantry_model::object::{Node, NodeStatus, Replica, StopCause};
use gantry_model::spec::ServiceSpec;

use super::Step;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let distinct: BTreeMap<_, _> = step
        .placed()
        .map(|replica| ((replica.node, replica.revision), replica))
        .collect();
    distinct.into_values().find_map(|replica| {
        let node = replica.node?;
        let reason = violation(step, replica, node)?;
        Some(format!("{} is placed on node {node}: {reason}", replica.object()))
    })
}

fn violation(step: &Step<'_>, replica: &Replica, id: NodeId) -> Option<String> {
    let state = step.after;
    let spec = &*state.effective_spec(replica)?;
    let Some(node) = state
        .node(id)
        .filter(|node| node.is_schedulable_for(&spec.placement) || takes_successor(step, node, replica, spec))
    else {
        return Some("it is unschedulable".to_string());
    };
    if let Err(reason) = gantry_scheduler::eligible(
        node,
        spec,
        gantry_scheduler::Tenant::of(state, &replica.namespace),
        None,
    ) {
        return Some(format!("it {reason}"));
    }
    // Replicas of other revisions in the same decision are subject to their own limits.
    let own = state
        .replicas_on(id)
        .filter(|other| other.service == replica.service && other.holds_resources());
    let here = own
        .filter(|other| other.revision == replica.revision || step.had_node(other))
        .count();
    let most = spec.placement.max_replicas_per_node as usize;
    if most > 0 && here > most {
        return Some(format!("it has {here} replicas of the service, {most} allowed"));
    }
    // A node may have rejoined with less capacity. A replica that needs none of the overcommitted resource is still
    // allowed.
    let known = step.before.node_violations(id);
    state
        .node_violations(id)
        .into_iter()
        .find(|violation| !known.contains(violation))
        .map(|violation| violation.message)
}

/// Whether an unschedulable node may get the replica, because an earlier one of its slot has terminated there. Node pressure does not
/// reject such a successor, and any ready node takes that of a replica that was stopped for a volume move.
fn takes_successor(step: &Step<'_>, node: &Node, replica: &Replica, spec: &ServiceSpec) -> bool {
    let mut predecessors = step
        .before
        .replicas_on(node.id)
        .filter(|other| other.service == replica.service && other.slot == replica.slot && !other.holds_resources());
    node.status == NodeStatus::Ready
        && predecessors.any(|other| node.is_open_to(&spec.placement) || other.desired_reason.is(StopCause::VolumeMoved))
}
