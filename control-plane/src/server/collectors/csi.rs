//! Maintains the objects that the sidecars of CSI drivers work on. `gantry_kube_translate::sync_csi` decides each step.

use std::sync::Arc;
use std::time::Duration;

use gantry_kube_translate::sync_csi;
use gantry_model::resource::Kind;
use gantry_raft::Topic;
use gantry_state::Table;

use crate::context::Context;
use crate::context::watch_engine::Follower;

/// Minimum time between two passes that find nothing to do.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A pass visits every attachment, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u64 = 10;

/// A volume reaches another node in four passes, which must fit into the 5 s of a failover.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Takes the next steps whenever an attachment, a node or a document changes.
pub async fn sync_csi_objects(context: Arc<Context>) {
    let topics = [
        Topic::Table(Table::CsiAttachment),
        Topic::Table(Table::Node),
        Topic::Resources(Kind::Generic),
    ];
    let mut follower = Follower::new(&context, &topics);
    let env = context.env.as_ref();
    loop {
        // A change is announced just before the state has it.
        drop(follower.state().await);
        let started_us = env.monotonic_us();
        match context.commit_step(|state| sync_csi(state, env)).await {
            Ok(true) => {}
            Ok(false) => {
                let elapsed_us = env.monotonic_us().saturating_sub(started_us);
                let pause = Duration::from_micros(elapsed_us.saturating_mul(PAUSE_FACTOR));
                if follower.changed_after(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to update the objects of CSI drivers; retrying");
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
    }
}
