//! Attaches a client to a container's streams. The same call can also create and start the container.
//!
//! The streams are attached before the program runs, so the client receives all output. Disconnecting or detaching
//! leaves the container running, unless it is a one-off command that ends with its client.

use std::sync::Arc;

use bytes::Bytes;
use gantry_model::container::Container;
use gantry_model::phase::Phase;
use gantry_model::{ApiError, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api::{AttachInput, AttachOutput, AttachStart, attach_input, attach_output};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::DropGuard;
use tonic::Streaming;

use super::super::streams::{InputEnd, Output, Outputs, Stdin, dimensions, drain};
use super::super::{NodeService, ResponseStream, STREAM_BUFFER, first_message, no_start};
use super::{containers, ensure_image};
use crate::container::attach::AttachRequest;
use crate::drivers::containers::Containers;
use crate::drivers::{AttachedOutput, AttachedStreams, EXIT_NOT_RUN, LaunchFailure, Runtime};
use crate::engine::record::Record;
use crate::engine::{ContainerHandle, ContainerView, wait_for_auto_removal};
use crate::node::one_off::Handover;

/// Exit statuses for a program that is not executable or not found.
const CANNOT_RUN: [i32; 2] = [126, 127];

type Sender = super::super::Sender<AttachOutput>;

/// Attaches to the container named in the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<AttachInput>,
) -> Result<ResponseStream<AttachOutput>, ApiError> {
    let Some(attach_input::Input::Start(start)) = first_message(&mut input, "attach").await?.input else {
        return Err(no_start("attach"));
    };
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let service = service.clone();
    task::spawn(async move {
        if let Err(error) = serve(&service, &start, input, &sender).await {
            // The client may have disconnected.
            drop(sender.send(Err(from_error(&error))).await);
        }
    });
    Ok(ReceiverStream::new(responses))
}

/// The container that a client is attached to.
struct AttachTarget {
    id: ReplicaId,
    runtime: Containers,
    /// For a standalone container: its state, and its exit count at attach time.
    view: Option<(watch::Receiver<ContainerView>, u64)>,
    /// Whether this client owns the container's stdin, which then closes when the client disconnects.
    owns_stdin: bool,
    /// Set if this client started a one-off command.
    handover: Option<Arc<Handover>>,
}

impl AttachTarget {
    /// Returns a standalone container that has exited `exits` times before the run to attach to.
    fn standalone(service: &NodeService, entry: &ContainerHandle, exits: u64, owns_stdin: bool) -> Self {
        Self {
            id: entry.record().id,
            runtime: service.standalone.clone(),
            view: Some((entry.view.clone(), exits)),
            owns_stdin,
            handover: None,
        }
    }
}

/// A container and its streams, or `None` if its failure to start has been reported.
type Attached = Option<(AttachTarget, AttachedStreams)>;

async fn serve(
    service: &NodeService,
    start: &AttachStart,
    input: Streaming<AttachInput>,
    sender: &Sender,
) -> Result<(), ApiError> {
    // Ends a one-off command when this call ends.
    let mut abandon = None;
    let attached = if start.run.is_some() {
        let mut spec = ensure_image::pin_image_id(service, containers::spec(start.run.clone())?);
        let image = ensure_image::image(service, &spec, &start.registry_auth, Some(sender)).await?;
        ensure_image::pin_mounted_images(service, &mut spec, &start.registry_auth).await?;
        let (id, entry) = service.engine.create(spec, image).await?;
        start_standalone(service, start, id, entry, sender).await?
    } else {
        match service.engine.try_find(&start.container)? {
            Some((id, entry)) if start.awaits_start => await_start(service, start, id, entry, sender).await?,
            Some((id, entry)) => attach_standalone(service, start, id, entry, sender).await?,
            None if start.start_existing => start_one_off(service, start, &mut abandon, sender).await?,
            None => attach_replica(service, start, sender).await?,
        }
    };
    match attached {
        Some((session, streams)) => forward_streams(service, start, (session, streams), input, sender).await,
        None => Ok(()),
    }
}

/// Sends a message, ignoring the error if the client has disconnected.
async fn send(sender: &Sender, output: attach_output::Output) {
    drop(sender.send(Ok(AttachOutput { output: Some(output) })).await);
}

async fn send_container(sender: &Sender, container: Container) {
    send(sender, attach_output::Output::Container(container.to_proto())).await;
}

/// Sends the last messages: the reason of a failure, and the exit status.
async fn send_exit(sender: &Sender, code: i32, failure: Option<String>) {
    if let Some(text) = failure {
        send(sender, attach_output::Output::Stderr(text.into())).await;
    }
    send(sender, attach_output::Output::ExitCode(code)).await;
}

fn attach_request(start: &AttachStart) -> (AttachRequest, oneshot::Receiver<Result<AttachedStreams, LaunchFailure>>) {
    let (started, starting) = oneshot::channel();
    let request = AttachRequest {
        stdin: start.stdin,
        size: start.size.map(dimensions),
        started,
    };
    (request, starting)
}

/// Starts a one-off command that waits for its client. The container is reported when its program runs, or has failed to.
async fn start_one_off(
    service: &NodeService,
    start: &AttachStart,
    abandon: &mut Option<DropGuard>,
    sender: &Sender,
) -> Result<Attached, ApiError> {
    let target = service.target(&start.container).await?;
    let container = service.inspect(&target.id.to_string())?;
    let refused = |reason: &str| ApiError::conflict(format!("replica {}", target.name), reason);
    let (client, starting) = attach_request(start);
    let handover = service.shared.one_offs.get(target.id);
    let handover = handover.filter(|handover| handover.offer(client));
    let handover = handover.ok_or_else(|| refused("is not a one-off command that waits for a client"))?;
    *abandon = Some(handover.abandoned.clone().drop_guard());
    let attached = tokio::select! {
        biased;
        Ok(started) = starting => started.map_err(|failure| (failure.exit_code, failure.reason)),
        end = handover.ended() => Err((EXIT_NOT_RUN, end.message.to_string())),
        () = sender.closed() => return Ok(None),
        () = service.shutdown.cancelled() => return Err(refused("was not started: its agent is shutting down")),
    };
    send_container(sender, container).await;
    let session = AttachTarget {
        id: target.id,
        runtime: service.containers.clone(),
        view: None,
        owns_stdin: start.stdin,
        handover: Some(handover),
    };
    match attached {
        Ok(streams) => Ok(Some((session, streams))),
        Err((code, reason)) => {
            send_exit(
                sender,
                code,
                Some(format!("error: replica {}: {reason}\n", target.name)),
            )
            .await;
            Ok(None)
        }
    }
}

/// Attaches to the current run of a standalone container, or to the next one that another call starts.
async fn await_start(
    service: &NodeService,
    start: &AttachStart,
    id: ReplicaId,
    entry: ContainerHandle,
    sender: &Sender,
) -> Result<Attached, ApiError> {
    let (client, starting) = attach_request(start);
    let exits = entry.attach(client).await?;
    service.emit(id, "attach", &[]);
    send_container(sender, service.engine.to_container(&entry)).await;
    let session = AttachTarget::standalone(service, &entry, exits, entry.record().spec.stdin_once);
    // The call that starts the container reports a failure. A shutdown ends the actor, which drops the client.
    tokio::select! {
        started = starting => Ok(started.ok().and_then(Result::ok).map(|streams| (session, streams))),
        () = sender.closed() => Ok(None),
    }
}

async fn attach_standalone(
    service: &NodeService,
    start: &AttachStart,
    id: ReplicaId,
    entry: ContainerHandle,
    sender: &Sender,
) -> Result<Attached, ApiError> {
    let record = entry.record();
    if !record.lifecycle.has_process() {
        if start.start_existing {
            return start_standalone(service, start, id, entry, sender).await;
        }
        let error = ApiError::conflict(format!("container {}", start.container), "is not running");
        return Err(error.hint("start it with `gantry start --attach`"));
    }
    send_container(sender, service.engine.to_container(&entry)).await;
    let session = AttachTarget::standalone(service, &entry, record.lifecycle.exits, false);
    let container = &record.spec.container;
    let stdin = start.stdin && (container.stdin_open || container.tty);
    let streams = session.runtime.attach(id, stdin).await?;
    Ok(Some((session, streams)))
}

async fn attach_replica(service: &NodeService, start: &AttachStart, sender: &Sender) -> Result<Attached, ApiError> {
    let target = service.target(&start.container).await?;
    let session = AttachTarget {
        id: target.id,
        runtime: target.containers,
        view: None,
        owns_stdin: start.stdin_once,
        handover: None,
    };
    let streams = session.runtime.attach(target.id, start.stdin).await?;
    // In `NAMESPACE/ID/CONTAINER`, the container may have another id than its replica.
    let replica = match start.container.split('/').collect::<Vec<_>>()[..] {
        [_, id, _] => id.to_string(),
        _ => target.id.to_string(),
    };
    send_container(sender, service.inspect(&replica)?).await;
    Ok(Some((session, streams)))
}

/// Starts a standalone container with the caller attached.
async fn start_standalone(
    service: &NodeService,
    start: &AttachStart,
    id: ReplicaId,
    entry: ContainerHandle,
    sender: &Sender,
) -> Result<Attached, ApiError> {
    let session = AttachTarget::standalone(service, &entry, entry.record().lifecycle.exits, start.stdin);
    send_container(sender, service.engine.to_container(&entry)).await;
    let (request, opened) = attach_request(start);
    let engine = service.engine.clone();
    let started = entry.clone();
    let starting = task::spawn(async move { engine.start(id, &started, Some(request)).await });
    if let Ok(Ok(streams)) = opened.await {
        return Ok(Some((session, streams)));
    }
    let failed = starting.await.unwrap_or(Ok(()));
    let record = entry.record();
    let code = record.lifecycle.state.exit_code;
    if !code.is_some_and(|code| CANNOT_RUN.contains(&code)) {
        failed?;
    }
    send_exit(sender, code.unwrap_or(CANNOT_RUN[0]), Some(failed_start(&record))).await;
    Ok(None)
}

fn output_message(output: Output, data: Bytes) -> AttachOutput {
    let output = Some(match output {
        Output::Stdout => attach_output::Output::Stdout(data),
        Output::Stderr => attach_output::Output::Stderr(data),
    });
    AttachOutput { output }
}

async fn forward_streams(
    service: &NodeService,
    start: &AttachStart,
    (session, streams): (AttachTarget, AttachedStreams),
    input: Streaming<AttachInput>,
    sender: &Sender,
) -> Result<(), ApiError> {
    let unusable = |error: std::io::Error| {
        let reason = format!("failed to open the container's streams: {error}");
        ApiError::internal("attach", reason)
    };
    let is_terminal = matches!(streams.output, AttachedOutput::Terminal(_));
    let is_wanted = |output| match output {
        Output::Stdout => start.stdout,
        Output::Stderr => start.stderr,
    };
    let stdin = Stdin::open(streams.stdin).map_err(unusable)?;
    let outputs = Outputs::open(streams.output, is_wanted).map_err(unusable)?;
    let mut pumping = std::pin::pin!(outputs.forward(sender, output_message));
    let mut feeding = std::pin::pin!(forward_input(&session, stdin, is_terminal, input));
    let mut exited = std::pin::pin!(end(&session));
    let mut input_done = false;
    let mut output_done = false;
    let (code, failure) = loop {
        tokio::select! {
            biased;
            () = &mut pumping, if !output_done => output_done = true,
            end = &mut exited => break end?,
            input_end = &mut feeding, if !input_done => {
                input_done = true;
                if input_end == InputEnd::Detached {
                    service.emit(session.id, "detach", &[]);
                }
                if input_end != InputEnd::Eof {
                    return Ok(());
                }
            }
            () = sender.closed() => return Ok(()),
            () = service.shutdown.cancelled() => {
                let reason = match session.handover {
                    Some(_) => "the agent is shutting down",
                    None => "the agent is shutting down; the container keeps running",
                };
                return Err(ApiError::unavailable("attach", reason));
            }
        }
    };
    match (output_done, &session.handover) {
        (true, _) => {}
        // The container has been released, so only its shim still writes.
        (false, Some(_)) => pumping.await,
        (false, None) => drain(pumping, sender).await,
    }
    // A client that has left the start to another call also waits for the removal in another call.
    if let Some((view, _)) = session.view.as_ref().filter(|_| !start.awaits_start) {
        wait_for_auto_removal(view.clone()).await;
    }
    send_exit(sender, code, failure).await;
    Ok(())
}

/// Waits for the attached run to exit. Returns its exit status and, if the program failed to start, the reason.
async fn end(session: &AttachTarget) -> Result<(i32, Option<String>), ApiError> {
    if let Some(handover) = &session.handover {
        let end = handover.ended().await;
        let code = end.last_exit.map_or(EXIT_NOT_RUN, |exit| exit.code);
        if end.phase == Phase::Completed || (end.phase == Phase::Failed && code != 0) {
            return Ok((code, None));
        }
        // A command that was stopped has not finished its work, even if it exited with 0.
        let reason = format!("error: the command did not finish: {}\n", end.message);
        return Ok((if code == 0 { EXIT_NOT_RUN } else { code }, Some(reason)));
    }
    let Some((view, before)) = &session.view else {
        let exit = session.runtime.wait(session.id).await?;
        return Ok((exit.code, None));
    };
    let mut view = view.clone();
    let before = *before;
    let seen = view
        .wait_for(|view| view.is_removed || view.record.lifecycle.exits > before)
        .await;
    let record = seen.map(|view| Arc::clone(&view.record));
    let record = record
        .map_err(|_| ApiError::unavailable("attach", "the agent is shutting down; the container keeps running"))?;
    let failure = (!record.lifecycle.state.error.is_empty()).then(|| failed_start(&record));
    Ok((record.lifecycle.state.exit_code.unwrap_or(0), failure))
}

/// Formats a start failure the way a shell would.
fn failed_start(record: &Record) -> String {
    format!("error: {}: {}\n", record.object(), record.lifecycle.state.error)
}

async fn forward_input(
    session: &AttachTarget,
    mut stdin: Stdin,
    is_terminal: bool,
    mut input: Streaming<AttachInput>,
) -> InputEnd {
    let runtime = &session.runtime;
    let id = session.id;
    let input_end = loop {
        let message = match input.message().await {
            Ok(Some(message)) => message,
            Ok(None) => break InputEnd::Eof,
            Err(_) => break InputEnd::Disconnected,
        };
        let done = match message.input {
            Some(attach_input::Input::Stdin(data)) => {
                stdin.write(&data).await;
                Ok(())
            }
            // Docker's `StdinOnce`: a client that attaches to a running container leaves stdin open for others.
            Some(attach_input::Input::StdinClosed(_)) if stdin.close() && !is_terminal && session.owns_stdin => {
                runtime.close_stdin(id).await
            }
            Some(attach_input::Input::Resize(size)) if is_terminal => {
                let (rows, columns) = dimensions(size);
                runtime.resize(id, rows, columns).await
            }
            Some(attach_input::Input::Signal(number)) => runtime.signal(id, number).await,
            Some(attach_input::Input::Detach(true)) => break InputEnd::Detached,
            Some(
                attach_input::Input::Start(_)
                | attach_input::Input::Detach(false)
                | attach_input::Input::StdinClosed(_)
                | attach_input::Input::Resize(_),
            )
            | None => Ok(()),
        };
        if let Err(error) = done {
            // The container has exited, which is reported separately.
            tracing::debug!(%error, container = %id, "failed to forward an attach message");
        }
    };
    // If the client that owns stdin disconnects, no writer is left.
    if input_end == InputEnd::Disconnected && session.owns_stdin && stdin.close() && !is_terminal {
        drop(runtime.close_stdin(id).await);
    }
    input_end
}
