//! Completes the deletions of Kubernetes objects that wait for other objects. `gantry_kube_translate::collect` decides each step.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::admission::Decision;
use gantry_model::ApiError;
use gantry_model::resource::Kind;
use gantry_raft::Topic;
use gantry_state::{State, Table};

use crate::context::Context;
use crate::leader_state::TermHandle;

/// Minimum time between two passes that find nothing to do.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A pass visits every stored resource, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u64 = 50;

/// A deletion can also wait for something that causes no notification, such as the end of a failure.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Takes the next steps of the deletions in progress whenever resources or services change, until the term ends.
pub async fn complete_deletions(context: Arc<Context>, term: Arc<TermHandle>) {
    let resources = Kind::ALL.into_iter().map(Topic::Resources);
    // A status changes when a replica exits, which may free a claim.
    let tables = [Table::Service, Table::Status].map(Topic::Table);
    let topics: Vec<Topic> = resources.chain(tables).collect();
    let mut changed = context.raft.resource_history().subscribe(&topics);
    let work = async {
        loop {
            let started_us = context.env.monotonic_us();
            match step(&context).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "failed to complete deletions; retrying"),
            }
            let elapsed_us = context.env.monotonic_us().saturating_sub(started_us);
            let pause = Duration::from_micros(elapsed_us.saturating_mul(PAUSE_FACTOR));
            if matches!(tokio::time::timeout(PAUSE_MAX, changed.changed()).await, Ok(Err(_))) {
                return;
            }
            tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    };
    term.ended.run_until_cancelled(work).await;
}

/// Returns whether there was something to do.
async fn step(context: &Context) -> Result<bool, ApiError> {
    let decide = |state: &State| -> Result<Decision, ApiError> {
        Ok(Decision {
            transaction: gantry_kube_translate::collect(state, context.env.as_ref()),
            changes: Vec::new(),
        })
    };
    if decide(&context.raft.state())?.transaction.ops.is_empty() {
        return Ok(false);
    }
    let committed = context.commit_unchecked(decide).await?;
    Ok(!committed.decision.transaction.ops.is_empty())
}
