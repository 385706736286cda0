//! Runs the garbage collector. `gantry_leader::tasks::garbage` decides what to delete.

use std::time::Duration;

use gantry_kube_translate::{Check, GARBAGE_COLLECTOR, Verdict};
use gantry_leader::admission::Decision;
use gantry_leader::tasks::garbage;
use gantry_model::ApiError;
use gantry_state::{Key, State};

use super::checks::Checks;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum interval between checks for missing owners. A check reads one index entry unless there are any.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes the objects whose owners are gone.
#[derive(Default)]
pub struct CollectGarbage {
    cursor: garbage::Cursor,
    checks: Checks,
}

#[tonic::async_trait]
impl Task for CollectGarbage {
    fn schedule(&self) -> Schedule {
        Schedule::new("garbage", Trigger::Revision).with_pause(Pause::fixed(POLL_INTERVAL))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let env = context.env.as_ref();
        let checks = &self.checks;
        checks.update(env.monotonic());
        let start = std::mem::take(&mut self.cursor);
        let collect = |state: &State| {
            let may_delete = |key: &Key| {
                checks.ask(activation, state, Check::deletion(state, key, GARBAGE_COLLECTOR)) == Verdict::Passed
            };
            garbage::collect_garbage(state, env, &start, &may_delete)
        };
        let state = context.raft.shared_state();
        if state.missing_owners().next().is_none() {
            return Ok(Next::Idle);
        }
        let (found, next) = collect(&state);
        // The cursor advances even if the commit fails, so that one batch cannot block the others.
        self.cursor = next;
        if found.ops.is_empty() {
            return Ok(Next::After(POLL_INTERVAL));
        }
        context
            .commit_unchecked(|state| Ok(Decision::from(collect(state).0)))
            .await?;
        Ok(Next::Again)
    }
}
