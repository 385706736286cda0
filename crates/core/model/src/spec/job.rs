//! Job limits: retries, deadline and time to live.
//!
//! **Guarantee:** while its node is reachable, a job's slot never has two replicas that may run concurrently. If the
//! node is unreachable, the work is started elsewhere and may run twice, because a partitioned agent keeps running it.
//! A slot whose completion was not reported before its node was lost runs again. A job that cannot tolerate this must
//! be idempotent or `exclusive`. A [`OneOff`] never runs twice: it fails instead.

use serde::{Deserialize, Serialize};

use crate::{DurationMs, Name};

/// Limits of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSpec {
    /// The job fails once its containers have failed more often than this, across all slots. `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_limit: Option<u32>,
    /// The job fails if it is not complete within this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<DurationMs>,
    /// A replica fails once it has been on its node for this long, in a service of any mode. A change applies to running replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_deadline: Option<DurationMs>,
    /// The job is deleted this long after it finishes. `None` keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<DurationMs>,
    /// Set if the job is a one-off command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_off: Option<OneOff>,
}

/// A command that runs with the settings of a service. Its job has a single replica, which is never replaced, and cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OneOff {
    /// The service whose node-local data it uses. It need not exist.
    pub service: Name,
    /// Whether the command starts only when a client has attached. If the job has a `ttl`, it is stopped when that client disconnects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attached: bool,
}
