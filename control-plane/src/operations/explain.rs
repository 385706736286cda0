//! The `explain` call: why a replica is pending or was placed on its node, how many more replicas fit, and the impact
//! of removing a node.

use std::sync::Arc;

use gantry_leader::dispatch::{EndpointStatus, Overlaps};
use gantry_leader::tasks::certificate;
use gantry_model::explain::Explanation;
use gantry_model::explain::Filter;
use gantry_model::object::{Availability, ConditionKind, Node, NodeStatus, Replica, Rollout, Service, Slot};
use gantry_model::phase::Desired;
use gantry_model::spec::Mode;
use gantry_model::{ApiError, ErrorCode, NodeId, ObjectRef, ReplicaId, Timestamp, plural};
use gantry_proto::Convert;
use gantry_proto::api::{ExplainReply, ExplainRequest, NodeVerdict, ReplicaReason};
use gantry_reconcile::{Target, WatchStatus, converged, demand_of_new_slot, remaining, replica_name, request_for};
use gantry_scheduler::{Headroom, NodeRemovalImpact, Request, SchedulerCache};
use gantry_state::{Key, State};

use super::{conditions, follow, health, machines, members, multicast, room};
use crate::context::confidential::public_replica;
use crate::context::lookup::{self, qualify};
use crate::context::{Context, Cost};
use crate::session::report;

/// Upper bound of the headroom search, in replicas.
const HEADROOM_MAX: u32 = 1000;

/// Maximum number of nodes listed by name in a message.
const NODES_LISTED_MAX: usize = 3;

/// Returns the leader's explanation, with what the nodes of the object's replicas add to it.
///
/// # Errors
/// Fails if no object matches the name.
pub async fn explain_for_client(context: &Context, request: ExplainRequest) -> Result<ExplainReply, ApiError> {
    let mut reply = explain_via_leader(context, &request).await?;
    // This server asks the nodes, because a slow one would make the forwarded call time out.
    let state = context.raft.state();
    let object = match find_subject(&state, &request) {
        Ok(Subject::Workload(target)) => {
            if let Some(finding) = multicast::find(context, &state, target).await {
                finding.add_to(&mut reply);
            }
            let Target::Service(id) = target else { return Ok(reply) };
            state.service(id).map(Service::reference)
        }
        // A drain polls with the field `node`, and prints the reasons as what remains.
        Ok(Subject::Node(node)) if request.node.is_empty() => Some(ObjectRef::node(&node.name)),
        Ok(Subject::Node(_)) | Err(_) => None,
    };
    if let Some(object) = object {
        health::add_to_explanation(context, &object, &mut reply).await;
    }
    Ok(reply)
}

/// Forwards [`explain`] to the leader, the only server that knows which nodes still route to a draining replica. Falls
/// back to this server if the leader is unavailable.
async fn explain_via_leader(context: &Context, request: &ExplainRequest) -> Result<ExplainReply, ApiError> {
    if let Some(mut leader) = members::leader(context) {
        let pending_reply = leader.explain(request.clone());
        if let Ok(Ok(reply)) = tokio::time::timeout(members::LEADER_TIMEOUT, pending_reply).await {
            return Ok(reply.into_inner());
        }
    }
    explain(context, request).await
}

/// Explains a service, the current replica of a slot, a replica by ID, or a node.
///
/// # Errors
/// Fails if no object matches the name.
pub async fn explain(context: &Context, request: &ExplainRequest) -> Result<ExplainReply, ApiError> {
    let state = context.raft.linearizable().await?;
    context
        .isolation
        .run(Cost::High, || explain_in(context, &state, request))
        .await
}

/// Returns the service in whose replicas the named Compose service runs, because it shares their network.
fn host_of<'a>(state: &'a State, request: &ExplainRequest) -> Option<&'a Service> {
    let (namespace, name) = qualify(&request.namespace, &request.object);
    let mut services = lookup::services_within(state, namespace).into_iter();
    services.find(|service| {
        let mut containers = service.spec.template.all();
        !namespace.is_empty()
            && containers.any(|container| container.start_after.is_some() && container.name.as_str() == name)
    })
}

/// What a request names.
enum Subject<'a> {
    Node(&'a Node),
    Workload(Target),
}

fn find_subject<'a>(state: &'a State, request: &ExplainRequest) -> Result<Subject<'a>, ApiError> {
    if !request.node.is_empty() {
        return Ok(Subject::Node(lookup::node(state, &request.node)?));
    }
    let service = lookup::service(state, &request.namespace, &request.object);
    let target = match service.or_else(|error| host_of(state, request).ok_or(error)) {
        Ok(service) => Target::Service(service.id),
        Err(no_service) => match lookup::replicas(state, &request.namespace, &request.object) {
            Ok(replicas) => Target::Replica(lookup::current(&replicas).ok_or(no_service)?.id),
            Err(ambiguous) if ambiguous.code != ErrorCode::NotFound => return Err(ambiguous),
            // A node's explanation covers all namespaces.
            Err(no_replica) if !qualify(&request.namespace, &request.object).0.is_empty() => return Err(no_replica),
            Err(no_replica) => {
                return lookup::node(state, &request.object)
                    .map(Subject::Node)
                    .or(Err(no_replica));
            }
        },
    };
    Ok(Subject::Workload(target))
}

fn explain_in(context: &Context, state: &State, request: &ExplainRequest) -> Result<ExplainReply, ApiError> {
    let target = match find_subject(state, request)? {
        Subject::Node(node) => return Ok(explain_node(context, state, node)),
        Subject::Workload(target) => target,
    };
    let explanation = gantry_reconcile::explain(state, target)
        .ok_or_else(|| ApiError::not_found(request.object.clone(), "no longer exists"))?;
    let mut reasons = explanation.reasons;
    let mut hint = explanation.hint;
    if let Target::Service(id) = target
        && let Some(service) = state.service(id)
    {
        match gantry_reconcile::explain_recent_restart(state, id, context.env.now()).filter(|_| hint.is_empty()) {
            Some((reason, logs)) => {
                reasons.push(reason);
                hint = logs;
            }
            None => reasons.extend(describe_headroom(state, service, context.env.now())),
        }
        let rules = EndpointStatus::of_rules(&mut Overlaps::of(state), service.into()).into_iter();
        reasons.extend(rules.filter_map(|rule| Some(format!("ingress: {}", rule.problem?))));
        reasons.extend(certificate::describe(&service.certificates, context.env.now()));
        reasons.extend(follow::describe(context, service));
    }
    reasons.extend(room::describe_blocked_preemption(state, target, context.env.now()));
    match room::describe(state, target, context.env.now()) {
        Some(room::Room::Expected(reason)) => {
            reasons.push(reason);
            hint = "wait for the moves to finish".into();
        }
        Some(room::Room::Unavailable(reason)) => reasons.push(reason),
        None => {}
    }
    let replicas = explanation.replicas.iter().filter_map(|id| state.replica(*id));
    reasons.extend(
        replicas
            .clone()
            .filter_map(|replica| describe_pending_drain(context, state, replica)),
    );
    let probe = request
        .nodes
        .then(|| probe_request(state, target, context.env.now()))
        .flatten();
    let mut reply = ExplainReply {
        nodes: probe.map_or_else(Vec::new, |probe| verdicts(context, state, &probe)),
        object: explanation.object,
        summary: explanation.summary,
        reasons,
        replica_reason: explanation
            .replica_reason
            .map(|(replicas, reason)| ReplicaReason { replicas, reason }),
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
        replicas: replicas.map(public_replica).collect(),
        ..ExplainReply::default()
    };
    let service = match target {
        Target::Service(id) => state.service(id),
        Target::Replica(id) => state.replica(id).and_then(|replica| state.service(replica.service)),
    };
    if let Some(service) = service {
        conditions::add_for_service(&mut reply, state, service);
        let is_target = |replica: &Replica| !matches!(target, Target::Replica(id) if id != replica.id);
        if state
            .replicas_of(service.id)
            .any(|replica| replica.is_active() && replica.node.is_none() && is_target(replica))
        {
            reply.reasons.extend(machines::describe(context, service.id));
        }
    }
    Ok(reply)
}

/// Describes which nodes or proxies may still route requests to a draining replica.
fn describe_pending_drain(context: &Context, state: &State, replica: &Replica) -> Option<String> {
    let term = context.term.load();
    if replica.desired != Desired::Drain || replica.observed.phase.is_terminal() {
        return None;
    }
    let since = state.modified(&Key::Replica(replica.id));
    let acks = term.as_ref()?.acks();
    let behind = |node: &&Node| node.status == NodeStatus::Ready && acks.revision(node.id) < since;
    let names: Vec<&str> = state.nodes().filter(behind).map(|node| node.name.as_str()).collect();
    let named = names
        .iter()
        .take(NODES_LISTED_MAX)
        .copied()
        .collect::<Vec<&str>>()
        .join(", ");
    let namespace = &replica.namespace;
    let name = replica_name(state, replica);
    let watchers = context.watches.cluster.load();
    match names.len() {
        0 if matches!(
            watchers.status(state, replica),
            WatchStatus::Pending | WatchStatus::Reconnecting
        ) =>
        {
            let clients = watchers.pending_clients(state, replica).into_iter();
            let clients = Vec::from_iter(clients.take(NODES_LISTED_MAX)).join(", ");
            Some(format!(
                "{namespace}/{name}: waiting until the clients that watch its endpoints have been sent its removal: {clients}"
            ))
        }
        0 => Some(format!("{namespace}/{name}: removed from the routing of all nodes")),
        count if count > NODES_LISTED_MAX => Some(format!(
            "{namespace}/{name}: waiting for {named} and {} to stop routing to it",
            plural(count - NODES_LISTED_MAX, "more node")
        )),
        _ => Some(format!("{namespace}/{name}: waiting for {named} to stop routing to it")),
    }
}

/// Returns the scheduling request to evaluate nodes against: the pending replica, or else one additional replica of the
/// service.
fn probe_request(state: &State, target: Target, now: Timestamp) -> Option<Request> {
    let is_pending = |replica: &&Replica| replica.node.is_none();
    let (service, pending) = match target {
        Target::Service(id) => (id, state.replicas_of(id).find(is_pending)),
        Target::Replica(id) => (state.replica(id)?.service, state.replica(id).filter(is_pending)),
    };
    let waiting = pending.and_then(|replica| request_for(state, replica, now));
    waiting.or_else(|| {
        state
            .service(service)
            .map(|service| new_replica_request(state, service))
    })
}

/// Returns the filter result of each node for the request.
fn verdicts(context: &Context, state: &State, probe: &Request) -> Vec<NodeVerdict> {
    let results = SchedulerCache::from_state(state).evaluate_nodes(probe, context.env.now());
    let verdict = |result: gantry_scheduler::NodeVerdict| NodeVerdict {
        node: node_name(state, result.node),
        rejection: result.rejection.unwrap_or_default(),
    };
    results.into_iter().map(verdict).collect()
}

/// Describes how many more replicas of a service fit, and the first limiting factor.
fn describe_headroom(state: &State, service: &Service, now: Timestamp) -> Option<String> {
    if !matches!(service.spec.mode, Mode::Replicated { .. }) || service.deleting || !service.quarantine.is_empty() {
        return None;
    }
    // Next to a problem, spare capacity would read as the reason.
    let progress = converged(state, service.id);
    let status = state.status_of(service.id);
    let is_degraded = status.is_some_and(|status| status.condition(ConditionKind::Degraded).is_some());
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_open);
    if progress.ready < progress.wanted || progress.failed || is_degraded || is_rolling {
        return None;
    }
    let room = headroom(&SchedulerCache::from_state(state), state, service, now);
    let demand = demand_of_new_slot(state, service);
    if let Some([home]) = demand.nodes.as_deref().filter(|_| !demand.keys.is_empty()) {
        let more = plural(room.more, "more replica");
        let node = node_name(state, *home);
        return Some(format!(
            "capacity for {more} on node {node}, which has {}",
            demand.description
        ));
    }
    Some(match room.limit {
        // A service that reserves nothing always ends at the addresses.
        Some(limit)
            if limit
                .rejections
                .iter()
                .any(|rejection| rejection.filter == Filter::Address) =>
        {
            format!("capacity for {}", plural(room.more, "more replica"))
        }
        Some(limit) => format!(
            "capacity for {}; then {}",
            plural(room.more, "more replica"),
            limit.summary
        ),
        None => format!("capacity for at least {} more replicas", room.more),
    })
}

/// Returns how many more replicas of a service fit.
pub fn headroom(fleet: &SchedulerCache, state: &State, service: &Service, now: Timestamp) -> Headroom {
    fleet.headroom(&new_replica_request(state, service), HEADROOM_MAX, now)
}

fn new_replica_request(state: &State, service: &Service) -> Request {
    Request {
        replica: ReplicaId(0),
        service: service.id,
        namespace: service.namespace.clone(),
        service_name: service.name.clone(),
        slot: Slot::Index(0),
        revision: service.revision,
        spec: Arc::clone(&service.spec),
        node: None,
        avoid: Vec::new(),
        volumes_on: Vec::new(),
        volumes: demand_of_new_slot(state, service),
        prepared_on: None,
        may_preempt: false,
    }
}

/// Returns the node's name, or its ID if the node has been removed.
pub fn node_name(state: &State, node: NodeId) -> String {
    state
        .node(node)
        .map_or_else(|| node.to_string(), |node| node.name.clone())
}

/// Explains which replicas remain on a draining node, and why.
fn explain_drain(state: &State, node: &Node, now: Timestamp) -> ExplainReply {
    let left = remaining(state, node.id);
    let summary = match left.len() {
        0 => "no replicas remaining".to_string(),
        count => format!("{} remaining", plural(count, "replica")),
    };
    let volumes = gantry_reconcile::volume_moves::left_to_drain(state, node.id);
    let count =
        |stays| u32::try_from(volumes.iter().filter(|volume| volume.stays == stays).count()).unwrap_or(u32::MAX);
    let with_hint = left.iter().find(|remaining| !remaining.hint.is_empty());
    let hint = with_hint.map(|remaining| remaining.hint.clone()).unwrap_or_default();
    // A drain is complete when only pinned replicas are left.
    let leaving = left.iter().filter(|remaining| !remaining.stays);
    let replicas = leaving.filter_map(|remaining| state.replica(remaining.replica));
    ExplainReply {
        object: format!("node {}", node.name),
        summary: format!("{}, {}: {summary}", node.status, node.availability.label()),
        replicas: replicas.map(public_replica).collect(),
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
        moving_volumes: count(false),
        staying_volumes: count(true),
        reasons: left
            .iter()
            .map(|remaining| &remaining.reason)
            .chain(volumes.iter().map(|volume| &volume.reason))
            .cloned()
            .collect(),
        nodes: Vec::new(),
        replica_reason: None,
        failure: gantry_reconcile::drain_failure(state, node.id, now).unwrap_or_default(),
    }
}

/// Explains a node: its conditions and quarantined reports, and then what a drain has left on it, or else what its removal would do.
fn explain_node(context: &Context, state: &State, node: &Node) -> ExplainReply {
    let now = context.env.now();
    if node.availability == Availability::Drain {
        // `node drain --wait` prints the reasons as what remains, so those about reservations and heartbeats are left out.
        let mut reply = explain_drain(state, node, now);
        add_quarantined_reports(&mut reply, state, node);
        conditions::add_for_node(&mut reply, node);
        return reply;
    }
    let mut reply = explain_removal(state, node, now);
    add_quarantined_reports(&mut reply, state, node);
    conditions::add_reservation(&mut reply, state, node);
    conditions::add_for_node(&mut reply, node);
    conditions::add_for_down_node(&mut reply, state, node, now);
    reply
}

fn add_quarantined_reports(reply: &mut ExplainReply, state: &State, node: &Node) {
    let quarantined = report::quarantined(state, &node.name).into_iter();
    let reasons = quarantined.take(report::QUARANTINE_EVENTS_MAX);
    reply
        .reasons
        .splice(0..0, reasons.map(|message| format!("quarantined {message}")));
}

/// Explains the impact of removing the node.
fn explain_removal(state: &State, node: &Node, now: Timestamp) -> ExplainReply {
    let impacts = SchedulerCache::from_state(state).simulate_node_removal(state, &[node.id], now);
    let moved: u32 = impacts.iter().map(|impact| impact.moved).sum();
    let unschedulable: u32 = impacts.iter().map(|impact| impact.unschedulable).sum();
    let moved = plural(moved, "replica");
    let summary = match unschedulable {
        0 => format!("if removed, {moved} would be rescheduled"),
        _ => {
            format!("if removed, {moved} would be rescheduled and {unschedulable} would be unschedulable")
        }
    };
    let stuck = impacts.iter().find_map(|impact| impact.why.as_ref());
    let hint = stuck.map(Explanation::to_hint).unwrap_or_default();
    ExplainReply {
        object: format!("node {}", node.name),
        summary: format!("{}, {}: {summary}", node.status, node.availability.label()),
        reasons: impacts.iter().map(|impact| describe_impact(state, impact)).collect(),
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
        ..ExplainReply::default()
    }
}

fn describe_impact(state: &State, impact: &NodeRemovalImpact) -> String {
    let name = state
        .service(impact.service)
        .map_or_else(|| format!("service {}", impact.service), Service::object);
    match &impact.why {
        Some(why) => format!(
            "{name}: {} rescheduled, {} unschedulable: {}",
            impact.moved, impact.unschedulable, why.summary
        ),
        None => format!("{name}: {} rescheduled", impact.moved),
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use gantry_state::{Object, Op, Transaction};
    use serde_json::{from_value, json};

    use super::*;

    /// Returns a state with a service of which one replica is placed and one is pending.
    fn with_pending_replica(service: ServiceId, replicas: u32, now: Timestamp) -> State {
        let spec = json!({ "mode": { "replicated": { "replicas": replicas } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] } });
        let revision = json!({ "service": service, "number": 1, "spec": spec, "created_at": 1, "cause": "apply" });
        let record = json!({
            "id": service, "namespace": "shop", "name": "web", "spec": spec, "revision": 1, "created_at": 1, "updated_at": 1,
        });
        let replica = |id: u64, node: Option<NodeId>| {
            let replica = json!({
                "id": ReplicaId(id), "service": service, "namespace": "shop", "service_name": "web", "slot": { "index": id },
                "revision": 1, "created_at": 1, "node": node,
            });
            Object::Replica(from_value(replica).expect("a replica"))
        };
        let node = json!({
            "id": NodeId(1), "name": "alpha", "address": "192.0.2.1:7601", "subnet": "10.128.1.0/24", "status": "ready",
            "status_since": 1, "joined_at": 1, "facts": gantry_model::object::NodeFacts::default(),
        });
        let objects = [
            Object::Node(from_value(node).expect("a node")),
            Object::Revision(from_value(revision).expect("a revision")),
            Object::Service(from_value(record).expect("a service")),
            replica(1, Some(NodeId(1))),
            replica(2, None),
        ];
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(now, objects.map(Op::put).into()));
        state
    }

    #[test]
    fn headroom_is_omitted_while_a_slot_is_not_ready() {
        let id = ServiceId(5);
        let now = Timestamp(1);
        for (replicas, is_shown) in [(2, false), (0, true)] {
            let state = with_pending_replica(id, replicas, now);
            let service = state.service(id).expect("it exists");
            assert_eq!(describe_headroom(&state, service, now).is_some(), is_shown);
        }
    }

    #[test]
    fn probe_request_uses_pending_replica_or_else_a_new_one() {
        let service = ServiceId(5);
        let now = Timestamp(1);
        let state = with_pending_replica(service, 2, now);
        let slot = |target| probe_request(&state, target, now).map(|request| request.slot);
        assert_eq!(slot(Target::Service(service)), Some(Slot::Index(2)));
        assert_eq!(slot(Target::Replica(ReplicaId(2))), Some(Slot::Index(2)));
        assert_eq!(slot(Target::Replica(ReplicaId(1))), Some(Slot::Index(0)));
    }

    #[test]
    fn down_node_has_a_reason_and_a_remedy() {
        let state = with_pending_replica(ServiceId(5), 2, Timestamp(1));
        let mut node = Node::clone(state.node(NodeId(1)).expect("it exists"));
        let mut reply = ExplainReply::default();
        conditions::add_for_down_node(&mut reply, &state, &node, Timestamp(90_500));
        assert!(reply.reasons.is_empty());
        node.status = NodeStatus::Down;
        conditions::add_for_down_node(&mut reply, &state, &node, Timestamp(90_500));
        assert!(reply.reasons[0].contains("1m30s ago, because it sends no heartbeats"));
        assert!(reply.hint.contains("journalctl"));
    }
}
