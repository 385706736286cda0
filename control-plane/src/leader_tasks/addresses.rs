//! Hands out the floating addresses and ports that become free. `gantry_leader::tasks::addresses` decides who gets them.

use gantry_leader::tasks::addresses::{frees_addresses, next_step};
use gantry_model::ApiError;

use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Serves the frontends and gateways that wait whenever an address becomes free.
#[derive(Default)]
pub struct AllocateAddresses;

#[tonic::async_trait]
impl Task for AllocateAddresses {
    fn schedule(&self) -> Schedule {
        Schedule::new("addresses", Trigger::Changes(frees_addresses))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let has_written = context.commit_step(|state| next_step(state, context.env.now())).await?;
        Ok(Next::again_if(has_written, Next::Idle))
    }
}
