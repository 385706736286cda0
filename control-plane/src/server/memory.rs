//! Returns memory to the OS after the start and after writes. The allocator would otherwise retain it.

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

/// Releases memory after the start and after later writes, whenever there is no burst, until `stop` is cancelled.
pub async fn release_after_bursts(context: Arc<Context>, stop: CancellationToken) {
    let mut revision = context.raft.revision();
    let releasing = async {
        loop {
            let mut seen = *revision.borrow_and_update();
            let mut idle_polls = 0;
            while idle_polls < IDLE_POLLS {
                tokio::time::sleep(POLL_INTERVAL).await;
                let before = std::mem::replace(&mut seen, *revision.borrow_and_update());
                idle_polls = if seen >= before + BURST_MIN { 0 } else { idle_polls + 1 };
            }
            context.raft.release_applied();
            task::spawn_blocking(gantry_sys::memory::release_unused);
            if revision.changed().await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(releasing).await;
}
