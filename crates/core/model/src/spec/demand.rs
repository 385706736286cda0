//! What a service does with no demand and with too much: it sleeps, and the ingress queues requests.

use serde::{Deserialize, Serialize};

use crate::DurationMs;
use crate::boxed_or_default::static_default;

/// The idle time after which a service with `autoscale.min: 0` sleeps, unless it sets its own.
pub const SLEEP_AFTER: DurationMs = DurationMs::secs(300);
/// The default number of requests that wait for one service in the ingress of one node.
pub const QUEUE_SIZE: u32 = 1024;
/// The default time for which a request or connection waits for a replica. It covers the start of a slow application.
pub const QUEUE_TIMEOUT: DurationMs = DurationMs::secs(60);

/// The settings for idleness and overload. The default never sleeps, and limits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DemandSpec {
    /// The time without requests and connections after which all replicas stop, until the next one arrives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep_after: Option<DurationMs>,
    /// The most requests that the ingress of one node has in progress at one replica; at least 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrency: Option<u32>,
    /// Replaces [`QUEUE_SIZE`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_size: Option<u32>,
    /// Replaces [`QUEUE_TIMEOUT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<DurationMs>,
}

static_default!(DemandSpec);
