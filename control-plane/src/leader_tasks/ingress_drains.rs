//! Ends the drains of nodes that were excluded from the ingress. `gantry_leader::tasks::ingress_drains` decides when.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::tasks::ingress_drains::next_step;
use gantry_state::State;

use crate::context::Context;

/// Interval between checks, by which a drain of several minutes may end late.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the term ends.
pub async fn end_ingress_drains(context: Arc<Context>) {
    let step = |state: &State| next_step(state, context.env.now());
    loop {
        match context.commit_step(step).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to end the drain of a node's ingress; retrying"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
