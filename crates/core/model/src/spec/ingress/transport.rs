//! How a rule's requests are sent to replicas: the buffering of bodies, the timeouts of connections, and further retries.

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{ByteSize, DurationMs};

/// How much of a buffered request body stays in memory by default. Forms and API calls rarely have more.
pub const BODY_BUFFER_MEMORY: ByteSize = ByteSize(64 << 10);
/// Maximum idle timeout of a connection to a replica. The ingress forgets a backend after five minutes without a request.
pub const BACKEND_IDLE_TIMEOUT_MAX: DurationMs = DurationMs::secs(300);

/// The settings for the connections to a rule's backends. An absent one has the ingress's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackendTransport {
    /// Timeout for connecting to one replica; not zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<DurationMs>,
    /// How long a replica may stop reading a request body over HTTP/1; not zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_timeout: Option<DurationMs>,
    /// How long an idle HTTP/1 connection is kept; zero disables keep-alive. A request that cannot be retried uses only a fresh one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<DurationMs>,
    /// The statuses, from 400 to 599, after which a request that is safe to retry goes to another replica.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retry_statuses: Vec<u16>,
    /// The time from the first attempt after which no retry starts; not zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_timeout: Option<DurationMs>,
}

static_default!(BackendTransport);
