//! Finds the nodes that content can be fetched from, and calls them.

use gantry_model::{ApiError, Digest, DurationMs, ErrorCode, NodeId};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{Holder, LocateImageReply, LocateImageRequest};
use gantry_rpc::{Channels, CheckedChannel, Idempotency, Remote, ServerPool, WithLimits, status};
use tonic::{Response, Status};

/// A node to fetch content from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Source {
    node: NodeId,
    address: String,
}

impl Source {
    pub(super) fn of(holder: &Holder) -> Option<Self> {
        Some(Self {
            node: holder.node.parse().ok()?,
            address: holder.address.clone(),
        })
    }

    /// Returns the name of the node in errors.
    pub(super) fn object(&self) -> String {
        Remote::Agent(self.node).object(&self.address)
    }

    /// Waits for the response to a call of this node.
    pub(super) async fn response<T>(
        &self,
        timeout: DurationMs,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, ApiError> {
        match tokio::time::timeout(timeout.to_std(), call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(status::to_error(&status, &self.object())),
            Err(_) => Err(ApiError::new(ErrorCode::Timeout, self.object(), "did not respond")),
        }
    }
}

/// Where content is fetched from. Without sources, the servers are asked for them and for a missing grant.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    /// The manifest or blob by which the servers know the content.
    pub(super) wanted: Digest,
    /// The best first.
    pub(super) sources: Vec<Source>,
    /// Proves to the sources that this node may have the content.
    pub(super) grant: String,
    /// If the content is a delta, the layer that the grant covers.
    pub(super) delta_of: Option<Digest>,
}

impl Origin {
    pub(super) const fn of(wanted: Digest) -> Self {
        Self {
            wanted,
            sources: Vec::new(),
            grant: String::new(),
            delta_of: None,
        }
    }
}

/// The connections to servers and other nodes.
#[derive(Clone)]
pub(super) struct Peers {
    pub(super) servers: ServerPool,
    pub(super) channels: Channels,
}

impl Peers {
    pub(super) async fn locate(&self, request: LocateImageRequest) -> Result<LocateImageReply, ApiError> {
        let located = self.servers.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move { SessionClient::new(channel).with_limits().locate_image(request).await }
        });
        located.await
    }

    /// Fills in what `known` lacks. With `receiving`, this node joins the chain of those that receive that blob.
    pub(super) async fn complete(&self, known: &Origin, receiving: Option<Digest>) -> Result<Origin, ApiError> {
        let mut origin = known.clone();
        if !origin.sources.is_empty() {
            return Ok(origin);
        }
        let request = LocateImageRequest {
            digest: origin.wanted.to_string(),
            receiving: receiving.map(|blob| blob.to_string()).unwrap_or_default(),
            ..LocateImageRequest::default()
        };
        let located = self.locate(request).await?;
        origin.sources = located.holders.iter().filter_map(Source::of).collect();
        // The servers know the content, but list only the holders that are ready.
        if origin.sources.is_empty() && !located.digest.is_empty() {
            let object = format!("content {}", origin.wanted);
            return Err(
                ApiError::not_found(object, "is not available on any running node").hint(
                    "start a node that stores it, see `gantry image ls`; if none returns, push, build or pull it again",
                ),
            );
        }
        if origin.grant.is_empty() {
            origin.grant = located.grant;
        }
        Ok(origin)
    }

    pub(super) fn client(&self, source: &Source) -> NodeAgentClient<CheckedChannel> {
        // A cached connection would hold its reverse tunnel, if it needs one, long after the transfer.
        let channel = self.channels.uncached(&source.address, Remote::Agent(source.node));
        NodeAgentClient::new(CheckedChannel(channel)).with_limits()
    }
}
