//! Connections between members and from clients: gRPC over HTTP/2 and TLS 1.3 with certificates from the cluster CA,
//! plus HTTP/1.1 for clients of the image registry.
//!
//! **Invariant:** every connection is encrypted. A caller without a certificate can reach only enrolment, the registry
//! and the paths of [`http`], and a revoked caller nothing; this is decided before a request body is read. A server's listener leaves
//! that decision on gRPC calls to its access layer, which also accepts bearer tokens.
//! **Invariant:** only [`status`] converts between errors and status codes.
//! Out of scope: service implementations (`control-plane`, `agent`), and who may be issued a certificate.

mod agent_runtime;
mod bearer;
mod caller;
mod checked_channel;
mod compatibility;
mod connect;
mod connect_failure;
mod connection_table;
mod credentials;
pub mod diagnostics;
mod enroll;
pub mod http;
pub mod keyed_limiter;
mod ledger;
pub mod limiter;
mod limits;
mod liveness;
mod local;
pub mod local_address;
mod paced;
mod pool;
pub mod renewal;
mod retry;
pub mod reverse_tunnel;
mod revocations;
mod server;
pub mod session;
pub mod status;
#[cfg(target_os = "linux")]
pub mod systemd;
pub mod task;
pub mod timeouts;
mod tls;
mod tunnel_client;
pub mod udp_heartbeat;
mod version;
pub mod wake_gate;

pub use agent_runtime::AgentRuntime;
pub use bearer::{Bearer, BearerChannel};
pub use caller::{Caller, require};
pub use checked_channel::CheckedChannel;
pub use compatibility::check_compatibility;
pub use connect::{Channels, Remote};
pub use connect_failure::ConnectFailure;
pub use credentials::Credentials;
pub use enroll::{Enrolled, enroll, enroll_again, enroll_channel, enroll_with_secret};
pub use limits::{
    CALL_TIMEOUT, CONNECT_TIMEOUT, CONNECTION_AGE_MAX, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, LOG_WINDOW_BYTES,
    REPLY_BYTES_MAX, REQUEST_BYTES_MAX, WithLimits,
};
pub use local::{LocalAccess, LocalRoot, call_as_root, serve_local};
pub use pool::{Idempotency, ServerPool};
pub use retry::RetryPolicy;
pub use revocations::Revocations;
pub use server::{PodListener, ServeOptions, serve, serve_with_options};
pub use tls::CredentialsError;
pub use version::supported_versions;
