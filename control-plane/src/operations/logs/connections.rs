//! The connections through which one request reads logs.
//!
//! **Invariant:** they are not shared with other requests, because a client that stops reading stalls them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_model::object::Node;
use gantry_model::{ApiError, NodeId};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::limiter::{Reservation, Share};
use gantry_rpc::{Channels, LOG_WINDOW_BYTES, Remote};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::transport::Channel;

use crate::context::Context;
use crate::context::current_call::Call;

/// The buffers of TLS and HTTP/2 for one node.
const CONNECTION_BYTES: usize = 64 << 10;

/// The flow control window of one log, and the decoder's buffer.
const STREAM_BYTES: usize = LOG_WINDOW_BYTES as usize + (16 << 10);

/// The largest record that a node may send. A shim splits lines at 16 KiB, and a request holds a record of each of its logs.
const RECORD_BYTES_MAX: usize = 128 << 10;

/// One connection per node, each counted against the caller's share.
pub(super) struct Connections {
    channels: Channels,
    share: Share,
    nodes: Mutex<BTreeMap<NodeId, (Channel, Arc<Reservation>)>>,
}

/// What one log counts as until it is dropped.
pub(super) struct LogMemory {
    _connection: Arc<Reservation>,
    _stream: Reservation,
}

impl Connections {
    /// Creates the connections of the current call.
    pub(super) fn new(context: &Context) -> Self {
        Self {
            channels: context.channels.clone(),
            share: Call::current_share(),
            nodes: Mutex::default(),
        }
    }

    /// Returns a client for one more log of a node, unless the caller's share has no room for it.
    pub(super) fn client(&self, node: &Node) -> Result<(NodeAgentClient<Channel>, LogMemory), ApiError> {
        let stream = self.share.reserve(STREAM_BYTES)?;
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        let (channel, connection) = match nodes.entry(node.id) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let connection = Arc::new(self.share.reserve(CONNECTION_BYTES)?);
                let channel = self.channels.log_channel(&node.address, Remote::Agent(node.id));
                entry.insert((channel, connection)).clone()
            }
        };
        let memory = LogMemory {
            _connection: connection,
            _stream: stream,
        };
        Ok((log_client(channel), memory))
    }
}

fn log_client<T: GrpcService<Body, ResponseBody = Body>>(transport: T) -> NodeAgentClient<T> {
    NodeAgentClient::new(transport).max_decoding_message_size(RECORD_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::http::{Request, Response};
    use bytes::Bytes;
    use gantry_proto::api::{LogRecord, LogsRequest};
    use http_body_util::Full;
    use prost::Message;

    use super::*;

    /// Returns a gRPC response with one uncompressed record.
    fn response(bytes: usize) -> Response<Body> {
        let record = LogRecord {
            replica: "a".repeat(bytes),
            ..LogRecord::default()
        };
        let mut frame = vec![0_u8];
        frame.extend(u32::try_from(record.encoded_len()).unwrap().to_be_bytes());
        frame.extend(record.encode_to_vec());
        Response::new(Body::new(Full::new(Bytes::from(frame))))
    }

    #[tokio::test]
    async fn an_oversized_record_of_a_node_is_refused() {
        for (bytes, expected) in [(16 << 10, None), (RECORD_BYTES_MAX, Some(tonic::Code::OutOfRange))] {
            let node =
                tower::service_fn(move |_: Request<Body>| std::future::ready(Ok::<_, Infallible>(response(bytes))));
            let reply = log_client(node).logs(LogsRequest::default()).await.unwrap();
            let error = reply.into_inner().message().await.err();
            assert_eq!(error.as_ref().map(tonic::Status::code), expected);
        }
    }
}
