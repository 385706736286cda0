//! Connection and message limits, with their rationale.

use std::time::Duration;

use tonic::transport::Channel;

/// Maximum size of a request message. A manifest with all its configs and secrets (at most 1 MiB each) fits many times over.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;

/// Largest message of a route that needs no credential, or that is unknown. An enrolment takes under 1 KiB, or 3 KiB with a previous
/// certificate.
pub(crate) const SMALL_MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Largest body of the Kubernetes API, as in kube-apiserver.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 3 << 20;

/// Largest image manifest: what the OCI distribution specification requires a registry to accept.
pub(crate) const MANIFEST_BYTES_MAX: usize = 4 << 20;

/// What a request counts as apart from its messages: its head and its task.
pub(crate) const REQUEST_BYTES: usize = 16 << 10;

/// What a stream to or from a node counts as: a flow control window, the queues on the way, and often a connection.
pub(crate) const RELAY_BYTES: usize = 512 << 10;

/// Time for a request's body, or for the first message of its stream, in addition to [`transfer_time`].
pub(crate) const READ_TIMEOUT: Duration = CALL_TIMEOUT;

/// Time for a later message once it has started, and between the parts of an upload. Another stream may hold the connection's window.
pub(crate) const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Time until a response starts. The slowest handler lists the snapshots of a volume for up to 300 s.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(360);

/// Time for a client to read a part of a response, in addition to [`transfer_time`].
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a refused client is asked to wait. `Retry-After` has no shorter delay.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The limits on users and connections grow by their base value for each this many nodes, whose pods are clients too.
pub(crate) const NODES_PER_SCALE_STEP: usize = 16;

/// Returns the time that the slowest supported link, of 64 KiB/s, takes for this many bytes.
pub(crate) const fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes >> 16) as u64)
}

/// Largest reply: all replicas of a large cluster in one list (100,000 of about 2 KiB).
pub const REPLY_BYTES_MAX: usize = 256 << 20;

/// A machine that does not respond within this time is considered unreachable, and the next one is tried.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout of a unary call.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle time after which the kernel sends TCP keep-alive probes, one per second. A dead machine does not close its
/// connections, and agents must notice before the next leader marks their nodes down, which happens one lease (5 s)
/// after its election (0.8 to 1.5 s). The kernels handle the probes, so they cost a leader with 5,000 nodes nothing.
pub(crate) const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(2);

/// A peer that acknowledges nothing for this long is considered dead.
pub(crate) const TCP_USER_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval of HTTP/2 pings on an idle connection, which detect a hung process on a healthy machine.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The ping interval on the server side; members probe their own connections. For an agent, the kernel sends keep-alive probes instead.
pub(crate) const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

/// A ping that is not acknowledged within this time closes the connection.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections are closed and re-established after this time, so that a replaced certificate stops working.
pub const CONNECTION_AGE_MAX: Duration = Duration::from_secs(12 * 3600);

/// Connections that use replaced credentials stay open for between half of this time and all of it.
pub(crate) const REPLACED_GRACE: Duration = Duration::from_secs(60);

/// A closing connection may finish its calls for this long. After that, streams are aborted and their owners reopen
/// them.
pub(crate) const CLOSING_GRACE: Duration = Duration::from_secs(30);

/// Timeout for each of the client's two handshake flights. Gantry's own clients give up after the same time.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = CONNECT_TIMEOUT;

/// An agent handshake releases its permits after this time even if it has not finished, so stalled clients cannot hold them.
pub(crate) const HANDSHAKE_PERMIT_MAX: Duration = Duration::from_millis(250);

/// Time between a revocation and the closing of the identity's connections: enough to send the response to an admin who revoked
/// their own identity, and well within the documented second.
pub(crate) const REVOKED_GRACE: Duration = Duration::from_millis(300);

/// How long a new connection of a revoked identity stays open to receive the reason for the rejection.
pub(crate) const REVOKED_AGE_MAX: Duration = Duration::from_secs(10);

/// Timeout for reading the head of an HTTP/1.1 request; also the idle timeout between requests.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum accepted HTTP/2 frame size, so that image layers arrive in frames of this size instead of 16 KiB.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Maximum concurrent agent handshakes. Each costs about 1 ms of CPU time, so more would only move the queue out of the
/// kernel.
pub(crate) const HANDSHAKES_MAX: usize = 256;

/// Concurrent agent handshakes from one address; the other permits stay available to other addresses.
pub(crate) const HANDSHAKES_PER_ADDRESS_MAX: usize = HANDSHAKES_MAX / 2;

/// What the requests and connections of all callers other than members and admins may add to the memory of a small cluster's server.
pub(crate) const FLOOD_BYTES_MAX: usize = 128 << 20;

/// The TLS and HTTP/2 buffers of such a connection after it has been busy, as measured with `tests/bench/flood`.
pub(crate) const CONNECTION_BYTES: usize = 128 << 10;

/// Established connections without a valid credential: enrolments, health checks and browsers.
pub(crate) const ANONYMOUS_CONNECTIONS_MAX: usize = 128;

/// Established connections of users other than admins.
pub(crate) const USER_CONNECTIONS_MAX: usize = 256;

/// Concurrent requests on a connection without the certificate of a member or an admin; RFC 9113 (6.5.2) recommends at least 100.
/// Kubernetes clients open another connection when they reach it.
pub(crate) const SMALL_STREAMS_MAX: u32 = 100;

/// HTTP/2 flow control window of a stream on such a connection: 1 Gbit/s with 1 ms of latency.
pub(crate) const SMALL_STREAM_WINDOW_BYTES: u32 = 128 << 10;

/// The window of such a connection has room for this many stalled streams.
pub(crate) const WINDOWS_PER_CONNECTION: u32 = 4;

/// The window of a stream if the handshake has verified a user's certificate: 20 MB/s with 50 ms of latency.
pub(crate) const CERTIFIED_STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// What such a connection queues for one response, and so the largest head of an HTTP/1.1 request. A URL can have 64 KiB.
pub(crate) const SMALL_BUFFER_BYTES: usize = 80 << 10;

/// The encrypted bytes that such a connection queues: two TLS records.
pub(crate) const SMALL_TLS_BUFFER_BYTES: usize = 32 << 10;

/// Connections with an incomplete handshake, at 5 to 64 KiB each.
pub(crate) const PENDING_HANDSHAKES_BASE: usize = 512;

/// The same for a large cluster. After a failover all agents connect at once, and users must not wait behind the slow ones.
pub(crate) const PENDING_HANDSHAKES_MAX: usize = 16_384;

/// HTTP/2 flow control window of one log from a node. A request may read thousands at once.
pub const LOG_WINDOW_BYTES: u32 = 32 << 10;

/// HTTP/2 flow control window of a user's stream from a node, which a server buffers while the user does not read.
pub(crate) const USER_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Maximum concurrent calls on one connection. A whole machine shares one connection, including its log streams.
pub(crate) const STREAMS_MAX: u32 = 4096;

/// HTTP/2 flow control window of a stream; enough to transfer images at 1 Gbit/s with up to 25 ms of latency.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// HTTP/2 flow control window of a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// HTTP/2 flow control window of a relayed session, which bounds what a server buffers for a slow agent.
pub(crate) const RELAY_STREAM_WINDOW_BYTES: u32 = 64 << 10;

/// HTTP/2 flow control window of a connection with relayed sessions. Stalled streams cannot exhaust it.
pub(crate) const RELAY_CONNECTION_WINDOW_BYTES: u32 = STREAMS_MAX * RELAY_STREAM_WINDOW_BYTES;

const _: () = assert!(REQUEST_BYTES_MAX <= REPLY_BYTES_MAX);
const _: () = assert!(STREAM_WINDOW_BYTES <= CONNECTION_WINDOW_BYTES);
const _: () = assert!(CONNECT_TIMEOUT.as_millis() < CALL_TIMEOUT.as_millis());

/// Sets the message limits of a generated client or server. Every instance must go through this.
///
/// Only the receiver enforces a limit: tonic breaks the stream if a message exceeds the sender's limit, but returns a
/// status with both sizes if it exceeds the receiver's.
pub trait WithLimits: Sized {
    /// Applies [`REQUEST_BYTES_MAX`] and [`REPLY_BYTES_MAX`]. The reply of an agent to another member has the limit of a request.
    #[must_use]
    fn with_limits(self) -> Self;
}

macro_rules! limits {
    ($($package:ident: $module_client:ident::$client:ident, $module_server:ident::$server:ident, $reply_bytes_max:ident;)*) => {$(
        impl WithLimits for gantry_proto::$package::$module_client::$client<Channel> {
            fn with_limits(self) -> Self {
                self.max_decoding_message_size($reply_bytes_max)
            }
        }

        impl<T> WithLimits for gantry_proto::$package::$module_server::$server<T> {
            fn with_limits(self) -> Self {
                self.max_decoding_message_size(REQUEST_BYTES_MAX)
            }
        }
    )*};
}

limits! {
    api: cluster_client::ClusterClient, cluster_server::ClusterServer, REPLY_BYTES_MAX;
    api: engine_client::EngineClient, engine_server::EngineServer, REPLY_BYTES_MAX;
    api: enrollment_client::EnrollmentClient, enrollment_server::EnrollmentServer, REPLY_BYTES_MAX;
    internal: node_agent_client::NodeAgentClient, node_agent_server::NodeAgentServer, REQUEST_BYTES_MAX;
    internal: raft_client::RaftClient, raft_server::RaftServer, REPLY_BYTES_MAX;
    internal: session_client::SessionClient, session_server::SessionServer, REPLY_BYTES_MAX;
}
