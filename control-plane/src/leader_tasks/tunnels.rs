//! Drives the rotation of the nodes' tunnel keys. `gantry_leader::rotate_tunnels` decides the steps and their timing.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::rotate_tunnels;
use gantry_state::State;

use crate::context::Context;
use crate::context::term::TermHandle;

/// Interval between checks for a due step. A rotation takes a few steps and happens once a day.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Takes each step of a rotation when it is due.
pub async fn rotate_tunnel_keys(context: Arc<Context>, term: Arc<TermHandle>) {
    let acknowledged = |node| term.acks().revision(node);
    let step = |state: &State| rotate_tunnels(state, context.env.now(), acknowledged).unwrap_or_default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Err(error) = context.commit_step(step).await {
            tracing::warn!(%error, "failed to rotate tunnel keys; retrying");
        }
    }
}
