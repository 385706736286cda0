//! The progress of a shutdown of the machine, which the owners of containers follow. `crate::poweroff` drives it.

use gantry_model::Timestamp;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A step of the shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Replicas leave the endpoints.
    Withdraw,
    /// Containers stop. Each gets its stop signal early enough for its grace period to end by `exit_by`.
    Stop { exit_by: Timestamp },
}

/// The shutdown of the node's machine.
#[derive(Debug, Default)]
pub struct NodeShutdown {
    step: watch::Sender<Option<Step>>,
    /// Cancelled once the leader has confirmed that no other node routes to this one.
    pub(crate) withdrawn: CancellationToken,
}

impl NodeShutdown {
    /// Returns whether the machine is shutting down.
    pub(crate) fn has_begun(&self) -> bool {
        self.step.borrow().is_some()
    }

    /// Sends a step to all participants.
    pub(crate) fn advance(&self, step: Step) {
        self.step.send_replace(Some(step));
    }

    /// Makes the shutdown wait for the caller, who also learns of a step that was taken earlier.
    pub(crate) fn join(&self) -> Participant {
        let mut steps = self.step.subscribe();
        if self.has_begun() {
            steps.mark_changed();
        }
        Participant(Some(steps))
    }

    /// Resolves when every participant has finished or was dropped.
    pub(crate) async fn finished(&self) {
        self.step.closed().await;
    }
}

/// An owner of containers, for which the shutdown waits.
#[derive(Debug)]
pub(crate) struct Participant(Option<watch::Receiver<Option<Step>>>);

impl Participant {
    /// Waits for the next step, and skips one that is already superseded. Cancel-safe.
    pub(crate) async fn next_step(&mut self) -> Step {
        if let Some(steps) = &mut self.0
            && steps.changed().await.is_ok()
            && let Some(step) = *steps.borrow_and_update()
        {
            return step;
        }
        std::future::pending().await
    }

    /// Lets the shutdown go on, because the participant's containers have stopped.
    pub(crate) fn finish(&mut self) {
        self.0 = None;
    }
}
