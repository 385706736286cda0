//! The part of `explain` that reports multicast and broadcast, which no cluster network delivers.
//!
//! The agents are asked on each call, so nothing is polled or stored. A node that does not respond in time, or whose release lacks the
//! call, adds nothing to the explanation.

use std::time::Duration;

use futures::future::join_all;
use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::spec::ServiceSpec;
use gantry_proto::api::ExplainReply;
use gantry_proto::internal::{MulticastUse, MulticastUseRequest};
use gantry_reconcile::{Target, replica_name};
use gantry_state::State;

use crate::agents::client;
use crate::context::Context;

/// How long a node may delay the explanation.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How many replicas of a service are examined. They all run the same program.
const REPLICAS_MAX: usize = 3;

/// Replicas whose multicast or broadcast is dropped.
pub(super) struct Finding {
    reason: String,
    remedy: String,
}

impl Finding {
    /// Adds it after the other reasons. Their hint takes precedence, since many programs announce themselves without depending on it.
    pub(super) fn add_to(self, reply: &mut ExplainReply) {
        if reply.hint.is_empty() {
            reply.reasons.push(self.reason);
            reply.hint = self.remedy;
        } else {
            reply.reasons.push(format!("{}; {}", self.reason, self.remedy));
        }
    }
}

/// Asks the nodes of the target's running replicas.
pub(super) async fn find(context: &Context, state: &State, target: Target) -> Option<Finding> {
    let service = state.service(match target {
        Target::Service(id) => id,
        Target::Replica(id) => state.replica(id)?.service,
    })?;
    if service.spec.host_network {
        return None;
    }
    let is_target = |replica: &Replica| !matches!(target, Target::Replica(id) if id != replica.id);
    let running = state
        .replicas_of(service.id)
        .filter(|replica| is_target(replica) && replica.observed.phase == Phase::Running)
        .filter(|replica| replica.node.is_some_and(|node| state.is_ready(node)));
    let calls: Vec<_> = running
        .take(REPLICAS_MAX)
        .map(|replica| ask(context, state, replica))
        .collect();
    let mut names = Vec::new();
    let mut total = MulticastUse::default();
    for (replica, used) in join_all(calls).await.into_iter().flatten() {
        if used.multicast || used.broadcast {
            names.push(replica_name(state, replica));
            total.multicast |= used.multicast;
            total.broadcast |= used.broadcast;
        }
    }
    names.sort();
    let kind = match (total.multicast, total.broadcast) {
        (false, false) => return None,
        (true, false) => "multicast",
        (false, true) => "broadcast",
        (true, true) => "multicast and broadcast",
    };
    Some(Finding {
        reason: format!(
            "{}: has used {kind}, which the cluster's network drops: it cannot discover peers or be discovered that way",
            names.join(", ")
        ),
        remedy: remedy(service.name.as_str(), &service.spec),
    })
}

async fn ask<'a>(context: &Context, state: &State, replica: &'a Replica) -> Option<(&'a Replica, MulticastUse)> {
    let node = state.node(replica.node?)?;
    let mut agent = client::agent(context, node);
    let reply = agent.get_multicast_use(MulticastUseRequest { replica: replica.id.0 });
    Some((replica, client::call(node, CALL_TIMEOUT, reply).await.ok()?))
}

/// Returns the alternatives, in the terms of the service's manifest.
fn remedy(name: &str, spec: &ServiceSpec) -> String {
    let (peers, host_network) = match spec.behavior.outside_project() {
        true => ("a headless Service".to_string(), "hostNetwork: true"),
        false => (format!("a DNS name such as tasks.{name}"), "network_mode: host"),
    };
    format!("if it needs discovery, configure unicast to {peers}, or set '{host_network}' to use the node's network")
}
