//! Clears `ClusterConfig::previous_lease` once no node can hold a lease of that length.

use gantry_leader::admission::{Decision, unchanged};
use gantry_model::{ApiError, DurationMs};
use gantry_state::{Key, Object, Op, State, Transaction};

use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Allows for a renewal that was decided just before the lease was changed.
const MARGIN: DurationMs = DurationMs::secs(2);

/// Two clocks drift apart by less than one part in this many.
const DRIFT_PARTS: u64 = 50;

/// Waits for the previous lease after each write of the cluster record, because the lease may have been raised and lowered again.
#[derive(Default)]
pub struct ExpirePreviousLease {
    /// The revision of that write.
    modified: u64,
    /// When it was first seen, on the monotonic clock.
    seen_at: DurationMs,
}

#[tonic::async_trait]
impl Task for ExpirePreviousLease {
    fn schedule(&self) -> Schedule {
        Schedule::new("previous-lease", Trigger::Changes(|change| change.key == Key::Cluster))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let state = context.raft.shared_state();
        let Some(previous) = state.cluster().and_then(|cluster| cluster.config.previous_lease) else {
            return Ok(Next::Idle);
        };
        let now = context.env.monotonic();
        let modified = state.modified(&Key::Cluster);
        if modified != self.modified {
            self.modified = modified;
            self.seen_at = now;
        }
        let expires_at = self.seen_at + previous + DurationMs(previous.0 / DRIFT_PARTS) + MARGIN;
        if now < expires_at {
            return Ok(Next::Within(expires_at.saturating_sub(now).to_std()));
        }
        let decide = |state: &State| {
            let mut transaction = Transaction::new(context.env.now(), Vec::new());
            if state.modified(&Key::Cluster) == modified {
                let mut cluster = context.cluster(state)?.clone();
                cluster.config.previous_lease = None;
                transaction.ops.push(Op::put(Object::from(cluster)));
                transaction.require.push(unchanged(state, Key::Cluster));
            }
            Ok(Decision::from(transaction))
        };
        context.commit(decide).await?;
        Ok(Next::Idle)
    }
}
