//! Completes the deletions of Kubernetes objects that wait for other objects. `gantry_kube_translate::collect` decides each step.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::resource::Kind;
use gantry_raft::Topic;
use gantry_state::Table;

use super::checks::Checks;
use crate::context::Context;
use crate::context::watch_engine::Follower;

/// Minimum time between two passes that find nothing to do.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A pass visits every stored resource, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u64 = 50;

/// A deletion can also wait for something that causes no notification, such as the end of a failure.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Takes the next steps of the deletions in progress whenever resources or services change.
pub async fn complete_deletions(context: Arc<Context>) {
    let resources = Kind::ALL.into_iter().map(Topic::Resources);
    // A status changes when a replica exits, which may free a claim. A volume's record has its `claimRef`.
    let tables = [Table::Service, Table::Status, Table::Volume, Table::CsiAttachment].map(Topic::Table);
    let topics: Vec<Topic> = resources.chain(tables).collect();
    let mut follower = Follower::new(&context, &topics);
    let env = context.env.as_ref();
    let checks = Checks::new(&context);
    loop {
        checks.update();
        let started_us = env.monotonic_us();
        match context
            .commit_step(|state| gantry_kube_translate::collect(state, env, &|check| checks.ask(state, check)))
            .await
        {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to complete deletions; retrying"),
        }
        let elapsed_us = env.monotonic_us().saturating_sub(started_us);
        let pause = Duration::from_micros(elapsed_us.saturating_mul(PAUSE_FACTOR));
        tokio::select! {
            changed = tokio::time::timeout(PAUSE_MAX, follower.changed()) => if matches!(changed, Ok(Err(_))) { return },
            () = checks.changed() => {}
        }
        tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}
