//! Stores the usage that HorizontalPodAutoscalers show. `gantry_kube_translate::record_usage` decides what to write.

use std::sync::Arc;

use gantry_model::spec::Usage;
use gantry_model::{DurationMs, ServiceId};
use gantry_state::State;

use crate::context::Context;

/// Interval between two updates (`horizontal-pod-autoscaler-sync-period`).
pub const USAGE_INTERVAL: DurationMs = DurationMs::secs(15);

/// Stores one measurement. After a failure, the next one takes its place.
pub async fn record_usage(context: Arc<Context>, measured: Vec<(ServiceId, Option<Usage>)>) {
    let step = |state: &State| gantry_kube_translate::record_usage(state, context.env.as_ref(), &measured);
    loop {
        match context.commit_step(step).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return tracing::debug!(%error, "failed to store the usage of autoscalers"),
        }
    }
}
