//! Hands out the floating addresses and ports that become free. `gantry_leader::tasks::addresses` decides who gets them.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::tasks::addresses::{frees_addresses, next_step};
use gantry_raft::Update;
use gantry_state::State;

use crate::context::Context;
use crate::context::watch_engine::next_update;

/// The pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the term ends.
pub async fn allocate_addresses(context: Arc<Context>) {
    let (_, mut feed) = context.raft.watch_from();
    let step = |state: &State| next_step(state, context.env.now());
    loop {
        match context.commit_step(step).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to allocate the addresses of a frontend or gateway; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        loop {
            match next_update(&context, &mut feed).await {
                Some(Update::Changes { changes, .. }) if !changes.iter().any(frees_addresses) => {}
                Some(Update::Changes { .. } | Update::Reset { .. }) => break,
                None => return,
            }
        }
    }
}
