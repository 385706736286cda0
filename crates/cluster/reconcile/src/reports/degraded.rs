//! Finds why a service does not work although its replicas may be ready: a lack of memory, a failed container, a closed port or a port conflict.
//!
//! Out of scope: acting on it. Such replicas stay endpoints, and rollouts continue.

use std::collections::BTreeSet;

use gantry_model::object::{ConditionReason, Node, NodeCondition, NodeStatus, PortConflict, Replica, Service};
use gantry_model::phase::{OomCause, Phase, StateReason};
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_state::State;

use crate::names::display_name;
use crate::reports::tally::Tally;

/// How long a service is degraded after one of its containers was killed for lack of memory.
const OOM_PERIOD: DurationMs = DurationMs::secs(60);

/// How long a ready replica may listen only on other ports. Programs such as RabbitMQ open their internal ports first.
const WRONG_PORT_PERIOD: DurationMs = DurationMs::secs(20);

/// Maximum number of nodes named in a message.
const NODES_NAMED_MAX: usize = 3;

const HTTPS_PORT: u16 = 443;

/// The `Degraded` condition of a service.
pub(crate) struct Degradation {
    pub(crate) reason: ConditionReason,
    pub(crate) message: String,
    /// When it changes, even if the state does not.
    pub(crate) until: Option<Timestamp>,
}

/// Returns the most severe degradation of the current revision.
pub(crate) fn degradation(state: &State, service: &Service, tally: &Tally<'_>, now: Timestamp) -> Option<Degradation> {
    if service.deleting || service.suspension.is_some() || service.spec.mode.is_job() || tally.counts.active == 0 {
        return None;
    }
    match port_conflict(state, service, tally) {
        Some(conflict) if conflict.reason == ConditionReason::PortUnpublished => Some(conflict),
        partial => current_replicas(service, tally)
            .find_map(|replica| out_of_memory(state, replica, now))
            .or_else(|| current_replicas(service, tally).find_map(|replica| failed_container(state, replica)))
            .or_else(|| current_replicas(service, tally).find_map(|replica| closed_port(state, service, replica, now)))
            .or(partial),
    }
}

/// Iterates over the active replicas of the current revision.
fn current_replicas<'a>(service: &Service, tally: &Tally<'a>) -> impl Iterator<Item = &'a Replica> {
    let replicas = tally.replicas.iter().copied();
    replicas.filter(|replica| replica.is_active() && replica.revision == service.revision)
}

fn out_of_memory(state: &State, replica: &Replica, now: Timestamp) -> Option<Degradation> {
    let at = replica.observed.oom_killed_at()?;
    let until = Some(at.after(OOM_PERIOD)).filter(|until| *until > now)?;
    let is_child = replica.observed.child_oom_killed_at() == Some(at);
    let victim = if is_child { "a process of " } else { "" };
    Some(Degradation {
        reason: ConditionReason::OutOfMemory,
        message: format!(
            "{victim}{} was killed for lack of memory{}",
            display_name(state, replica),
            OomCause::remark(replica.observed.oom_cause())
        ),
        until: Some(until),
    })
}

fn failed_container(state: &State, replica: &Replica) -> Option<Degradation> {
    let mut containers = replica.observed.containers.iter();
    let container = containers.find(|container| container.has_crashed())?;
    let name = display_name(state, replica);
    Some(Degradation {
        reason: ConditionReason::ContainerFailed,
        message: format!(
            "container {} of {name} has failed: {}",
            container.name, container.message
        ),
        until: None,
    })
}

fn closed_port(state: &State, service: &Service, replica: &Replica, now: Timestamp) -> Option<Degradation> {
    let observed = &replica.observed;
    let (reason, until) = match observed.reason.filter(|_| observed.phase == Phase::Running) {
        Some(StateReason::NotListening) => (ConditionReason::NotListening, None),
        Some(StateReason::WrongPort) => {
            let since = observed.ready_since.get().max(observed.started_at.get())?;
            let deadline =
                Some(service.spec.update.progress_deadline()).filter(|deadline| *deadline != DurationMs::ZERO);
            match since.after(deadline.map_or(WRONG_PORT_PERIOD, |deadline| deadline.min(WRONG_PORT_PERIOD))) {
                due if due > now => (ConditionReason::AwaitingPort, Some(due)),
                _ => (ConditionReason::WrongPort, None),
            }
        }
        Some(_) | None => return None,
    };
    let message = format!("{} {}", display_name(state, replica), observed.message);
    Some(Degradation { reason, message, until })
}

/// Returns the ports of a node that host programs keep.
pub fn port_conflicts(node: &Node) -> impl Iterator<Item = PortConflict> {
    node.facts.conditions.iter().filter_map(|condition| match condition {
        NodeCondition::PortInUse(conflict) => Some(*conflict),
        NodeCondition::ShuttingDown | NodeCondition::ShutDown => None,
        NodeCondition::DiskPressure
        | NodeCondition::MemoryPressure
        | NodeCondition::PidPressure
        | NodeCondition::DiskUnwritable(_)
        | NodeCondition::OperationFailing(_)
        | NodeCondition::NetworkUnavailable => None,
    })
}

/// Describes the port that the fewest nodes publish, of those that host programs keep somewhere.
fn port_conflict(state: &State, service: &Service, tally: &Tally<'_>) -> Option<Degradation> {
    if service.ports.is_empty() && service.spec.ingress.is_empty() {
        return None;
    }
    let contested: BTreeSet<(u16, Protocol, bool)> = ready_nodes(state)
        .flat_map(|node| own_conflicts(node, service))
        .map(|conflict| (conflict.port, conflict.protocol, conflict.service.is_none()))
        .collect();
    let has_tls = service
        .spec
        .ingress
        .iter()
        .any(|rule| rule.asks_for_certificate() || rule.is_stream);
    let described = contested.into_iter().filter_map(|(port, protocol, is_ingress)| {
        let mut published = service.ports.iter();
        let spec = published.find(|spec| spec.published == Some(port) && spec.protocol == protocol);
        let is_used = match is_ingress {
            true => !service.spec.ingress.is_empty() && (has_tls || port != HTTPS_PORT),
            false => spec.is_some(),
        };
        let active = tally.replicas.iter().filter(|replica| replica.is_active());
        let hosts: BTreeSet<NodeId> = active.filter_map(|replica| replica.node).collect();
        let is_local = spec.is_some_and(|spec| spec.mode == PortMode::Host);
        // With TLS, the HTTP port only redirects.
        let mut is_total = !is_ingress || !has_tls || port == HTTPS_PORT;
        let mut names = Vec::new();
        for node in ready_nodes(state).filter(|node| !is_local || hosts.contains(&node.id)) {
            if conflicts_over(node, service, port, protocol).next().is_some() {
                names.push(node.name.as_str());
            }
            let host_ip = spec.and_then(|spec| spec.host_ip);
            is_total &= conflicts_over(node, service, port, protocol)
                .any(|conflict| conflict.address.is_none() || conflict.address == host_ip);
        }
        (is_used && !names.is_empty()).then(|| describe_conflict(&format!("{port}/{protocol}"), names, is_total))
    });
    described.min_by_key(|conflict| conflict.reason != ConditionReason::PortUnpublished)
}

/// Iterates over the nodes that are ready, since the reports of others are outdated.
fn ready_nodes(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| node.status == NodeStatus::Ready)
}

/// Iterates over a node's conflicts over one port of the service or of the ingress.
fn conflicts_over(node: &Node, service: &Service, port: u16, protocol: Protocol) -> impl Iterator<Item = PortConflict> {
    own_conflicts(node, service).filter(move |conflict| conflict.port == port && conflict.protocol == protocol)
}

/// Iterates over a node's conflicts over the ports of the service and those of the ingress.
fn own_conflicts(node: &Node, service: &Service) -> impl Iterator<Item = PortConflict> {
    port_conflicts(node).filter(|conflict| conflict.service.is_none_or(|publisher| publisher == service.id))
}

fn describe_conflict(port: &str, mut nodes: Vec<&str>, is_total: bool) -> Degradation {
    nodes.sort_unstable();
    let mut named = nodes[..nodes.len().min(NODES_NAMED_MAX)].join(", ");
    if nodes.len() > NODES_NAMED_MAX {
        named.push_str(&format!(" and {} more", nodes.len() - NODES_NAMED_MAX));
    }
    let (reason, extent) = match is_total {
        true => (ConditionReason::PortUnpublished, "is published on no node"),
        false => (ConditionReason::PortPartlyPublished, "is not published everywhere"),
    };
    Degradation {
        reason,
        message: format!("port {port} {extent}: a host program listens on it on {named}"),
        until: None,
    }
}
