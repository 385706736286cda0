//! The requests of the agent to the ingress process, and their responses.

use std::collections::BTreeMap;

use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use gantry_model::trial::Evidence;
use serde::{Deserialize, Serialize};

use crate::recent::TakenRequests;
use crate::snapshot::SnapshotDelta;
use crate::stats::Report;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Applies a delta. The response is sent once it is in effect.
    Change(Box<SnapshotDelta>),
    /// The response is sent once the deltas in progress are in effect.
    Flush,
    Report,
    TakeRequests,
    TakeDemand,
    TakeEvidence,
    /// A long poll. The response is whether a request needs a wake-up.
    WaitForDemand,
    /// Stops listening for good, and applies only the endpoints and ports of a delta. It is repeated for each delta.
    Exclude(Box<SnapshotDelta>),
    IsExcluded,
    /// Keeps an excluded process running for as long as those that it has replaced may need endpoints. The agent updates them only while
    /// there is a current process.
    Linger,
    Shutdown,
}

/// Only the content is sent, because the agent knows what it has requested.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Response {
    /// Carries the errors that affect serving.
    Changed(Vec<String>),
    Flushed,
    Report(Box<Report>),
    Counts(TakenRequests),
    Demand(BTreeMap<ServiceId, Flow>),
    Evidence(BTreeMap<ServiceId, Vec<Evidence>>),
    NeedsWakeUp(bool),
    IsExcluded(bool),
    Lingering,
    ShuttingDown,
}
