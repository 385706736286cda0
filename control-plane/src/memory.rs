//! Returns memory to the OS after a burst of writes. The allocator would otherwise retain it.

use std::sync::Arc;
use std::time::Duration;

use gantry_rpc::task;
use tokio_util::sync::CancellationToken;

use crate::context::Context;

/// Interval between checks of the write rate.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of entries per interval that counts as a burst.
const BURST_MIN: u64 = 20;

/// Number of idle intervals to wait after a burst. By then the leader has evicted its cached assignments.
const IDLE_POLLS: u32 = 7;

/// Releases memory after each burst until `stop` is cancelled.
pub async fn release_after_bursts(context: Arc<Context>, stop: CancellationToken) {
    let mut seen = 0;
    let mut idle_polls = IDLE_POLLS;
    while stop
        .run_until_cancelled(tokio::time::sleep(POLL_INTERVAL))
        .await
        .is_some()
    {
        let before = std::mem::replace(&mut seen, context.raft.state().revision());
        idle_polls = if seen >= before + BURST_MIN {
            0
        } else {
            idle_polls.saturating_add(1)
        };
        if idle_polls == IDLE_POLLS {
            context.raft.release_applied();
            task::spawn_blocking(gantry_sys::memory::release_unused);
        }
    }
}
