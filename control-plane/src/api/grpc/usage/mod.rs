//! The `gantry.api.v1.Usage` service: collects the usage history from agents when a client requests it.
//!
//! **Invariant:** a request calls at most [`NODES_MAX`] nodes, and a reply names what its sums lack.
//! **Invariant:** nothing here waits for a quorum, or uses memory or CPU without requests.

mod agents;
mod expiring;
mod merge;
mod selection;

use std::sync::Arc;

use futures::future::join_all;
use gantry_model::{ApiError, DurationMs, NodeId, Timestamp};
use gantry_proto::api::usage_server::Usage;
use gantry_proto::api::{
    ListNodeUsageReply, ListNodeUsageRequest, MeasuredNode, ResourceHistory, ResourceHistoryRequest, TrafficHistory,
    TrafficHistoryRequest, UsageAxis,
};
use gantry_proto::internal::UsageQuery;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use prost::Message;
use tokio::sync::OnceCell;
use tonic::Request;

use self::agents::UsageError;
use super::{RpcResult, respond};
use crate::context::Context;
use crate::context::current_call::Call;
use crate::operations::advice::Peaks;
use agents::Agents;
use expiring::Expiring;
use merge::Merged;
use selection::Selection;

/// Maximum number of nodes that one request calls, as `usage.proto` states it.
const NODES_MAX: usize = 64;

/// Requests that call nodes at the same time, and those of one user. Others wait.
const COLLECTIONS_MAX: usize = 16;
const COLLECTIONS_PER_USER_MAX: usize = 8;

/// Maximum number of cached replies of each kind. A history has 9 KiB.
const REPLIES_MAX: usize = 128;

/// The longest name of any object: that of a DNS subdomain.
const NAME_BYTES_MAX: usize = 253;

/// The resolutions and lengths that agents record.
const STEP_MS: u32 = 10_000;
const WINDOW_SECONDS_MAX: u32 = 3600;
const FINE_STEP_MS: u32 = 2000;
const FINE_WINDOW_SECONDS_MAX: u32 = 600;

/// An interval is requested this long after its end, when agents have recorded it.
const RECORDING_DELAY_MS: u64 = 1000;

/// A reply is reused for at least this long per node that was called. At 0.1 ms of CPU per call, a chart costs under 0.1 % of a core.
const REUSE_PER_NODE_MS: u64 = 150;

/// A reply that concurrent and later requests share, and the time until which they do.
type Shared<T> = Arc<OnceCell<(T, Timestamp)>>;

/// Serves the usage history.
pub struct UsageService {
    context: Arc<Context>,
    agents: Agents,
    collections: KeyedLimiter,
    /// By the encoded request.
    resources: Expiring<Vec<u8>, Shared<ResourceHistory>>,
    traffic: Expiring<Vec<u8>, Shared<TrafficHistory>>,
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
            nodes: Expiring::new(4 * NODES_MAX),
            context,
        }
    }

    async fn resource_history(&self, request: ResourceHistoryRequest) -> Result<ResourceHistory, ApiError> {
        let window_seconds = window_seconds(request.window_seconds)?;
        check_lengths(&[&request.namespace, &request.service, &request.replica, &request.node])?;
        let collect = async {
            let selection = Selection::of_resources(&self.context.raft.state(), &request)?;
            let (merged, until) = self.collect(selection, window_seconds, STEP_MS).await?;
            let [cpu_millis, memory_bytes, replicas] = merged.columns([1.0, 1024.0, 1.0]);
            let reply = ResourceHistory {
                axis: Some(merged.axis),
                cpu_millis,
                memory_bytes,
                replicas,
                coverage: Some(merged.coverage),
                refresh_after_ms: 0,
            };
            Ok((reply, until))
        };
        let (reply, refresh_after_ms) = self.reuse(&self.resources, request.encode_to_vec(), collect).await?;
        Ok(ResourceHistory {
            refresh_after_ms,
            ..reply
        })
    }

    async fn traffic_history(&self, request: TrafficHistoryRequest) -> Result<TrafficHistory, ApiError> {
        let window_seconds = window_seconds(request.window_seconds)?;
        check_lengths(&[&request.namespace, &request.service])?;
        let step_ms = if window_seconds <= FINE_WINDOW_SECONDS_MAX {
            FINE_STEP_MS
        } else {
            STEP_MS
        };
        let collect = async {
            let selection = Selection::of_traffic(&self.context.raft.state(), &request)?;
            let Some(selection) = selection else {
                return Ok((
                    TrafficHistory::default(),
                    next_interval(self.context.env.now(), STEP_MS),
                ));
            };
            let (merged, until) = self.collect(selection, window_seconds, step_ms).await?;
            let [requests, client_errors, server_errors] = merged.columns([1000.0 / f64::from(step_ms); 3]);
            let reply = TrafficHistory {
                axis: Some(merged.axis),
                requests,
                client_errors,
                server_errors,
                coverage: Some(merged.coverage),
                refresh_after_ms: 0,
                is_routed: true,
            };
            Ok((reply, until))
        };
        let (reply, refresh_after_ms) = self.reuse(&self.traffic, request.encode_to_vec(), collect).await?;
        Ok(TrafficHistory {
            refresh_after_ms,
            ..reply
        })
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
    async fn collect(
        &self,
        selection: Selection,
        window_seconds: u32,
        step_ms: u32,
    ) -> Result<(Merged, Timestamp), ApiError> {
        let _turn = self.collections.acquire(&Call::required()?.authenticated).await;
        let now = self.context.env.now();
        let count = (window_seconds * 1000).div_ceil(step_ms);
        let next = next_interval(now, step_ms);
        let axis = UsageAxis {
            first_ms: next
                .millis()
                .saturating_sub(RECORDING_DELAY_MS + u64::from(count * step_ms)),
            step_ms,
        };
        let query = UsageQuery {
            axis: Some(axis),
            count,
            now_ms: now.millis(),
            ..selection.query.clone()
        };
        let mut calls = Vec::new();
        for node in &selection.nodes {
            calls.push(self.agents.sum(node, query.clone()));
        }
        let sums = join_all(calls).await;
        // Selecting among more nodes than the limit has its own cost.
        let cost = if selection.is_limited() { NODES_MAX } else { sums.len() };
        let until = next.max(now.after(DurationMs(REUSE_PER_NODE_MS * cost as u64)));
        Ok((Merged::of(&selection, axis, count, sums), until))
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

fn window_seconds(requested: u32) -> Result<u32, ApiError> {
    match requested {
        0 => Ok(WINDOW_SECONDS_MAX),
        1..=WINDOW_SECONDS_MAX => Ok(requested),
        _ => {
            let reason = format!("is {requested}, but the maximum is {WINDOW_SECONDS_MAX}");
            Err(ApiError::invalid("window_seconds", reason).hint("use Prometheus for a longer history"))
        }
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

    async fn list_node_usage(&self, request: Request<ListNodeUsageRequest>) -> RpcResult<ListNodeUsageReply> {
        respond(self.node_usage(request.into_inner()).await)
    }
}
