//! The totals of the cluster, its first problems and its newest events.

use gantry_auth::Scope;
use gantry_auth::resource::{NODES, SERVICES};
use gantry_auth::verb::WATCH;
use gantry_model::object::{ConditionKind, Node, NodeCondition, NodeStatus, Service};
use gantry_model::{ApiError, Remedy, ServiceId, hint};
use gantry_proto::Convert;
use gantry_proto::api::{
    self, ClusterStatusReply, ComputeAmount, Kind, Overview, Problem, ReplicaCounts, ServerStatus, SummaryCondition,
};
use gantry_reconcile::Target;
use gantry_state::State;

use super::nodes::capacity;
use super::reader::Reader;
use super::status::{Status, add_amount, add_replicas, is_problem, severity, tally};
use super::window::count;
use super::{events, routes};
use crate::operations::conditions;

const PROBLEMS_MAX: usize = 20;
const EVENTS_MAX: usize = 20;

/// An object that may be a problem.
enum Subject<'a> {
    Node(&'a Node),
    Service(ServiceId),
    Route(&'a Problem),
}

pub fn summarize(reader: &Reader<'_>, _: &api::OverviewRequest) -> Result<Overview, ApiError> {
    let state = reader.state;
    let namespaces = reader.namespaces(&[SERVICES], "");
    let applications = reader.applications(&namespaces);
    let services = || {
        applications
            .iter()
            .flat_map(|(_, application)| application.services.iter().copied())
    };
    let may_see_nodes = reader.may(WATCH, NODES, Scope::Shared);
    let nodes = state.nodes().take_while(|_| may_see_nodes);
    let nodes: Vec<_> = nodes
        .map(|node| (node, Status::of_node(state, node).condition))
        .collect();

    let mut replicas = ReplicaCounts::default();
    let mut reserved = ComputeAmount::default();
    let mut total = ComputeAmount::default();
    for (_, application) in &applications {
        add_replicas(&mut replicas, application.replicas);
        add_amount(&mut reserved, application.reserved, 1);
    }
    for (node, _) in nodes.iter().filter(|(node, _)| node.status == NodeStatus::Ready) {
        add_amount(&mut total, capacity(node), 1);
    }
    let subjects = nodes.iter().map(|&(node, condition)| (Subject::Node(node), condition));
    let subjects = subjects.chain(services().map(|(id, condition)| (Subject::Service(id), condition)));
    let routes = routes::problems(reader);
    let subjects = subjects.chain(routes.iter().map(|route| (Subject::Route(route), condition_of(route))));
    let (mut problems, mut problems_total) = problems(state, subjects);
    if let Some(pause) = pause_problem(state) {
        problems.insert(0, pause);
        problems_total += 1;
    }
    Ok(Overview {
        nodes: Some(tally(nodes.iter().map(|(_, condition)| *condition))),
        applications: Some(tally(applications.iter().map(|(_, application)| application.worst.1))),
        services: Some(tally(
            services()
                .filter(|(id, _)| !is_run(state, *id))
                .map(|(_, condition)| condition),
        )),
        replicas: Some(replicas),
        capacity: Some(total),
        reserved: Some(reserved),
        problems,
        problems_total,
        is_partial: namespaces.is_partial(),
        events: events::newest(reader, EVENTS_MAX),
        ..Overview::default()
    })
}

/// Returns whether a service is a run of a cron job, which users do not count as one.
fn is_run(state: &State, id: ServiceId) -> bool {
    state.service(id).is_some_and(|service| service.owner.is_some())
}

/// Puts the problems of the servers first. They are not part of the state.
pub fn add_servers(overview: &mut Overview, cluster: &ClusterStatusReply) {
    let servers = cluster
        .servers
        .iter()
        .filter_map(|server| server_problem(cluster, server));
    let mut found: Vec<Problem> = quorum_problem(cluster).into_iter().chain(servers).collect();
    overview.problems_total += count(found.len());
    found.append(&mut overview.problems);
    overview.problems = found;
}

fn quorum_problem(cluster: &ClusterStatusReply) -> Option<Problem> {
    let reason = "no majority of the servers responds: replicas keep running, but none is replaced, and changes fail";
    cluster.leader.is_empty().then(|| Problem {
        name: "Servers".to_string(),
        status: Some(Status::new(SummaryCondition::Failed, "no quorum", reason).message()),
        hint: "start the other servers, or restore the network between them".to_string(),
        ..Problem::default()
    })
}

fn server_problem(cluster: &ClusterStatusReply, server: &ServerStatus) -> Option<Problem> {
    let (status, hint) = if server.unknown || cluster.leader.is_empty() {
        return None;
    } else if server.lagging {
        let status = Status::new(
            SummaryCondition::Degraded,
            "lagging",
            "it does not keep up with the log",
        );
        (status, "check its disk and its network".into())
    } else if server.reachable {
        return None;
    } else {
        let voters = cluster.servers.iter().filter(|other| other.voter);
        let responding = voters.clone().filter(|other| other.reachable).count();
        let reason = match responding.saturating_sub(voters.count() / 2 + 1) {
            0 => "it does not respond, and the loss of another voter would end the quorum",
            _ => "it does not respond",
        };
        let hint = hint!(
            "start it; if it is lost for good, run {}",
            Remedy::RemoveServer(server.id.clone())
        );
        (Status::new(SummaryCondition::Failed, "down", reason), hint)
    };
    Some(Problem {
        name: format!("Server {}", server.address),
        status: Some(status.message()),
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
        ..Problem::default()
    })
}

fn condition_of(entry: &Problem) -> SummaryCondition {
    let status = entry.status.as_ref();
    status.map_or(SummaryCondition::Unspecified, api::SummaryStatus::condition)
}

/// Returns the worst problems, and the number of all.
fn problems<'a>(state: &State, subjects: impl Iterator<Item = (Subject<'a>, SummaryCondition)>) -> (Vec<Problem>, u32) {
    let mut all: Vec<_> = subjects.filter(|(_, condition)| is_problem(*condition)).collect();
    all.sort_by_key(|(_, condition)| severity(*condition));
    let first = all.iter().take(PROBLEMS_MAX).filter_map(|(subject, _)| match subject {
        Subject::Node(node) => Some(node_problem(state, node)),
        Subject::Service(id) => Some(service_problem(state, state.service(*id)?)),
        Subject::Route(route) => Some(Problem::clone(route)),
    });
    (first.collect(), count(all.len()))
}

/// The reason for the pause names replicas of all namespaces, so it is left to the cluster's status.
fn pause_problem(state: &State) -> Option<Problem> {
    let recovery = state.recovery().filter(|recovery| recovery.hold.is_some())?;
    let reason = "nothing is scheduled after the recovery, and only nodes that have responded count as ready";
    Some(Problem {
        kind: Kind::Unspecified.into(),
        namespace: String::new(),
        name: "Cluster".to_string(),
        status: Some(Status::new(SummaryCondition::Degraded, "paused", reason).message()),
        since_ms: recovery.at.millis(),
        hint: "`gantry cluster status` shows what it waits for".to_string(),
        remedies: Vec::new(),
    })
}

fn node_problem(state: &State, node: &Node) -> Problem {
    let (since_ms, hint) = match (node.status, node.blocking_condition().or(node.facts.conditions.first())) {
        (NodeStatus::Ready, Some(condition)) => (0, conditions::hint(condition, &node.name)),
        (NodeStatus::Down, Some(NodeCondition::ShutDown)) => (
            node.status_since.millis(),
            hint!("start it again; {}", conditions::removal_hint(state, node)),
        ),
        (NodeStatus::Ready, None) | (NodeStatus::Down, _) => (
            node.status_since.millis(),
            hint!(
                "check the machine, its network and its agent; {}",
                conditions::removal_hint(state, node)
            ),
        ),
    };
    Problem {
        kind: Kind::Node.into(),
        namespace: String::new(),
        name: node.name.clone(),
        status: Some(Status::of_node(state, node).message()),
        since_ms,
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
    }
}

fn service_problem(state: &State, service: &Service) -> Problem {
    let since = state.status_of(service.id).and_then(|status| {
        let unconverged = status
            .condition(ConditionKind::Converged)
            .filter(|condition| !condition.holds);
        unconverged.or(status.condition(ConditionKind::RolledBack))
    });
    let diagnosis = gantry_reconcile::explain(state, Target::Service(service.id));
    let hint = diagnosis.map(|diagnosis| diagnosis.hint).unwrap_or_default();
    Problem {
        kind: Kind::Service.into(),
        namespace: service.namespace.to_string(),
        name: service.name.to_string(),
        status: Some(Status::of_service(state, service).message()),
        since_ms: since.map_or(0, |condition| condition.since.millis()),
        hint: hint.text,
        remedies: hint.remedies.to_proto(),
    }
}
