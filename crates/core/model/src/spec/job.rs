//! Job limits: retries, deadline and time to live.
//!
//! **Guarantee:** while its node is reachable, a job's slot never has two replicas that may run concurrently. If the
//! node is unreachable, the work is started elsewhere and may run twice, because a partitioned agent keeps running it.
//! A slot whose completion was not reported before its node was lost runs again. A job that cannot tolerate this must
//! be idempotent or `exclusive`.

use serde::{Deserialize, Serialize};

use crate::DurationMs;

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
    /// The job is deleted this long after it finishes. `None` keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<DurationMs>,
}
