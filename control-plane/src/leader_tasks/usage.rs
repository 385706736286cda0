//! Stores the usage that HorizontalPodAutoscalers show. `gantry_kube_translate::record_usage` decides what to write.

use std::sync::Arc;

use gantry_leader::admission::Decision;
use gantry_model::spec::Usage;
use gantry_model::{ApiError, DurationMs, ServiceId};
use gantry_state::State;

use crate::context::Context;

/// Interval between two updates (`horizontal-pod-autoscaler-sync-period`).
pub const USAGE_INTERVAL: DurationMs = DurationMs::secs(15);

/// Stores one measurement. After a failure, the next one takes its place.
pub async fn record_usage(context: Arc<Context>, measured: Vec<(ServiceId, Option<Usage>)>) {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        Ok(Decision {
            transaction: gantry_kube_translate::record_usage(state, context.env.as_ref(), &measured),
            changes: Vec::new(),
        })
    };
    while decide(&context.raft.state()).is_ok_and(|decision| !decision.transaction.ops.is_empty()) {
        if let Err(error) = context.commit_unchecked(decide).await {
            tracing::debug!(%error, "failed to store the usage of autoscalers");
            return;
        }
    }
}
