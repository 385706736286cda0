//! Starts a container with clients that attach before the program runs, and so receive all output.

use std::iter::zip;
use std::sync::Arc;

use gantry_lifecycle::Attempt;
use gantry_model::ReplicaId;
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
    /// Opens the streams of a container that has a process.
    pub(crate) async fn open(
        &self,
        runtime: &dyn Runtime,
        id: ReplicaId,
        has_stdin: bool,
    ) -> Result<AttachedStreams, LaunchFailure> {
        let streams = runtime.attach(id, self.stdin && has_stdin).await;
        streams.map_err(|error| LaunchFailure::not_run(error.reason))
    }
}

/// Creates the container, attaches the clients to it, and then lets its program run.
pub(crate) async fn launch_attached(
    clients: Vec<AttachRequest>,
    runtime: &dyn Runtime,
    mut launch: LaunchSpec,
    attempt: Attempt,
) -> Result<StartedContainer, LaunchFailure> {
    if clients.is_empty() {
        return runtime.launch(Arc::new(launch), attempt).await;
    }
    launch.options.hold = true;
    let size = clients.iter().find_map(|client| client.size);
    launch.options.console_size = size.or(launch.options.console_size);
    let mut streams = Vec::new();
    let result = start_attached(runtime, launch, attempt, &clients, &mut streams).await;
    // Sending fails if a client has disconnected.
    match &result {
        Ok(_) => zip(clients, streams).for_each(|(client, streams)| drop(client.started.send(Ok(streams)))),
        Err(failure) => {
            for client in clients {
                drop(client.started.send(Err(failure.clone())));
            }
        }
    }
    result
}

async fn start_attached(
    runtime: &dyn Runtime,
    held: LaunchSpec,
    attempt: Attempt,
    clients: &[AttachRequest],
    streams: &mut Vec<AttachedStreams>,
) -> Result<StartedContainer, LaunchFailure> {
    let id = held.id;
    let has_stdin = held.container.stdin_open || held.container.tty;
    let mut running = runtime.launch(Arc::new(held), attempt).await?;
    let started = async {
        for client in clients {
            streams.push(client.open(runtime, id, has_stdin).await?);
        }
        runtime.start_created(id).await
    };
    let started = started.await;
    if started.is_err() {
        // The container would wait forever. It may have exited already.
        drop(runtime.kill(id).await);
    }
    running.started_at = started?;
    Ok(running)
}
