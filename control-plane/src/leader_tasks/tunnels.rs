//! Drives the rotation of the nodes' tunnel keys. `gantry_leader::rotate_tunnels` decides the steps and their timing.

use std::time::Duration;

use gantry_leader::rotate_tunnels;
use gantry_model::ApiError;
use gantry_state::State;

use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Interval between checks for a due step. A rotation takes a few steps and happens once a day.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Takes each step of a rotation when it is due.
#[derive(Default)]
pub struct RotateTunnelKeys;

#[tonic::async_trait]
impl Task for RotateTunnelKeys {
    fn schedule(&self) -> Schedule {
        Schedule::new("tunnel-keys", Trigger::None).with_delay(POLL_INTERVAL)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        let acknowledged = |node| term.acks().revision(node);
        let step = |state: &State| rotate_tunnels(state, context.env.now(), acknowledged).unwrap_or_default();
        context.commit_step(step).await?;
        Ok(Next::After(POLL_INTERVAL))
    }
}
