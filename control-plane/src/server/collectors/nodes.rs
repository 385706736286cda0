//! Completes the writes of Nodes through the Kubernetes API: a creation when its agent has joined, and a deletion when its drain has ended.

use std::time::Duration;

use gantry_kube_translate::nodes::adopt_submitted;
use gantry_model::ApiError;
use gantry_state::{State, Table};

use crate::operations::nodes::complete_deletion;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum time between two passes, each of which visits every node.
const PAUSE: Duration = Duration::from_millis(250);

/// Takes the next step whenever a node changes, and periodically while one is being deleted.
#[derive(Default)]
pub struct CompleteNodeWrites;

#[tonic::async_trait]
impl Task for CompleteNodeWrites {
    fn schedule(&self) -> Schedule {
        Schedule::new(
            "node-writes",
            Trigger::Changes(|change| change.key.table() == Table::Node),
        )
        .with_pause(Pause::fixed(PAUSE))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        let expired_for = |node| context.env.monotonic() - term.leases().granted_until(node);
        let step = |state: &State| {
            let adoption = adopt_submitted(state, context.env.now());
            match adoption.ops.is_empty() {
                true => complete_deletion(context, state, expired_for),
                false => adoption,
            }
        };
        context.commit_step(step).await?;
        let state = context.raft.shared_state();
        let is_deleting = state.nodes().any(|node| node.metadata.deleted_at.is_some());
        Ok(if is_deleting { Next::After(PAUSE) } else { Next::Idle })
    }
}
