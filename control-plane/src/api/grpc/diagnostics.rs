//! The `gantry.api.v1.Diagnostics` service: measures this server and probes the other members for `gantry doctor`.
//!
//! **Invariant:** nothing here waits for a quorum, and an unresponsive member delays a reply by a bounded time.
//! Out of scope: judging the measurements (`gantry-doctor`).

mod findings;
mod isolation;
mod volumes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use gantry_kube_translate::gateway::unattached_routes;
use gantry_leader::admission::addresses::pending_reason;
use gantry_leader::dispatch::{EndpointStatus, Overlaps, common_assignment, is_ingress_unserved};
use gantry_model::Timestamp;
use gantry_model::assignment::{Assignment, AssignmentKey};
use gantry_model::object::{Node, NodeStatus, Replica, Service};
use gantry_model::phase::Phase;
use gantry_proto::api::diagnostics_client::DiagnosticsClient;
use gantry_proto::api::diagnostics_server::Diagnostics;
use gantry_proto::api::{
    BrokenRoute, DiagnoseReply, DiagnoseRequest, Empty, FloatingAddressDiagnosis, GetFindingsReply, GetFindingsRequest,
    MemberProbe, MemberReport, ReplicaDiagnosis, ServiceDiagnosis, StateComparison,
};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_raft::Member;
use gantry_rpc::status::to_error;
use gantry_rpc::{Credentials, Remote, diagnostics, task};
use gantry_state::{Claimant, State};
use tonic::{Code, Request, Response, Status};

use super::summaries::failed_certificates;
use super::{RpcResult, respond};
use crate::context::Context;
use crate::operations::conditions::{leftover_taint, leftover_tenants};
use crate::operations::members;
use crate::recovery::{agreement, repairs};

/// Timeout of one probe. An agent's own connection attempts are part of it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// No probe of a node starts later than this.
const NODES_TIME_MAX: Duration = Duration::from_secs(60);

/// Concurrent probes of nodes; each costs a TLS handshake.
const PROBES_MAX: usize = 128;

/// Maximum size of an agent's report, which is usually a few KiB. The reply holds those of all nodes.
const REPORT_BYTES_MAX: usize = 256 << 10;

/// Maximum number of services, of replicas and of volumes in a reply.
const WORKLOADS_MAX: usize = 1000;

/// The diagnostics of one server.
#[derive(Clone)]
pub struct DiagnosticsService {
    context: Arc<Context>,
    credentials: Credentials,
    data_dir: PathBuf,
    last_run: findings::LastRun,
}

impl DiagnosticsService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>, credentials: Credentials, data_dir: PathBuf) -> Self {
        Self {
            context,
            credentials,
            data_dir,
            last_run: findings::LastRun::default(),
        }
    }

    async fn measure(&self, request: DiagnoseRequest) -> DiagnoseReply {
        let context = &self.context;
        let directories = vec![self.data_dir.clone(), self.data_dir.join("raft")];
        let mut report = diagnostics::report(&self.credentials, context.raft.versions(), directories).await;
        report.backup_schedule = context.backup_schedule.load().as_deref().cloned();
        report.is_recovering = context.raft.is_recovering();
        if context.term.load().is_some() {
            report.tasks = context.task_statuses.reports(context.env.monotonic());
        }
        let data_dir = self.data_dir.clone();
        let listed = task::spawn_blocking(move || repairs::list(&data_dir)).await;
        report.repairs = listed.unwrap_or_default();
        let mut reply = DiagnoseReply {
            server: context.server.to_string(),
            ..DiagnoseReply::default()
        };
        if request.servers {
            let (status, servers, comparison) = tokio::join!(
                members::status_via_leader(context),
                probe_servers(context),
                compare_states(context)
            );
            reply.state_comparison = comparison;
            reply.status = Some(status);
            reply.servers = servers;
        }
        let state = context.raft.state();
        reply.last_backup_at_ms = state.last_backup_at().map(|at| at.0);
        if request.servers {
            reply.volumes = volumes::protected(&state, context.env.now(), WORKLOADS_MAX);
            let failing = state.channels().filter(|channel| !channel.delivery.failure.is_empty());
            reply.failing_channels = failing.map(|channel| channel.name.to_string()).collect();
            reply.volume_findings = volumes::findings(&state, WORKLOADS_MAX);
            let now = context.env.now();
            reply.stored_time_lead_ms = state.latest_future_time(now).map_or(0, |at| at.since(now).0);
            reply.broken_routes = broken_routes(&state, now);
            reply.floating_addresses = floating_addresses(&state);
            reply.isolated_namespaces = isolation::diagnose(&state, WORKLOADS_MAX);
            reply.is_ingress_unserved = is_ingress_unserved(&state);
        }
        if request.workloads {
            (reply.services, reply.replicas) = workloads(&state);
        }
        if request.nodes {
            let nodes: Vec<MemberTarget> = state.nodes().map(|node| node_target(&state, node)).collect();
            let total = nodes.len();
            reply.nodes = probe_nodes(context.clone(), nodes).await;
            reply.nodes_skipped = u32::try_from(total - reply.nodes.len()).unwrap_or(u32::MAX);
        }
        report.finished_at_ms = context.env.now().0;
        reply.report = Some(report);
        reply
    }
}

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    async fn diagnose(&self, request: Request<DiagnoseRequest>) -> RpcResult<DiagnoseReply> {
        Ok(Response::new(self.measure(request.into_inner()).await))
    }

    async fn get_findings(&self, request: Request<GetFindingsRequest>) -> RpcResult<GetFindingsReply> {
        respond(findings::get(self, request.into_inner()).await)
    }
}

/// A member, and what the state knows about it.
type MemberTarget = (Remote, MemberProbe);

fn node_target(state: &State, node: &Node) -> MemberTarget {
    let known = MemberProbe {
        id: node.id.to_string(),
        name: node.name.clone(),
        address: node.address.clone(),
        down_since_ms: (node.status == NodeStatus::Down).then_some(node.status_since.0),
        conditions: node
            .facts
            .conditions
            .iter()
            .map(ToString::to_string)
            .chain(leftover_taint(node))
            .chain(leftover_tenants(state, node))
            .collect(),
        ..MemberProbe::default()
    };
    (Remote::Agent(node.id), known)
}

fn server_target(context: &Context, member: &Member) -> MemberTarget {
    let known = MemberProbe {
        id: member.id.to_string(),
        address: context.peer_addresses.resolve(member.id, &member.address),
        ..MemberProbe::default()
    };
    (Remote::Server(member.id), known)
}

/// Returns a new comparison of the servers' states, which only the leader can make.
async fn compare_states(context: &Context) -> Option<StateComparison> {
    let leader = context.raft.leadership().borrow().leader.clone()?;
    if leader.id == context.server {
        return agreement::compare(context).await;
    }
    let address = context.peer_addresses.resolve(leader.id, &leader.address);
    let mut client = DiagnosticsClient::new(context.channels.channel(&address, Remote::Server(leader.id)));
    let request = DiagnoseRequest {
        servers: true,
        ..DiagnoseRequest::default()
    };
    let reply = tokio::time::timeout(PROBE_TIMEOUT, client.diagnose(request)).await;
    reply.ok()?.ok()?.into_inner().state_comparison
}

async fn probe_servers(context: &Arc<Context>) -> Vec<MemberProbe> {
    let mut probes = Vec::new();
    for member in context.raft.members().servers {
        if member.id != context.server {
            probes.push(probe(context.clone(), server_target(context, &member)));
        }
    }
    join_all(probes).await
}

async fn probe_nodes(context: Arc<Context>, nodes: Vec<MemberTarget>) -> Vec<MemberProbe> {
    let targets = stream::iter(nodes).take_until(tokio::time::sleep(NODES_TIME_MAX));
    let probes = targets.map(move |target| probe(context.clone(), target)).boxed();
    let mut probed: Vec<MemberProbe> = probes.buffer_unordered(PROBES_MAX).collect().await;
    probed.sort_by(|first, other| first.name.cmp(&other.name));
    probed
}

async fn probe(context: Arc<Context>, (remote, mut member): MemberTarget) -> MemberProbe {
    let sent = context.env.now();
    let result = tokio::time::timeout(PROBE_TIMEOUT, fetch(&context, remote, &member.address)).await;
    match result {
        Ok(Ok(report)) => {
            member.clock_skew_ms = diagnostics::clock_skew_ms(&report, sent, context.env.now());
            member.report = Some(report);
        }
        Ok(Err(status)) if status.code() == Code::Unimplemented => member.unsupported = true,
        Ok(Err(status)) => member.error = to_error(&status, "").reason,
        Err(_) => member.error = format!("no response within {} s", PROBE_TIMEOUT.as_secs()),
    }
    member
}

/// Uses a new connection: it proves that the member is reachable now, and no connection to every node is left behind.
async fn fetch(context: &Context, remote: Remote, address: &str) -> Result<MemberReport, Status> {
    let channel = context.channels.uncached(address, remote);
    match remote {
        Remote::Agent(_) => {
            let mut client = NodeAgentClient::new(channel).max_decoding_message_size(REPORT_BYTES_MAX);
            Ok(client.diagnose(Empty {}).await?.into_inner())
        }
        Remote::AnyServer | Remote::Server(_) => {
            let reply = DiagnosticsClient::new(channel)
                .diagnose(DiagnoseRequest::default())
                .await?;
            Ok(reply.into_inner().report.unwrap_or_default())
        }
    }
}

fn workloads(state: &State) -> (Vec<ServiceDiagnosis>, Vec<ReplicaDiagnosis>) {
    let is_of_interest = |replica: &&Replica| {
        let serves = replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node));
        let has_failed = matches!(replica.observed.phase, Phase::Failed | Phase::Rejected | Phase::Lost);
        has_failed || (replica.is_active() && !serves)
    };
    let services = state.services().take(WORKLOADS_MAX);
    let replicas = state.replicas().filter(is_of_interest).take(WORKLOADS_MAX);
    (
        services.map(|service| describe_service(state, service)).collect(),
        replicas.map(describe_replica).collect(),
    )
}

fn broken_routes(state: &State, now: Timestamp) -> Vec<BrokenRoute> {
    let mut overlaps = Overlaps::of(state);
    let broken = state.claimants_with_routes().filter_map(|route| {
        let mut rules = route.rules().zip(EndpointStatus::of_rules(&mut overlaps, route));
        let reason =
            rules.find_map(|(rule, status)| Some(format!("{}: {}", route.public_rule(rule), status.problem?)))?;
        let object = route.object();
        Some(BrokenRoute { object, reason })
    });
    let unattached = unattached_routes(state).into_iter().map(|route| BrokenRoute {
        object: route.object,
        reason: route.reason,
    });
    unattached
        .chain(broken)
        .chain(failed_certificates(state, now))
        .take(WORKLOADS_MAX)
        .collect()
}

fn floating_addresses(state: &State) -> Vec<FloatingAddressDiagnosis> {
    if state
        .cluster()
        .is_none_or(|cluster| cluster.config.floating_pool.is_empty())
    {
        return Vec::new();
    }
    let describe = |owner: Claimant<'_>| {
        let frontend = owner
            .frontend()
            .filter(|frontend| frontend.traffic.wants_floating_address)?;
        let mut diagnosis = FloatingAddressDiagnosis {
            owner: owner.object(),
            ..FloatingAddressDiagnosis::default()
        };
        let Some(address) = frontend.floating_address else {
            diagnosis.pending_reason = pending_reason(state, owner)?;
            return Some(diagnosis);
        };
        diagnosis.address = address.to_string();
        let is_holder = |node: &&Node| state.is_ready(node.id) && node.facts.floating_addresses.contains(&address);
        diagnosis.holders = state.nodes().filter(is_holder).map(|node| node.name.clone()).collect();
        if let Some(Assignment::Frontend(assigned)) = common_assignment(state, &AssignmentKey::Frontend(owner.id)) {
            let candidates = assigned.floating.iter().flat_map(|floating| &floating.candidates);
            diagnosis.candidates = candidates.map(|node| u32::from(state.is_ready(*node))).sum();
        }
        Some(diagnosis)
    };
    state.all_claimants().filter_map(describe).take(WORKLOADS_MAX).collect()
}

fn describe_service(state: &State, service: &Service) -> ServiceDiagnosis {
    let status = state.status_of(service.id);
    let counts = status.map(|status| status.replicas).unwrap_or_default();
    let conditions = status.into_iter().flat_map(|status| &status.conditions);
    ServiceDiagnosis {
        name: format!("{}/{}", service.namespace, service.name),
        revision: service.revision,
        desired: counts.desired,
        ready: counts.ready,
        conditions: conditions
            .map(|condition| format!("{:?}={} ({:?})", condition.kind, condition.holds, condition.reason))
            .collect(),
    }
}

fn describe_replica(replica: &Replica) -> ReplicaDiagnosis {
    let observed = &replica.observed;
    ReplicaDiagnosis {
        name: format!("{}/{}", replica.namespace, replica.name()),
        node: replica.node.map(|id| id.to_string()).unwrap_or_default(),
        phase: observed.phase.to_string(),
        restarts: observed.total_restarts(),
        exit_code: observed.last_exit.map(|exit| exit.code),
        oom_killed: observed.last_exit.is_some_and(|exit| exit.oom_killed),
    }
}
