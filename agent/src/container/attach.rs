//! Starts a container with a client that attaches before the program runs, and so receives all output.

use std::sync::Arc;

use gantry_lifecycle::Attempt;
use tokio::sync::oneshot;

use crate::drivers::{AttachedStreams, LaunchFailure, LaunchSpec, Runtime, StartedContainer};

/// A client that waits for a container to start.
#[derive(Debug)]
pub(crate) struct AttachRequest {
    /// Whether it attaches to stdin, if the container has one.
    pub(crate) stdin: bool,
    /// Terminal size in rows and columns.
    pub(crate) size: Option<(u16, u16)>,
    /// Receives the streams once the program runs, or why it does not.
    pub(crate) started: oneshot::Sender<Result<AttachedStreams, LaunchFailure>>,
}

impl AttachRequest {
    /// Creates the container, attaches to it, and then lets its program run.
    pub(crate) async fn launch(
        self,
        runtime: &dyn Runtime,
        mut launch: LaunchSpec,
        attempt: Attempt,
    ) -> Result<StartedContainer, LaunchFailure> {
        launch.options.hold = true;
        launch.options.console_size = self.size;
        let (result, streams) = match start_attached(runtime, launch, attempt, self.stdin).await {
            Ok((running, streams)) => (Ok(running), Ok(streams)),
            Err(failure) => (Err(failure.clone()), Err(failure)),
        };
        // The client may have disconnected.
        drop(self.started.send(streams));
        result
    }
}

async fn start_attached(
    runtime: &dyn Runtime,
    held: LaunchSpec,
    attempt: Attempt,
    stdin: bool,
) -> Result<(StartedContainer, AttachedStreams), LaunchFailure> {
    let id = held.id;
    let stdin = stdin && (held.container.stdin_open || held.container.tty);
    let mut running = runtime.launch(Arc::new(held), attempt).await?;
    let started = match runtime.attach(id, stdin).await {
        Ok(streams) => runtime.start_created(id).await.map(|at| (at, streams)),
        Err(error) => Err(LaunchFailure::not_run(error.reason)),
    };
    if started.is_err() {
        // The container would wait forever. It may have exited already.
        drop(runtime.kill(id).await);
    }
    let (started_at, streams) = started?;
    running.started_at = started_at;
    Ok((running, streams))
}
