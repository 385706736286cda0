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
        let client = NodeAgentClient::new(channel).max_decoding_message_size(RECORD_BYTES_MAX);
        Ok((client, memory))
    }
}
