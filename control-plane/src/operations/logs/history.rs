//! Searches and purges the logs that nodes keep, whatever has become of their replicas. Only the nodes know what they have, so all are
//! called.

use std::time::Duration;

use futures::future::{FutureExt, join_all};
use futures::stream::{self, StreamExt};
use gantry_auth::resource::REPLICAS_LOG;
use gantry_model::object::{Node, NodeStatus, Replica};
use gantry_model::service_names::ServiceNames;
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, DurationMs, ErrorCode, LONG_NAME_LENGTH_MAX, Name, Timestamp};
use gantry_proto::api::{LogRecord, LogsRequest, PurgeLogsReply, PurgeLogsRequest};
use gantry_proto::internal::SearchLogsRequest;
use gantry_reconcile::run_name;
use gantry_rpc::status::from_error;
use gantry_state::State;

use super::connections::Connections;
use super::{NodeCall, merge, open_all, open_on};
use crate::agents::client;
use crate::context::Context;
use crate::context::history_start::history_start;
use crate::context::lookup::{self, qualify};
use crate::context::watch_engine::ResponseStream;

/// In a larger cluster, the plain logs of an existing service are read only from the nodes of its replicas.
const NODES_MAX: usize = 64;

/// The services that a request may name. Nodes compare each with every log.
const SERVICES_MAX: usize = 1000;

/// How long a node may take to delete logs.
const PURGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Rejects what would otherwise be ignored.
pub(super) fn check(state: &State, request: &LogsRequest) -> Result<(), ApiError> {
    if (request.history || request.removed) && (request.follow || request.sources_max > 0) {
        return Err(ApiError::invalid(
            "follow and sources_max",
            "cannot be combined with `history` or `removed`",
        ));
    }
    if request.services.len() > SERVICES_MAX || request.services.iter().any(|name| name.len() > LONG_NAME_LENGTH_MAX) {
        let reason = format!("must be at most {SERVICES_MAX} names of at most {LONG_NAME_LENGTH_MAX} characters");
        return Err(ApiError::invalid("services", reason).hint("leave it empty to select the whole namespace"));
    }
    if request.filter.is_some() {
        require_history(state, "a search in logs")?;
    }
    Ok(())
}

fn require_history(state: &State, what: &str) -> Result<(), ApiError> {
    if state.cluster_version() >= Some(ClusterVersion::HISTORY) {
        return Ok(());
    }
    let error = ApiError::conflict(what, format!("needs cluster version {}", ClusterVersion::HISTORY));
    Err(error.hint("finish the upgrade; `gantry cluster status` shows how"))
}

/// An agent may be one version behind the cluster.
pub(super) fn has_history(node: &Node) -> bool {
    node.facts.cluster_versions.max >= ClusterVersion::HISTORY
}

/// A request that all nodes answer.
pub(super) struct Search {
    call: NodeCall,
    /// The error if no node has anything, as for a name that the cluster does not know.
    if_empty: Option<ApiError>,
}

impl Search {
    /// Returns `None` if the nodes of the present replicas answer the request.
    pub(super) fn of(state: &State, request: &LogsRequest, now: Timestamp) -> Result<Option<Self>, ApiError> {
        let (namespace, name) = qualify(&request.namespace, &request.replica);
        let mut logs = LogsRequest {
            namespace: namespace.to_string(),
            replica: name.to_string(),
            ..request.clone()
        };
        // The lines of present replicas matter more than those of removed ones.
        let has_older_agent = state
            .nodes()
            .any(|node| node.status != NodeStatus::Down && !has_history(node));
        if state.cluster_version() < Some(ClusterVersion::HISTORY) || (has_older_agent && request.filter.is_none()) {
            let call = NodeCall::Logs(logs);
            return Ok(request.removed.then_some(Self { call, if_empty: None }));
        }
        if !request.history && !request.removed {
            return Ok(None);
        }
        let mut if_empty = None;
        if !name.is_empty() && !request.removed {
            let is_plain = request.filter.is_none() && request.since_ms == 0 && request.until_ms == 0;
            let is_limited = is_plain && (request.tail >= 0 || state.nodes().nth(NODES_MAX).is_some());
            match (
                lookup::service(state, namespace, name),
                lookup::replicas(state, namespace, name),
            ) {
                (_, Err(error)) if error.code == ErrorCode::NotFound => if_empty = Some(error),
                (_, Err(error)) => return Err(error),
                (_, Ok(_)) if is_limited => return Ok(None),
                // The node's error lists the containers.
                (_, Ok(replicas)) if is_plain && lack_container(state, &replicas, &request.container) => {
                    return Ok(None);
                }
                (Ok(service), Ok(replicas)) => {
                    if_empty = error_of_nodes(state, &replicas).filter(|_| is_plain);
                    logs.namespace = service.namespace.to_string();
                    logs.replica = service.name.to_string();
                }
                // The node of one replica has all of its log, and knows the names of its containers.
                (Err(_), Ok(replicas)) => match replicas
                    .first()
                    .filter(|first| name.starts_with(&format!("{}.", first.service_name)))
                {
                    Some(of_slot) => {
                        if_empty = error_of_nodes(state, &replicas).filter(|_| is_plain);
                        logs.namespace = of_slot.namespace.to_string();
                    }
                    None => return Ok(None),
                },
            }
        }
        let since = history_start(state, &logs.namespace, REPLICAS_LOG, DurationMs::ZERO, now);
        let call = NodeCall::Search(SearchLogsRequest {
            namespace_since_ms: since.0,
            now_ms: now.0,
            ..with_cron_jobs(state, logs)
        });
        Ok(Some(Self { call, if_empty }))
    }

    /// Merges the results of all nodes.
    pub(super) async fn open(self, context: &Context, state: &State) -> Result<ResponseStream<LogRecord>, ApiError> {
        let connections = Connections::new(context);
        let opening = state
            .nodes()
            .map(|node| open_on(&connections, node, self.call.clone()).boxed());
        let mut opened = open_all(opening.collect()).await;
        for failure in opened.iter_mut().filter_map(|result| result.as_mut().err()) {
            if failure.error.code == ErrorCode::Invalid {
                return Err(failure.error.clone());
            }
            // A node that fails for any other reason may have had the logs.
            failure.error.code = ErrorCode::Unavailable;
        }
        let records = merge(opened)?;
        let Some(unknown) = self.if_empty else {
            return Ok(records);
        };
        let ending = stream::unfold((records, Some(unknown)), async |(mut records, mut unknown)| {
            let Some(record) = records.next().await else {
                return Some((
                    Err(from_error(&unknown?)),
                    (Box::pin(stream::empty()) as ResponseStream<_>, None),
                ));
            };
            unknown.take_if(|_| record.as_ref().is_ok_and(|record| !record.warning));
            Some((record, (records, unknown)))
        });
        Ok(Box::pin(ending))
    }
}

/// Returns why none of the replicas has a node that could answer, which an empty result would hide.
fn error_of_nodes(state: &State, replicas: &[&Replica]) -> Option<ApiError> {
    let errors = replicas.iter().map(|replica| client::node_of(state, replica).err());
    errors.collect::<Option<Vec<ApiError>>>()?.pop()
}

/// Returns whether a container is named that none of the replicas has.
fn lack_container(state: &State, replicas: &[&Replica], name: &str) -> bool {
    let mut specs = replicas.iter().filter_map(|replica| state.effective_spec(replica));
    !name.is_empty() && !specs.any(|spec| spec.template.all().any(|container| container.name.as_str() == name))
}

/// Adds the names with which the runs of the selected cron jobs begin.
fn with_cron_jobs(state: &State, logs: LogsRequest) -> SearchLogsRequest {
    let names = logs.services.iter().chain([&logs.replica]);
    SearchLogsRequest {
        cron_jobs: names
            .filter_map(|name| base_of_runs(state, &logs.namespace, name))
            .collect(),
        logs: Some(logs),
        ..SearchLogsRequest::default()
    }
}

/// A name that no longer exists may have been that of a cron job, unless an ordinary service would then count as its run.
fn base_of_runs(state: &State, namespace: &str, name: &str) -> Option<String> {
    let run = run_name(&Name::new(name).ok()?, Timestamp::ZERO)?;
    let base = run.as_str().rsplit_once('-')?.0.to_string();
    if let Ok(service) = lookup::service(state, namespace, name) {
        return service.spec.cron.is_some().then_some(base);
    }
    let runs = ServiceNames {
        names: vec![name.to_string()],
        cron_jobs: vec![base.clone()],
    };
    let mut services = lookup::services_within(state, namespace).into_iter();
    let is_ambiguous = services.any(|service| service.owner.is_none() && runs.includes(service.name.as_str()));
    (!is_ambiguous).then_some(base)
}

/// Deletes the logs of a service on all nodes that respond.
///
/// # Errors
/// Fails for an invalid name, or before the cluster has the version that can do it.
pub async fn purge(context: &Context, request: &PurgeLogsRequest) -> Result<PurgeLogsReply, ApiError> {
    let state = context.raft.linearizable().await?;
    require_history(&state, "purging logs")?;
    let logs = LogsRequest {
        namespace: lookup::name(&request.namespace, "namespace")?.to_string(),
        replica: lookup::name(&request.service, "service")?.to_string(),
        ..LogsRequest::default()
    };
    let selection = with_cron_jobs(&state, logs);
    let calls = Vec::from_iter(state.nodes().map(|node| purge_on(context, node, selection.clone())));
    let mut reply = PurgeLogsReply::default();
    for (node, purged) in state.nodes().zip(join_all(calls).await) {
        match purged {
            Ok(bytes) => reply.bytes = reply.bytes.saturating_add(bytes),
            Err(error) => reply.missing_nodes.push(format!("{}: {}", node.name, error.reason)),
        }
    }
    Ok(reply)
}

async fn purge_on(context: &Context, node: &Node, selection: SearchLogsRequest) -> Result<u64, ApiError> {
    if node.status == NodeStatus::Down {
        return Err(ApiError::unavailable(format!("node {}", node.name), "the node is down"));
    }
    let mut agent = client::agent(context, node);
    Ok(client::call(node, PURGE_TIMEOUT, agent.purge_logs(selection))
        .await?
        .bytes)
}
