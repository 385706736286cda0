//! Gives back the memory that a burst of work took: the allocator would keep it for the next one.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::context::Context;

/// Between two looks at how much was written.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Entries between two looks that make a burst.
const BURST_MIN: u64 = 20;

/// Looks after its end: by then a leader has forgotten what it made for its nodes.
const CALM_LOOKS: u32 = 7;

/// Watches until `stop`.
pub async fn release_after_bursts(context: Arc<Context>, stop: CancellationToken) {
    let (mut seen, mut calm) = (0, CALM_LOOKS);
    while stop.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_some() {
        let before = std::mem::replace(&mut seen, context.raft.state().revision());
        calm = if seen >= before + BURST_MIN {
            0
        } else {
            calm.saturating_add(1)
        };
        if calm == CALM_LOOKS {
            context.raft.release_applied();
            tokio::task::spawn_blocking(gantry_sys::memory::release_unused);
        }
    }
}
