//! Drives the rotation of the nodes' tunnel keys. `gantry_leader::rotate_tunnels` decides the steps and their timing.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::admission::Decision;
use gantry_leader::rotate_tunnels;
use gantry_state::{State, Transaction};

use crate::context::Context;
use crate::leader_state::TermHandle;

/// Interval between checks for a due step. A rotation takes a few steps and happens once a day.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Rotates the keys until the term ends.
pub async fn rotate_tunnel_keys(context: Arc<Context>, term: Arc<TermHandle>) {
    let ended = term.ended.clone();
    let work = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let next = |state: &State| {
                let acknowledged = |node| term.acks().revision(node);
                rotate_tunnels(state, context.env.now(), acknowledged)
            };
            if next(&context.raft.state()).is_none() {
                continue;
            }
            let decide = |state: &State| {
                let empty = || Transaction::new(context.env.now(), Vec::new());
                Ok(Decision {
                    transaction: next(state).unwrap_or_else(empty),
                    changes: Vec::new(),
                })
            };
            if let Err(error) = context.commit(decide).await {
                tracing::warn!(%error, "failed to rotate tunnel keys; retrying");
            }
        }
    };
    ended.run_until_cancelled(work).await;
}
