//! The leader's task for the Gateway API. `gantry_kube_translate::gateway` decides.
//!
//! **Invariant:** it has no timer, and holds nothing while the cluster has no definition of that API.

use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_translate::gateway::{Controller, is_installed};
use gantry_model::ApiError;
use gantry_model::panic::contain;
use gantry_model::resource::Kind;
use gantry_raft::Topic;
use gantry_state::{Change, Outcome, Precondition, State, Table};

use crate::context::{Context, Cost};
use crate::runner::{Activation, Changes, Next, Schedule, Task, Trigger};

/// What the controller reads. Replicas and their statuses are not among it.
const TOPICS: [Topic; 10] = [
    Topic::Resources(Kind::Generic),
    Topic::Resources(Kind::Namespace),
    Topic::Resources(Kind::Config),
    Topic::Resources(Kind::Secret),
    Topic::Resources(Kind::Frontend),
    Topic::Resources(Kind::Route),
    Topic::Resources(Kind::Gateway),
    Topic::Table(Table::Service),
    Topic::Table(Table::Node),
    Topic::Table(Table::Cluster),
];

/// Delays after consecutive failed steps.
const RETRY: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_secs(5));

/// Runs the controller whenever the Gateway API is installed.
#[derive(Default)]
pub struct ControlGateways {
    controller: Option<Controller>,
}

#[tonic::async_trait]
impl Task for ControlGateways {
    fn schedule(&self) -> Schedule {
        Schedule::new("gateways", Trigger::Changes(is_read)).with_retry(RETRY)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let (state, changes) = activation.take_changes().await;
        match (&mut self.controller, changes) {
            (Some(controller), Changes::Known(changes)) => changes.iter().for_each(|change| controller.observe(change)),
            (None, _) | (_, Changes::Unknown) => {
                self.controller = is_installed(&state).then(|| Controller::new(&state))
            }
        }
        let Some(controller) = self.controller.as_mut().filter(|controller| controller.has_work()) else {
            if !is_installed(&state) {
                self.controller = None;
            }
            return Ok(Next::Idle);
        };
        let result = step(&activation.context, activation.term.term, controller, &state).await;
        result.inspect_err(|_| controller.retry())?;
        Ok(Next::Again)
    }
}

fn is_read(change: &Change) -> bool {
    Topic::of(&change.key).is_some_and(|topic| TOPICS.contains(&topic))
}

async fn step(context: &Context, term: u64, controller: &mut Controller, state: &State) -> Result<(), ApiError> {
    let ports = context.server_ports();
    let decide = || {
        let step = || controller.step(state, context.env.as_ref(), &ports);
        contain(step).map_err(|panic| ApiError::internal("", panic.to_string()))
    };
    let transaction = context.isolation.run(Cost::High, decide).await?;
    if transaction.ops.is_empty() {
        return Ok(());
    }
    let proposal = transaction.requiring(Precondition::Term(term));
    match context.raft.propose(proposal).await? {
        Outcome::Committed { .. } => Ok(()),
        Outcome::Rejected(rejection) => Err(ApiError::conflict("", rejection.to_string())),
    }
}
