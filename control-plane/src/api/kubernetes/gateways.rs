//! The leader's task for the Gateway API. `gantry_kube_translate::gateway` decides.
//!
//! **Invariant:** it has no timer, and holds nothing while the cluster has no definition of that API.

use std::sync::Arc;
use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_translate::gateway::{Controller, is_installed};
use gantry_model::panic::contain;
use gantry_model::resource::Kind;
use gantry_model::{ApiError, ErrorCode};
use gantry_raft::Topic;
use gantry_state::{Outcome, Precondition, State, Table};

use crate::context::watch_engine::Follower;
use crate::context::{Context, Cost};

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

/// Runs the controller whenever the Gateway API is installed, until the term ends.
pub async fn control_gateways(context: Arc<Context>, term: u64) {
    let mut definitions = Follower::new(&context, &[Topic::Resources(Kind::Generic)]);
    loop {
        let is_needed = is_installed(&definitions.state().await);
        let is_running = match is_needed {
            true => run(&context, term).await,
            false => definitions.changed().await.is_ok(),
        };
        if !is_running {
            return;
        }
    }
}

/// Runs a controller until the API is removed or it has missed changes. Returns whether the server still runs.
async fn run(context: &Arc<Context>, term: u64) -> bool {
    let mut follower = Follower::new(context, &TOPICS);
    let (mut controller, mut observed) = {
        let state = follower.state().await;
        (Controller::new(&state), state.revision())
    };
    let mut retry = RETRY;
    loop {
        let state = follower.state().await;
        let Some((changes, _)) = context.raft.resource_history().after(&TOPICS, observed, usize::MAX) else {
            return true;
        };
        observed = state.revision();
        for change in changes.into_iter().filter(|change| change.revision <= observed) {
            controller.observe(&change);
        }
        if !controller.has_work() {
            if !is_installed(&state) {
                return true;
            }
            drop(state);
            if follower.changed().await.is_err() {
                return false;
            }
        } else if let Err(error) = step(context, term, &mut controller, state).await {
            if error.code != ErrorCode::Conflict {
                tracing::warn!(%error, "failed to apply objects of the Gateway API; retrying");
            }
            controller.retry();
            tokio::time::sleep(retry.next_delay(context.env.as_ref())).await;
        } else {
            retry.reset();
            tokio::task::yield_now().await;
        }
    }
}

async fn step(context: &Context, term: u64, controller: &mut Controller, state: State) -> Result<(), ApiError> {
    let ports = context.server_ports();
    let decide = || {
        let step = || controller.step(&state, context.env.as_ref(), &ports);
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
