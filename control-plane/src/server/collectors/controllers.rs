//! Runs each controller of the Kubernetes API as a task. `gantry_kube_translate::controller` decides the steps.

use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_translate::controller::{Controller, Definition};
use gantry_kube_translate::{CONTROLLERS, CSI_OBJECTS};
use gantry_model::ApiError;
use gantry_state::State;

use super::checks::Checks;
use crate::runner::{Activation, Changes, Next, Pause, Runner, Schedule, Task, Trigger};

/// A pass examines what has changed and what waits, which is a lot while a large namespace is deleted.
const PAUSE: Pause = Pause {
    factor: 20,
    min: Duration::from_millis(50),
    max: Duration::from_secs(5),
};

/// A CSI volume reaches another node in four passes, which must fit into the 5 s of a failover.
const CSI_PAUSE: Pause = Pause {
    factor: 10,
    min: PAUSE.min,
    max: Duration::from_millis(500),
};

/// Starts a task for each controller.
pub fn start_controllers(runner: &Runner) {
    for definition in CONTROLLERS {
        start(runner, definition, PAUSE);
    }
    start(runner, CSI_OBJECTS, CSI_PAUSE);
}

fn start(runner: &Runner, definition: Definition, pause: Pause) {
    runner.start_with(Box::new(move || {
        Box::new(ControllerTask {
            controller: Controller::new(definition),
            checks: Checks::default(),
            pause,
        })
    }));
}

struct ControllerTask {
    controller: Controller,
    checks: Checks,
    pause: Pause,
}

#[tonic::async_trait]
impl Task for ControllerTask {
    fn schedule(&self) -> Schedule {
        let definition = self.controller.definition();
        let retry = Backoff::new(self.pause.min, self.pause.max);
        Schedule::new(definition.name, Trigger::Changes(definition.reads))
            .with_pause(self.pause)
            .with_retry(retry)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let env = activation.context.env.as_ref();
        let (state, changes) = activation.take_changes().await;
        let now = env.monotonic();
        match changes {
            Changes::Known(changes) => self.controller.observe(&state, &changes),
            Changes::Unknown => self.controller.resync(&state, now),
        }
        self.controller.poll(&state, now);
        let was_checking = self.checks.retry_interval().is_some();
        self.checks.update(now);
        if was_checking {
            self.controller.retry();
        }
        if self.controller.has_work() {
            self.run_pass(activation, &state).await?;
        }
        let until_poll = self.controller.next_poll().saturating_sub(env.monotonic()).to_std();
        let limit = self
            .checks
            .retry_interval()
            .map_or(until_poll, |interval| interval.min(until_poll));
        Ok(Next::again_if(self.controller.has_work(), Next::Within(limit)))
    }

    fn failure(&self) -> Option<String> {
        let failure = self.controller.failures().next()?;
        Some(format!("{}: a write is refused", failure.object))
    }
}

impl ControllerTask {
    async fn run_pass(&mut self, activation: &Activation, observed: &State) -> Result<(), ApiError> {
        let context = &activation.context;
        let task = self.controller.definition().name;
        let plan = |state: &State| {
            let ask = |check| self.checks.ask(activation, state, check);
            self.controller.plan(state, context.env.as_ref(), &ask)
        };
        let pass = plan(observed);
        tracing::trace!(task, examined = pass.examined, "planned a pass");
        let mut result = Ok(());
        if !pass.transaction.ops.is_empty() {
            // The steps are decided again, on a view that is known to be current.
            result = context
                .commit_unchecked(|state| Ok(plan(state).transaction.into()))
                .await
                .map(drop);
        }
        for failure in self.controller.finish(observed, pass) {
            tracing::info!(
                task,
                object = failure.object,
                error = failure.message,
                "a write is refused; retrying"
            );
        }
        result
    }
}
