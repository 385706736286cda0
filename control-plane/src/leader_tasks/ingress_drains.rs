//! Ends the drains of nodes that were excluded from the ingress. `gantry_leader::tasks::ingress_drains` decides when.

use std::time::Duration;

use gantry_leader::tasks::ingress_drains::next_step;
use gantry_model::ApiError;

use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Interval between checks, by which a drain of several minutes may end late.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Ends each drain when it is due.
#[derive(Default)]
pub struct EndIngressDrains;

#[tonic::async_trait]
impl Task for EndIngressDrains {
    fn schedule(&self) -> Schedule {
        Schedule::new("ingress-drains", Trigger::None)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let has_written = context.commit_step(|state| next_step(state, context.env.now())).await?;
        Ok(Next::again_if(has_written, Next::After(POLL_INTERVAL)))
    }
}
