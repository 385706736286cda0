//! Resource limits and timeouts of the ingress.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use socket2::TcpKeepalive;

use crate::budget::{CONNECTION_BYTES, REQUEST_BYTES};

/// Limits of an ingress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Maximum concurrent connections across all workers. Further connections wait in the accept queue.
    pub connections: usize,
    /// Maximum concurrent connections per client: an IPv4 address or an IPv6 /64 network, unless it is a trusted proxy.
    /// Further connections are closed.
    pub connections_per_client: usize,
    /// Timeout of a TLS handshake or request head. Also the idle timeout of client connections.
    pub head_timeout: Duration,
    /// Timeout of a request body while neither it nor the response makes progress. It does not apply to streams that may be idle.
    pub body_timeout: Duration,
    /// Timeout of a response whose client takes no part of it, plus the time to read the buffers at a low rate.
    pub send_timeout: Duration,
    /// Timeout for connecting to a replica.
    pub connect_timeout: Duration,
    /// Maximum size of a request head.
    pub head_bytes: usize,
    /// Maximum number of request headers.
    pub headers: usize,
    /// Maximum concurrent HTTP/2 streams per connection.
    pub streams: u32,
    /// The memory for open requests with their buffered bodies, and for upgraded and relayed connections. Each namespace and each client
    /// has a share. Further requests get 503 and 429.
    pub request_bytes: u64,
    /// The memory for the connections without an admitted request. Beyond it, those of the clients with the most are closed.
    pub idle_bytes: u64,
    /// The memory for compiled regular expressions. The rules for which it has no room answer 503.
    pub expression_bytes: u64,
    /// The disk space for buffered request bodies, if the disk has twice as much to spare. Each namespace and each client has a share.
    pub spool_bytes: u64,
    /// Maximum idle connections per replica and worker.
    pub idle_per_replica: usize,
    /// Idle timeout of replica connections, below the 5 s after which some servers close theirs.
    pub idle_timeout: Duration,
    /// Maximum idle time of a connection used for a non-retryable request. The server may be closing an older one: Gunicorn with threads
    /// does so after 2 s, the earliest of those measured in `docs/reference/ingress/backends.md`.
    pub non_retryable_idle_max: Duration,
    /// How long a replica that refused a connection is avoided while others are available.
    pub failure_cooldown: Duration,
    /// Maximum UDP sessions, each of which holds a local port. The listeners get equal shares, and replace their least recently used.
    pub udp_sessions: usize,
    /// How long a UDP session lasts without a datagram in either direction, as for a stream in Linux's connection tracking.
    pub udp_timeout: Duration,
}

impl Default for Limits {
    /// The defaults allow a 64 KiB head (Traefik: 1 MiB, nginx: 32 KiB), 100 headers and 30 s.
    fn default() -> Self {
        Self {
            connections: 16_384,
            connections_per_client: 4_096,
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(60),
            send_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(1),
            head_bytes: 64 * 1024,
            headers: 100,
            streams: 200,
            request_bytes: 1 << 30,
            idle_bytes: 256 << 20,
            expression_bytes: 512 << 20,
            spool_bytes: 64 << 30,
            idle_per_replica: 256,
            idle_timeout: Duration::from_millis(4_500),
            non_retryable_idle_max: Duration::from_millis(500),
            failure_cooldown: Duration::from_secs(1),
            udp_sessions: 8_192,
            udp_timeout: Duration::from_secs(120),
        }
    }
}

impl Limits {
    /// Returns the limits with half of this memory for requests, a quarter for regular expressions and an eighth for idle connections.
    /// The number of connections grows with it, so that a flood reaches the budgets, which have shares, before it reaches that number.
    #[must_use]
    pub fn for_memory(&self, bytes: u64) -> Self {
        let request_bytes = bytes / 2;
        let idle_bytes = bytes / 8;
        let affordable = usize::try_from(request_bytes / REQUEST_BYTES + idle_bytes / CONNECTION_BYTES);
        Self {
            connections: self.connections.max(affordable.unwrap_or(usize::MAX)),
            request_bytes,
            idle_bytes,
            expression_bytes: bytes / 4,
            ..self.clone()
        }
    }
}

/// HTTP/2 flow control window of a client's stream.
pub const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// HTTP/2 flow control window of a client's connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// What may be queued for an HTTP/2 stream before its next part is taken: one frame. Hyper's defaults are 400 KiB and 1 MiB.
pub const SEND_BUFFER_BYTES: usize = 16 << 10;
/// Listen backlog. The kernel caps it at `net.core.somaxconn` (4096).
pub const BACKLOG: i32 = 4_096;
/// Ends the idle streams of a client or a replica whose machine is gone, after two minutes. Go's servers take about as long.
pub const TCP_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10))
    .with_retries(6);
/// What a client may not have read of the responses that have ended: Linux buffers up to 4 MiB at the sender and 6 MiB at the receiver.
pub const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// The lowest rate at which a client is assumed to read those bytes: that of a 32 kbit/s audio stream.
pub const READ_BYTES_PER_SECOND_MIN: u64 = 4_000;
/// Delay before accepting again after running out of file descriptors.
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How long a connected client may take to send its first bytes during shutdown.
pub const SHUTDOWN_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a TLS handshake with a replica, as in Go's HTTP client.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the buffer for each direction of a relayed connection: one TLS record.
pub const RELAY_BYTES: usize = 16 << 10;
/// How long a process that has handed over its sockets still relays the replies of its UDP sessions.
pub const UDP_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a process that gets no more updates still buffers a body of unknown length. It must have its routes afterwards.
pub const BUFFERING_DRAIN_TIMEOUT: Duration = Duration::from_secs(55);
/// Maximum number of a worker's connections to replicas that their rules keep idle for longer than the default: 8 MiB of read buffers.
pub const LONG_IDLE_MAX: usize = 1024;
/// Interval between sweeps of idle upstream connections.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a disconnect after a client's last request may go unnoticed. A timer that fires before the next sweep would
/// cost a system call to wake the reactor.
pub const UNREGISTERED_MAX: Duration = SWEEP_INTERVAL;
/// Maximum size of a response head or trailer section. Larger ones yield 502 Bad Gateway. HAProxy allows 16 KiB by default, and nginx
/// one page. A replica can stall in the middle of one, so it must fit into what the budget reserves for a request.
pub const RESPONSE_HEAD_BYTES_MAX: usize = 32 << 10;
/// Maximum number of response headers or trailers. nginx limits only their size, by default to what 256 lines of 16 bytes take.
pub const RESPONSE_HEADERS_MAX: usize = 256;
/// Maximum number of trailers that a request may announce. Others are dropped.
pub const TRAILERS_MAX: usize = 100;
/// Maximum length of a chunk size line including extensions, as in Go's `net/http`.
pub const CHUNK_LINE_BYTES_MAX: usize = 4 << 10;
/// Initial size of the read buffer for a replica, which an idle connection keeps.
pub const READ_BYTES_MIN: usize = 8 << 10;
const _: () = assert!(RESPONSE_HEAD_BYTES_MAX as u64 + READ_BYTES_MIN as u64 <= REQUEST_BYTES);
/// Maximum size of that buffer, for a response that has the budget. Smaller buffers need more system calls; larger ones need more memory per slow client.
pub const READ_BYTES_MAX: usize = 256 << 10;
/// Maximum default number of threads, since the ingress shares the node with workloads.
pub const WORKERS_MAX: usize = 8;
/// Capacity of the access log queue. Further lines are dropped and counted.
pub const LOG_QUEUE_LEN: usize = 65_536;
/// Size at which the access log is rotated to `FILE.1`.
pub const LOG_BYTES_MAX: u64 = 256 << 20;
