//! Runs the garbage collector. `gantry_leader::tasks::garbage` decides what to delete.

use std::sync::Arc;
use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_translate::{Check, GARBAGE_COLLECTOR, Verdict};
use gantry_leader::admission::Decision;
use gantry_leader::tasks::garbage;
use gantry_model::Uid;
use gantry_state::{Key, State};

use super::checks::Checks;
use crate::context::Context;
use crate::context::watch_engine::until_newer;

/// Minimum interval between checks for missing owners. A check reads one index entry unless there are any.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delays after failed commits. A rejected transaction is a log entry too.
const RETRY: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(10));

/// Deletes objects whose owners are gone, until the term ends.
pub async fn collect_garbage(context: Arc<Context>) {
    let env = context.env.as_ref();
    let mut cursor = garbage::Cursor::default();
    let mut retry = RETRY;
    let checks = Checks::new(&context);
    let collect = |state: &State, start: &garbage::Cursor| {
        let may_delete =
            |key: &Key| checks.ask(state, Check::deletion(state, key, GARBAGE_COLLECTOR)) == Verdict::Passed;
        garbage::collect_garbage(state, env, start, &may_delete)
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(revision) = idle_revision(context.raft.shared_state()) {
            until_newer(&context, revision).await;
        }
        checks.update();
        loop {
            let (found, next) = collect(&context.raft.state(), &cursor);
            // The cursor advances even if the commit fails, so that one batch cannot block the others.
            let start = std::mem::replace(&mut cursor, next);
            if found.ops.is_empty() {
                break;
            }
            let decide = |state: &State| Ok(Decision::from(collect(state, &start).0));
            if let Err(error) = context.commit_unchecked(decide).await {
                tracing::warn!(%error, "failed to delete objects without owners; retrying");
                tokio::time::sleep(retry.next_delay(env)).await;
                break;
            }
            retry.reset();
        }
    }
}

/// Returns the revision of a state in which no owner is missing.
fn idle_revision(state: Arc<State>) -> Option<u64> {
    let is_idle = state.dependents_of_missing((Uid(0), Key::Cluster)).next().is_none();
    is_idle.then_some(state.revision())
}
