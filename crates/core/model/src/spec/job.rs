//! Job limits: retries, deadline and time to live, and the rules for failure and success.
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
    /// A slot fails once it has failed more often than this. The other slots go on, and the job fails when they have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_limit_per_slot: Option<u32>,
    /// The job fails at once if more slots than this have failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_slots_max: Option<u32>,
    /// What the failure of a replica means. The first matching rule applies; without one, the failure counts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failure_rules: Vec<FailureRule>,
    /// The job is complete as soon as one of these rules holds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub success_rules: Vec<SuccessRule>,
    /// Whether no replica starts after the first has succeeded. The job is then complete when the others have ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_work_queue: bool,
    /// Whether an interrupted replica succeeds or fails by its exit code. Otherwise it has failed as soon as it is asked to stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_exit: bool,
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

/// A rule of Kubernetes' `podFailurePolicy`. It matches a replica by an exit code or by one of its conditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailureRule {
    /// What a match means.
    pub effect: FailureEffect,
    /// The container whose exit code counts; any when absent.
    pub container: Option<Name>,
    /// The exit codes that match. 0 never does.
    pub exit_codes: Vec<i32>,
    /// Whether the other exit codes match instead.
    pub is_inverted: bool,
    /// The conditions that match.
    pub conditions: Vec<ConditionPattern>,
}

/// What the failure of a replica means for its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureEffect {
    /// It counts against the backoff limits.
    Count,
    /// The slot is retried, and the failure does not count.
    Ignore,
    /// The slot is not retried.
    FailSlot,
    /// The job fails.
    FailJob,
}

/// The condition of a replica that is stopped for a reason that has nothing to do with its workload.
pub const CONDITION_DISRUPTED: &str = "DisruptionTarget";

/// A condition of a replica with a certain status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConditionPattern {
    /// [`CONDITION_DISRUPTED`], or a type that clients write.
    pub kind: String,
    /// Whether it holds; `None` if that is unknown.
    pub status: Option<bool>,
}

/// A rule of Kubernetes' `successPolicy`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuccessRule {
    /// The slots that count; all if empty. The ranges do not overlap.
    pub indexes: Vec<IndexRange>,
    /// How many of them must have succeeded.
    pub count: u32,
}

/// Consecutive slots, by their indexes from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IndexRange {
    /// The first index.
    pub first: u32,
    /// The last index, inclusive.
    pub last: u32,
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
