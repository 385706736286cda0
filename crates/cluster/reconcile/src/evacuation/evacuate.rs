//! Lists the replicas left on a draining node and what each is waiting for.

use gantry_model::object::{NodeStatus, Replica, Slot};
use gantry_model::phase::{Desired, StateReason};
use gantry_model::{Hint, NodeId, ReplicaId, hint, plural};
use gantry_state::State;

use crate::evacuation::volume_moves::{self, DrainedVolume};
use crate::names::display_name;
use crate::remedies;
use crate::requirements::budget::eviction_blocker;
use crate::requirements::global;
use crate::slots::turns;
use crate::storage::{csi_placement, drained_volumes, volumes};

/// A replica that holds resources of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemainingReplica {
    /// The replica.
    pub replica: ReplicaId,
    /// Human-readable reason, such as `web.2: its successor web.2 is pending: no suitable node`.
    pub reason: String,
    /// A suggested next step; empty if waiting is enough.
    pub hint: Hint,
    /// It is pinned by node-local data and will not leave.
    pub stays: bool,
}

/// Returns the replicas left on a node, sorted by service and slot.
#[must_use]
pub fn remaining(state: &State, node: NodeId) -> Vec<RemainingReplica> {
    let mut left: Vec<&Replica> = state
        .replicas_on(node)
        .filter(|replica| replica.holds_resources())
        .collect();
    left.sort_by_key(|replica| {
        (
            &replica.namespace,
            &replica.service_name,
            replica.slot,
            replica.created_at,
            replica.id,
        )
    });
    let down = state.node(node).is_some_and(|node| node.status == NodeStatus::Down);
    let data = volume_moves::left_to_drain(state, node);
    left.into_iter()
        .map(|replica| describe_remaining(state, replica, node, down, &data))
        .collect()
}

/// Describes why a replica is still on the node, which may be `down`. `data` is what the drain has yet to move.
fn describe_remaining(
    state: &State,
    replica: &Replica,
    node: NodeId,
    down: bool,
    data: &[DrainedVolume],
) -> RemainingReplica {
    let mut pinned = volumes::explain(state, replica);
    let keys = pinned
        .as_ref()
        .map(|_| volumes::keys_of(state, replica))
        .unwrap_or_default();
    let own = data.iter().find(|volume| keys.contains(&volume.key));
    let mut stays = pinned.is_some() && own.is_none_or(|volume| volume.stays);
    if own.is_some() && !stays {
        pinned = Some(("it moves with its volumes".to_string(), Hint::default()));
    }
    if !down && may_be_needed_driver(state, replica) {
        stays = drained_volumes::has_pinned_user(state, node);
        pinned = Some((
            "it stops once the node has unmounted its CSI volumes".to_string(),
            Hint::default(),
        ));
    }
    let (reason, hint) = pinned.unwrap_or_else(|| match replica.desired {
        _ if down => ("its node is down and cannot stop it".to_string(), Hint::default()),
        Desired::Run => waits_for(state, replica),
        Desired::Drain => (
            "waiting until no node or proxy routes to it".to_string(),
            Hint::default(),
        ),
        Desired::Stop | Desired::Remove => (stopping(replica), Hint::default()),
    });
    RemainingReplica {
        replica: replica.id,
        reason: format!("{}/{}: {reason}", replica.namespace, display_name(state, replica)),
        hint,
        stays,
    }
}

fn may_be_needed_driver(state: &State, replica: &Replica) -> bool {
    let Slot::Node(node) = replica.slot else { return false };
    let found = state.service(replica.service).zip(state.node(node));
    replica.is_active()
        && found.is_some_and(|(service, node)| csi_placement::may_serve_volumes(state, &service.spec, node))
}

fn stopping(replica: &Replica) -> String {
    let observed = &replica.observed;
    match observed.message.is_empty() || observed.reason == Some(StateReason::Stopping) {
        true => "it is stopping".to_string(),
        false => format!("it is stopping: {}", observed.message),
    }
}

/// Describes what a running replica is waiting for: its successor, its turn or its disruption budget.
fn waits_for(state: &State, replica: &Replica) -> (String, Hint) {
    let Some(service) = state.service(replica.service) else {
        return ("its service was deleted".to_string(), Hint::default());
    };
    let newest = state
        .replicas_of(replica.service)
        .filter(|other| other.slot == replica.slot && other.id != replica.id && other.created_at >= replica.created_at)
        .max_by_key(|other| (other.created_at, other.id));
    match newest {
        Some(next) if next.is_active() && next.node.is_none() => {
            let why = next.explanation.clone().unwrap_or_default();
            (format!("its successor has no node: {}", why.summary), why.to_hint())
        }
        Some(next) if next.is_ready() && next.held => (
            "its successor is held back by the rollout".to_string(),
            explain_hint(state, next),
        ),
        Some(next) if next.is_ready() => (
            "its successor is serving; it is about to stop".to_string(),
            Hint::default(),
        ),
        Some(next) if next.desired == Desired::Run => (successor(state, next), explain_hint(state, next)),
        Some(_) | None => match (eviction_blocker(state, replica), replica.slot) {
            (Some(budget), _) if service.spec.mode.is_job() => {
                let hint =
                    "wait until it has completed, or give its PodDisruptionBudget a lower number as minAvailable";
                (budget, hint.into())
            }
            (Some(budget), _) => (budget, hint!("see {}", remedies::explain_service(service))),
            (None, Slot::Index(_)) => match turns::preceding_eviction(state, replica) {
                Some(other) => (
                    format!("waiting until {} is ready on another node", display_name(state, other)),
                    hint!("see {}", remedies::explain_service(service)),
                ),
                None => ("waiting for its successor".to_string(), explain_hint(state, replica)),
            },
            (None, Slot::Node(node)) if global::is_still_draining(state, node) => (
                "it is global and stops after the other replicas".to_string(),
                Hint::default(),
            ),
            (None, Slot::Node(_)) => ("it is about to stop".to_string(), Hint::default()),
        },
    }
}

/// Returns a hint with the command that explains a replica.
fn explain_hint(state: &State, replica: &Replica) -> Hint {
    hint!("see {}", remedies::explain_replica(state, replica))
}

fn successor(state: &State, next: &Replica) -> String {
    let observed = &next.observed;
    let place = next.node.and_then(|node| state.node(node));
    let place = place.map_or_else(String::new, |node| format!(" on node {}", node.name));
    let mut text = format!("its successor{place} is {}", observed.phase);
    if observed.phase == gantry_model::phase::Phase::Running {
        text.push_str(", not ready");
    }
    if observed.total_restarts() > 0 {
        text.push_str(&format!(", restarted {}", plural(observed.total_restarts(), "time")));
    }
    if !observed.message.is_empty() {
        text.push_str(&format!(": {}", observed.message));
    }
    text
}
