//! The `gantry.api.v1.Usage` service: collects the usage history from agents when a client requests it.
//!
//! **Invariant:** a request calls at most [`NODES_MAX`] nodes, and a reply names what its sums lack.
//! **Invariant:** nothing here waits for a quorum, or uses memory or CPU without requests.

mod agents;
mod expiring;
mod merge;
mod requests;
mod selection;
mod window;

use std::sync::Arc;

use futures::future::join_all;
use gantry_auth::resource::{EVENTS, METRICS, NODES, SERVICES};
use gantry_auth::{Scope, verb};
use gantry_model::requests::REQUEST_VALUES;
use gantry_model::{ApiError, DurationMs, Name, NodeId, ObjectRef, Timestamp};
use gantry_proto::api::usage_server::Usage;
use gantry_proto::api::{
    ListNodeUsageReply, ListNodeUsageRequest, ListProblemsReply, ListProblemsRequest, MeasuredNode, RequestStatistics,
    ResourceHistory, ResourceHistoryRequest, TrafficHistory, TrafficHistoryRequest, UsageMark,
};
use gantry_proto::internal::UsageQuery;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use prost::Message;
use tokio::sync::OnceCell;
use tonic::Request;

use self::agents::UsageError;
use super::{RpcResult, respond};
use crate::context::current_call::Call;
use crate::context::history_start::history_start;
use crate::context::{Context, lookup};
use crate::operations::advice::Peaks;
use crate::operations::health;
use agents::Agents;
use expiring::Expiring;
use merge::Merged;
use selection::Selection;
use window::Window;

/// Maximum number of nodes that one request calls, as `usage.proto` states it.
const NODES_MAX: usize = 64;

/// Requests that call nodes at the same time, and those of one user. Others wait.
const COLLECTIONS_MAX: usize = 16;
const COLLECTIONS_PER_USER_MAX: usize = 8;

/// Maximum number of cached replies of each kind. A history has up to 32 KiB.
const REPLIES_MAX: usize = 128;

/// The longest name of any object: that of a DNS subdomain.
const NAME_BYTES_MAX: usize = 253;

/// The resolution of what agents have in memory.
const STEP_MS: u32 = 10_000;

/// An interval is requested this long after its end, when agents have recorded it.
const RECORDING_DELAY_MS: u64 = 1000;

/// A reply is reused for at least this long per node that was called. At 0.1 ms of CPU per call, a chart costs under 0.1 % of a core.
const REUSE_PER_NODE_MS: u64 = 150;

/// How long the totals of requests are reused, and the interval at which a page should ask for them. Nodes read their disks for them.
const STATISTICS_REUSE: DurationMs = DurationMs::secs(2);
const STATISTICS_REFRESH_MS: u32 = 30_000;

/// A reply that concurrent and later requests share, and the time until which they do.
type Shared<T> = Arc<OnceCell<(T, Timestamp)>>;

/// Serves the usage history.
pub struct UsageService {
    context: Arc<Context>,
    agents: Agents,
    collections: KeyedLimiter,
    /// By [`cache_key`].
    resources: Expiring<Vec<u8>, Shared<ResourceHistory>>,
    traffic: Expiring<Vec<u8>, Shared<TrafficHistory>>,
    requests: Expiring<Vec<u8>, Shared<RequestStatistics>>,
    nodes: Expiring<NodeId, Shared<MeasuredNode>>,
}

impl UsageService {
    /// Creates the service.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            agents: Agents::new(context.clone()),
            collections: KeyedLimiter::new(COLLECTIONS_MAX, COLLECTIONS_PER_USER_MAX),
            resources: Expiring::new(REPLIES_MAX),
            traffic: Expiring::new(REPLIES_MAX),
            requests: Expiring::new(REPLIES_MAX),
            nodes: Expiring::new(4 * NODES_MAX),
            context,
        }
    }

    async fn resource_history(&self, request: ResourceHistoryRequest) -> Result<ResourceHistory, ApiError> {
        let mut window = Window::new(request.window_seconds)?;
        check_lengths(&[&request.namespace, &request.service, &request.replica, &request.node])?;
        if request.revision > 0 {
            window = window.stored();
        }
        if window.is_stored() && !request.replica.is_empty() {
            let error = ApiError::invalid("replica", "has a history of one hour, which is not by revision");
            return Err(error.hint("select its service instead"));
        }
        let since = self.history_start(&request.namespace, window);
        let collect = async {
            let mut selection = Selection::of_resources(&self.context.raft.state(), &request)?;
            selection.query.namespace_since_ms = since.0;
            let (merged, until) = self.collect(&selection, window).await?;
            let reply = ResourceHistory {
                axis: Some(merged.axis),
                cpu_millis: merged.column(0, 1.0),
                memory_bytes: merged.column(1, 1024.0),
                replicas: merged.column(2, 1.0),
                throttled_millis: merged.column(3, 1.0),
                volume_bytes: merged.column(4, 1024.0),
                restarts: merged.column(5, 1.0),
                coverage: Some(merged.coverage),
                ..ResourceHistory::default()
            };
            Ok((reply, until))
        };
        let (reply, refresh_after_ms) = self.reuse(&self.resources, cache_key(&request, since), collect).await?;
        Ok(ResourceHistory {
            refresh_after_ms,
            marks: self.marks(&request, window, since)?,
            ..reply
        })
    }

    /// Returns none to a caller who may not read the events.
    fn marks(
        &self,
        request: &ResourceHistoryRequest,
        window: Window,
        since: Timestamp,
    ) -> Result<Vec<UsageMark>, ApiError> {
        let state = self.context.raft.state();
        let may_read = Call::required()?.may(&state, verb::LIST, EVENTS, Scope::of(&request.namespace));
        let Some(namespace) = Name::new(request.namespace.as_str()).ok().filter(|_| may_read) else {
            return Ok(Vec::new());
        };
        let service = lookup::service(&state, &request.namespace, &request.service).ok();
        let start = Timestamp(self.context.env.now().0.saturating_sub(window.length().0));
        let marks = gantry_reconcile::marks(&state, &namespace, service, start.max(since));
        let to_proto = |mark: gantry_reconcile::Mark| UsageMark {
            at_ms: mark.at.0,
            text: mark.text,
            revision: mark.revision,
        };
        Ok(marks.into_iter().map(to_proto).collect())
    }

    async fn traffic_history(&self, request: TrafficHistoryRequest) -> Result<TrafficHistory, ApiError> {
        let window = Window::new(request.window_seconds)?;
        let window = if request.revision > 0 {
            window.stored()
        } else {
            window.for_traffic()
        };
        check_lengths(&[&request.namespace, &request.service])?;
        let since = self.history_start(&request.namespace, window);
        let collect = async {
            let now = self.context.env.now();
            let Some(mut selection) = Selection::of_traffic(&self.context.raft.state(), &request)? else {
                return Ok((TrafficHistory::default(), next_interval(now, STEP_MS)));
            };
            selection.query.namespace_since_ms = since.0;
            let (merged, until) = self.collect(&selection, window).await?;
            let reply = TrafficHistory {
                axis: Some(merged.axis),
                requests: merged.rates(0, now),
                client_errors: merged.rates(1, now),
                server_errors: merged.rates(2, now),
                p50_ms: merged.latencies(0.5),
                p95_ms: merged.latencies(0.95),
                coverage: Some(merged.coverage),
                refresh_after_ms: 0,
                is_routed: true,
            };
            Ok((reply, until))
        };
        let (reply, refresh_after_ms) = self.reuse(&self.traffic, cache_key(&request, since), collect).await?;
        Ok(TrafficHistory {
            refresh_after_ms,
            ..reply
        })
    }

    async fn request_statistics(&self, request: TrafficHistoryRequest) -> Result<RequestStatistics, ApiError> {
        let window = Window::new(request.window_seconds)?.stored();
        check_lengths(&[&request.namespace, &request.service])?;
        let since = self.history_start(&request.namespace, window);
        let collect = async {
            let selection = Selection::of_traffic(&self.context.raft.state(), &request)?.unwrap_or_default();
            let _turn = self.collections.acquire(&Call::required()?.authenticated).await;
            let now = self.context.env.now();
            let query = UsageQuery {
                namespace_since_ms: since.0,
                ..query_of(&selection, window, now)
            };
            let mut calls = Vec::new();
            for node in &selection.nodes {
                calls.push(self.agents.requests(node, query.clone()));
            }
            Ok((
                requests::merge(&selection, join_all(calls).await),
                now.after(STATISTICS_REUSE),
            ))
        };
        let (reply, _) = self.reuse(&self.requests, cache_key(&request, since), collect).await?;
        Ok(RequestStatistics {
            refresh_after_ms: STATISTICS_REFRESH_MS,
            ..reply
        })
    }

    async fn problems(&self, request: ListProblemsRequest) -> Result<ListProblemsReply, ApiError> {
        let call = Call::required()?;
        let state = self.context.raft.state();
        let is_selected = |object: &ObjectRef| match object.namespace.as_str() {
            "" => request.namespace.is_empty() && call.may(&state, verb::LIST, NODES, Scope::Shared),
            own => {
                (request.namespace.is_empty() || request.namespace == own)
                    && call.may(&state, verb::GET, SERVICES, Scope::of(own))
            }
        };
        let symptoms = health::symptoms(&self.context, is_selected).await;
        Ok(ListProblemsReply {
            problems: symptoms.into_iter().map(health::to_problem).collect(),
            refresh_after_ms: STEP_MS,
        })
    }

    fn history_start(&self, namespace: &str, window: Window) -> Timestamp {
        let slack = DurationMs(window.stored().step_ms.into());
        history_start(
            &self.context.raft.state(),
            namespace,
            METRICS,
            slack,
            self.context.env.now(),
        )
    }

    async fn node_usage(&self, request: ListNodeUsageRequest) -> Result<ListNodeUsageReply, ApiError> {
        if request.nodes.len() > NODES_MAX {
            let reason = format!("has {} entries, but the maximum is {NODES_MAX}", request.nodes.len());
            return Err(ApiError::invalid("nodes", reason).hint("request one page of nodes at a time"));
        }
        let mut measuring = Vec::new();
        for text in &request.nodes {
            let invalid = |_| ApiError::invalid("nodes", "has an entry that is not a node id");
            let id: NodeId = text.parse().map_err(invalid)?;
            measuring.push(self.reuse(&self.nodes, id, self.measure(id)));
        }
        let _turn = self.collections.acquire(&Call::required()?.authenticated).await;
        let mut reply = ListNodeUsageReply::default();
        for measured in join_all(measuring).await {
            let (node, refresh_after_ms) = measured?;
            reply.nodes.push(node);
            reply.refresh_after_ms = reply.refresh_after_ms.max(refresh_after_ms);
        }
        Ok(reply)
    }

    /// Collects the statistics of the services in a namespace, or in all if it is empty.
    pub(super) async fn peaks(&self, namespace: &str) -> Result<Peaks, ApiError> {
        let request = ResourceHistoryRequest {
            namespace: namespace.to_string(),
            ..ResourceHistoryRequest::default()
        };
        check_lengths(&[&request.namespace])?;
        let _turn = self.collections.acquire(&Call::required()?.authenticated).await;
        let selection = Selection::of_resources(&self.context.raft.state(), &request)?;
        let mut calls = Vec::new();
        for node in &selection.nodes {
            calls.push(self.agents.peaks(node, namespace));
        }
        let replies = join_all(calls).await;
        let mut peaks = Peaks::default();
        if selection.total > selection.nodes.len() {
            peaks.gaps.push(format!(
                "the history of {} of {} nodes is used, and otherwise the stored estimates",
                selection.nodes.len(),
                selection.total
            ));
        }
        for (node, reply) in selection.nodes.iter().zip(replies) {
            if let Err(reason) = &reply {
                peaks.gaps.push(format!("node {} is missing: {reason}", node.name));
            }
            peaks.nodes.push((node.id, reply.ok()));
        }
        Ok(peaks)
    }

    async fn measure(&self, id: NodeId) -> Result<(MeasuredNode, Timestamp), ApiError> {
        let node = self.context.raft.state().node(id).cloned();
        let now = self.context.env.now();
        let measured = match node {
            Some(node) => self.agents.current(&node).await,
            None => Err(UsageError::NodeRemoved),
        };
        let mut measured = measured.unwrap_or_else(|error| MeasuredNode {
            gap: error.to_string(),
            ..MeasuredNode::default()
        });
        measured.node = id.to_string();
        Ok((measured, next_interval(now, STEP_MS)))
    }

    /// Returns the sums of the selected nodes, and the time until which they are reused.
    async fn collect(&self, selection: &Selection, window: Window) -> Result<(Merged, Timestamp), ApiError> {
        let _turn = self.collections.acquire(&Call::required()?.authenticated).await;
        let now = self.context.env.now();
        let mut merged = self.sum(selection, window, now).await;
        // An agent that has restarted has the start of the hour only on its disk.
        if merged.lacks_start && !window.is_stored() && !window.is_short() && selection.query.replica.is_empty() {
            let stored = self.sum(selection, window.stored(), now).await;
            if stored.coverage.gaps.len() < merged.coverage.gaps.len() {
                merged = stored;
            }
        }
        // Selecting among more nodes than the limit has its own cost.
        let cost = if selection.is_limited() {
            NODES_MAX
        } else {
            selection.nodes.len()
        };
        let next = next_interval(now, window.step_ms.min(STEP_MS));
        Ok((merged, next.max(now.after(DurationMs(REUSE_PER_NODE_MS * cost as u64)))))
    }

    async fn sum(&self, selection: &Selection, window: Window, now: Timestamp) -> Merged {
        let query = query_of(selection, window, now);
        let mut calls = Vec::new();
        for node in &selection.nodes {
            calls.push(self.agents.sum(node, query.clone()));
        }
        Merged::of(selection, window.axis(now), window.count(), join_all(calls).await)
    }

    /// Returns the cached reply, or else that of `compute`, and the milliseconds for which it remains cached.
    async fn reuse<K, T>(
        &self,
        cache: &Expiring<K, Shared<T>>,
        key: K,
        compute: impl Future<Output = Result<(T, Timestamp), ApiError>>,
    ) -> Result<(T, u32), ApiError>
    where
        K: Ord + Send + 'static,
        T: Clone + Send + Sync + 'static,
    {
        let now = self.context.env.now();
        // A reply that is valid for longer than any can be was made before the clock was set back.
        let valid_ms = 1..=2 * u64::from(STEP_MS);
        let is_valid = |shared: &Shared<T>| {
            shared
                .get()
                .is_none_or(|(_, until)| valid_ms.contains(&until.since(now).0))
        };
        let shared = cache.get_or_insert(key, is_valid, Shared::default);
        let (reply, until) = shared.get_or_try_init(|| compute).await?;
        let DurationMs(left) = until.since(self.context.env.now());
        Ok((reply.clone(), u32::try_from(left).unwrap_or(STEP_MS).max(1)))
    }
}

/// Bounds the size of a cache key.
fn check_lengths(names: &[&String]) -> Result<(), ApiError> {
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let reason = format!("has a name of more than {NAME_BYTES_MAX} bytes");
        return Err(ApiError::invalid("request", reason));
    }
    Ok(())
}

/// Callers who may read a namespace from different times on share no reply.
fn cache_key(request: &impl Message, since: Timestamp) -> Vec<u8> {
    [&since.0.to_le_bytes()[..], &request.encode_to_vec()].concat()
}

fn query_of(selection: &Selection, window: Window, now: Timestamp) -> UsageQuery {
    UsageQuery {
        axis: Some(window.axis(now)),
        count: window.count(),
        now_ms: now.millis(),
        width: REQUEST_VALUES as u32,
        ..selection.query.clone()
    }
}

/// Returns when the next interval can be requested.
fn next_interval(now: Timestamp, step_ms: u32) -> Timestamp {
    let step_ms = u64::from(step_ms);
    Timestamp((now.millis().saturating_sub(RECORDING_DELAY_MS) / step_ms + 1) * step_ms + RECORDING_DELAY_MS)
}

#[tonic::async_trait]
impl Usage for UsageService {
    async fn get_resource_history(&self, request: Request<ResourceHistoryRequest>) -> RpcResult<ResourceHistory> {
        respond(self.resource_history(request.into_inner()).await)
    }

    async fn get_traffic_history(&self, request: Request<TrafficHistoryRequest>) -> RpcResult<TrafficHistory> {
        respond(self.traffic_history(request.into_inner()).await)
    }

    async fn get_request_statistics(&self, request: Request<TrafficHistoryRequest>) -> RpcResult<RequestStatistics> {
        respond(self.request_statistics(request.into_inner()).await)
    }

    async fn list_problems(&self, request: Request<ListProblemsRequest>) -> RpcResult<ListProblemsReply> {
        respond(self.problems(request.into_inner()).await)
    }

    async fn list_node_usage(&self, request: Request<ListNodeUsageRequest>) -> RpcResult<ListNodeUsageReply> {
        respond(self.node_usage(request.into_inner()).await)
    }
}
