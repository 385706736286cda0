//! Calls agents for their usage. A failure is a reason that the reply states, and is remembered so that it delays few requests.
//!
//! The connections are not those of `Channels`, which would keep one to every node that a user has ever looked at.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_model::object::{Node, NodeStatus};
use gantry_model::{DurationMs, NodeId};
use gantry_proto::api::{Empty, MeasuredNode};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_proto::internal::{PeakUsage, PeakUsageRequest, RequestSums, UsageQuery, UsageSums};
use gantry_rpc::Remote;
use gantry_rpc::status::to_error;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::NODES_MAX;
use super::expiring::Expiring;
use crate::context::Context;

/// How long a node may delay a reply. A connection attempt continues in the background, and serves the next call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The same if the node has to read its disk.
const STORED_TIMEOUT: Duration = Duration::from_secs(5);

/// A node is not called for this long after its first failure, and for twice as long after each further one.
const PAUSE_MIN_MS: u64 = 1000;
const PAUSE_MAX_MS: u64 = 30_000;

/// Maximum size of an agent's reply. The largest, 320 groups of requests with the longest names and values, has 260 KiB.
const REPLY_BYTES_MAX: usize = 320 << 10;

/// Maximum length of a reason that an agent supplies.
const REASON_CHARS_MAX: usize = 200;

/// Why the usage of a node is missing.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum UsageError {
    #[error("the node is down")]
    NodeDown,
    #[error("the node has been removed")]
    NodeRemoved,
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("its agent keeps no such history until it is upgraded")]
    Unsupported,
    /// The call has failed, with the start of the agent's reason.
    #[error("{reason}")]
    Agent { reason: String },
}

/// The connections to the agents that were called recently.
pub(super) struct Agents {
    context: Arc<Context>,
    links: Expiring<(NodeId, String), Arc<Link>>,
}

struct Link {
    client: NodeAgentClient<Channel>,
    failure: Mutex<Option<Failure>>,
}

#[derive(Clone)]
struct Failure {
    reason: UsageError,
    /// On the monotonic clock.
    at: DurationMs,
    pause: DurationMs,
}

impl Agents {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            links: Expiring::new(2 * NODES_MAX),
        }
    }

    /// Returns a node's part of a history, or why it is missing.
    pub(super) async fn sum(&self, node: &Node, query: UsageQuery) -> Result<UsageSums, UsageError> {
        let is_stored = query.axis.is_some_and(|axis| axis.step_ms > super::STEP_MS);
        let timeout = if is_stored { STORED_TIMEOUT } else { CALL_TIMEOUT };
        self.call(node, timeout, |mut client| async move { client.sum_usage(query).await })
            .await
    }

    /// Returns a node's part of the totals of requests, or why it is missing.
    pub(super) async fn requests(&self, node: &Node, query: UsageQuery) -> Result<RequestSums, UsageError> {
        self.call(node, STORED_TIMEOUT, |mut client| async move {
            client.sum_requests(query).await
        })
        .await
    }

    /// Returns a node's current usage, or why it is missing.
    pub(super) async fn current(&self, node: &Node) -> Result<MeasuredNode, UsageError> {
        self.call(node, CALL_TIMEOUT, |mut client| async move {
            client.get_current_usage(Empty {}).await
        })
        .await
    }

    /// Returns the statistics of a node's history, or why they are missing.
    pub(super) async fn peaks(&self, node: &Node, namespace: &str) -> Result<PeakUsage, UsageError> {
        let request = PeakUsageRequest {
            namespace: namespace.to_string(),
        };
        self.call(node, CALL_TIMEOUT, |mut client| async move {
            client.get_peak_usage(request).await
        })
        .await
    }

    async fn call<T, F>(
        &self,
        node: &Node,
        timeout: Duration,
        call: impl FnOnce(NodeAgentClient<Channel>) -> F,
    ) -> Result<T, UsageError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        if node.status == NodeStatus::Down {
            return Err(UsageError::NodeDown);
        }
        let link = self.link(node);
        let pause = match link.failure().clone() {
            Some(failure) if self.context.env.monotonic() < failure.at + failure.pause => return Err(failure.reason),
            Some(failure) => DurationMs((2 * failure.pause.0).min(PAUSE_MAX_MS)),
            None => DurationMs(PAUSE_MIN_MS),
        };
        let result = match tokio::time::timeout(timeout, call(link.client.clone())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            // The node still answers the other calls.
            Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::InvalidArgument) => {
                return Err(UsageError::Unsupported);
            }
            Ok(Err(status)) => Err(UsageError::Agent {
                reason: to_error(&status, "").reason.chars().take(REASON_CHARS_MAX).collect(),
            }),
            Err(_) => Err(UsageError::Timeout(timeout)),
        };
        *link.failure() = result.as_ref().err().map(|reason| Failure {
            reason: reason.clone(),
            at: self.context.env.monotonic(),
            pause,
        });
        result
    }

    fn link(&self, node: &Node) -> Arc<Link> {
        let connect = || {
            let channel = self.context.channels.uncached(&node.address, Remote::Agent(node.id));
            Arc::new(Link {
                client: NodeAgentClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX),
                failure: Mutex::default(),
            })
        };
        self.links
            .get_or_insert((node.id, node.address.clone()), |_| true, connect)
    }
}

impl Link {
    fn failure(&self) -> MutexGuard<'_, Option<Failure>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
