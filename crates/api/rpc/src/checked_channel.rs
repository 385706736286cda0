//! A channel to an agent, which refuses replies that would take too much memory once they are decoded.
//!
//! Two bytes can decode to a structure of hundreds, so a limit on the length does not protect the caller from a compromised node.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use gantry_model::ApiError;
use gantry_proto::MethodType;
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

use crate::compatibility::{Messages, checked_body};
use crate::{REQUEST_BYTES_MAX, WithLimits};

/// The largest decoded structure of a reply, in bytes. A list of as many images as a node may have takes less than half.
const STRUCTURE_BYTES_MAX: usize = 64 << 20;

/// Checks each reply before it is decoded. The client must refuse replies above [`REQUEST_BYTES_MAX`], which are not checked.
#[derive(Debug, Clone)]
pub struct CheckedChannel(pub Channel);

impl Service<Request<Body>> for CheckedChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = MethodType::of(request.uri().path());
        let responding = self.0.call(request);
        Box::pin(async move {
            responding
                .await
                .map(|response| response.map(|body| check_replies(body, method)))
        })
    }
}

impl WithLimits for NodeAgentClient<CheckedChannel> {
    fn with_limits(self) -> Self {
        self.max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

impl WithLimits for EngineClient<CheckedChannel> {
    fn with_limits(self) -> Self {
        self.max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

fn check_replies(body: Body, method: Option<MethodType>) -> Body {
    // The check would only add a copy to the chunks of blobs and volumes.
    let Some(method) = method.filter(|method| !method.has_flat_response()) else {
        return body;
    };
    let messages = Messages::new(method, check_structure);
    Body::new(checked_body(axum::body::Body::new(body), messages, Arc::default()))
}

fn check_structure(method: MethodType, message: &[u8]) -> Result<(), ApiError> {
    if method.response_structure_bytes(message) <= STRUCTURE_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("would take more than {} MiB when decoded", STRUCTURE_BYTES_MAX >> 20);
    Err(ApiError::internal("reply of an agent", reason).hint("check whether the node is compromised"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reply_of_a_node_is_limited_by_its_decoded_size() {
        const EMPTY_VOLUME: [u8; 2] = [(1 << 3) | 2, 0];
        let method = MethodType::of("/gantry.internal.v1.NodeAgent/DescribeMove");
        for (volumes, is_accepted) in [(1000, true), (500_000, false)] {
            let message = EMPTY_VOLUME.repeat(volumes);
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            let frame = [vec![0], length.to_vec(), message].concat();
            let body = check_replies(Body::new(axum::body::Body::from(frame)), method);
            let read = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await;
            assert_eq!(read.is_ok(), is_accepted, "{volumes} volumes");
        }
    }
}
