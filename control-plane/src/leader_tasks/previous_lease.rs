//! Clears `ClusterConfig::previous_lease` once no node can hold a lease of that length.

use std::sync::Arc;

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::DurationMs;
use gantry_state::{Key, Object, Op, State, Transaction};

use crate::context::Context;

/// Interval between checks for a change. It also allows for a renewal that was decided just before one.
const POLL_INTERVAL: DurationMs = DurationMs::secs(2);

/// Two clocks drift apart by less than one part in this many.
const DRIFT_PARTS: u64 = 50;

/// Runs until the term ends.
pub async fn expire_previous_lease(context: Arc<Context>) {
    loop {
        let (previous, modified) = {
            let state = context.raft.shared_state();
            let previous = state.cluster().and_then(|cluster| cluster.config.previous_lease);
            (previous.unwrap_or_default(), state.modified(&Key::Cluster))
        };
        tokio::time::sleep((previous + DurationMs(previous.0 / DRIFT_PARTS) + POLL_INTERVAL).to_std()).await;
        if previous == DurationMs::ZERO {
            continue;
        }
        let decide = |state: &State| {
            let mut transaction = Transaction::new(context.env.now(), Vec::new());
            // Any write of the record restarts the wait, because the lease may have been raised and lowered again.
            if state.modified(&Key::Cluster) == modified {
                let mut cluster = context.cluster(state)?.clone();
                cluster.config.previous_lease = None;
                transaction.ops.push(Op::put(Object::from(cluster)));
                transaction.require.push(unchanged(state, Key::Cluster));
            }
            Ok(Decision::from(transaction))
        };
        if let Err(error) = context.commit(decide).await {
            tracing::warn!(%error, "failed to record that the previous lease has expired; retrying");
        }
    }
}
