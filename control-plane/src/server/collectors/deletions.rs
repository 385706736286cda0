//! Completes the deletions of Kubernetes objects that wait for other objects. `gantry_kube_translate::collect` decides each step.

use std::time::Duration;

use gantry_model::ApiError;
use gantry_state::{Change, State, Table};

use super::checks::Checks;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// A pass visits every stored resource. A deletion can also wait for something that causes no change, such as the end of a failure.
const PAUSE: Pause = Pause {
    factor: 50,
    min: Duration::from_millis(50),
    max: Duration::from_secs(10),
};

/// Takes the next steps of the deletions in progress whenever resources or services change.
#[derive(Default)]
pub struct CompleteDeletions {
    checks: Checks,
}

#[tonic::async_trait]
impl Task for CompleteDeletions {
    fn schedule(&self) -> Schedule {
        Schedule::new("deletions", Trigger::Changes(is_read)).with_pause(PAUSE)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let env = context.env.as_ref();
        let checks = &self.checks;
        checks.update(env.monotonic());
        let step =
            |state: &State| gantry_kube_translate::collect(state, env, &|check| checks.ask(activation, state, check));
        let has_written = context.commit_step(step).await?;
        Ok(Next::again_if(
            has_written,
            Next::Within(checks.retry_interval().unwrap_or(PAUSE.max)),
        ))
    }
}

/// A status changes when a replica exits, which may free a claim. A volume's record has its `claimRef`.
fn is_read(change: &Change) -> bool {
    matches!(
        change.key.table(),
        Table::Resource | Table::Service | Table::Status | Table::Volume | Table::CsiAttachment
    )
}
