//! Attaches a client to a container's streams. The same call can also create and start the container.
//!
//! The streams are attached before the program runs, so the client receives all output. Disconnecting or detaching
//! leaves the container running, unless it is a one-off command that ends with its client.

use std::sync::Arc;

use bytes::Bytes;
use gantry_model::phase::Phase;
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api::{AttachInput, AttachOutput, AttachStart, attach_input, attach_output};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use tokio::io::Interest;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::super::streams::{Output, Stream, dimensions, drain, make_async, pump, write_all};
use super::super::{NodeService, ResponseStream, STREAM_BUFFER};
use super::{containers, ensure_image};
use crate::drivers::{AttachedOutput, AttachedStreams, Runtime};
use crate::engine::launch::AttachRequest;
use crate::engine::record::Record;
use crate::engine::{ContainerHandle, ContainerView};
use crate::node::one_off::{Client, EXIT_NOT_RUN, Handover};

/// Exit statuses for a program that is not executable or not found.
const CANNOT_RUN: [i32; 2] = [126, 127];

type Sender = mpsc::Sender<Result<AttachOutput, Status>>;

/// Attaches to the container named in the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<AttachInput>,
) -> Result<ResponseStream<AttachOutput>, ApiError> {
    let first = input.message().await.map_err(|status| to_error(&status, "attach"))?;
    let Some(attach_input::Input::Start(start)) = first.and_then(|first| first.input) else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "attach",
            "expected a start message first",
        ));
    };
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let service = service.clone();
    task::spawn(async move {
        if let Err(error) = serve(&service, start, input, &sender).await {
            // The client may have disconnected.
            drop(sender.send(Err(from_error(&error))).await);
        }
    });
    Ok(ReceiverStream::new(responses))
}

/// The container that a client is attached to.
struct AttachTarget {
    id: ReplicaId,
    runtime: Arc<dyn Runtime>,
    /// For a standalone container: its state, and its exit count at attach time.
    view: Option<(watch::Receiver<ContainerView>, u64)>,
    /// Whether this client owns the container's stdin, which then closes when the client disconnects.
    owns_stdin: bool,
    /// Set if this client started a one-off command.
    handover: Option<Arc<Handover>>,
}

async fn serve(
    service: &NodeService,
    start: AttachStart,
    input: Streaming<AttachInput>,
    sender: &Sender,
) -> Result<(), ApiError> {
    if start.run.is_none() && start.start_existing && service.engine.try_find(&start.container)?.is_none() {
        return serve_one_off(service, &start, input, sender).await;
    }
    let (session, attached) = match (&start.run, start.start_existing) {
        (Some(_), _) => run(service, &start, sender).await?,
        (None, should_start) => existing(service, &start, should_start, sender).await?,
    };
    let Some(attached) = attached else {
        return send_start_failure(&session, sender).await;
    };
    let streams = Streams::open(attached, &start).map_err(unusable_streams)?;
    forward_streams(service, session, streams, input, sender).await
}

fn unusable_streams(error: std::io::Error) -> ApiError {
    let reason = format!("failed to open the container's streams: {error}");
    ApiError::new(ErrorCode::Internal, "attach", reason)
}

/// Starts a one-off command that waits for its client. The container is reported when its program runs, or has failed to.
async fn serve_one_off(
    service: &NodeService,
    start: &AttachStart,
    input: Streaming<AttachInput>,
    sender: &Sender,
) -> Result<(), ApiError> {
    let target = service.target(&start.container).await?;
    let container = service.engine.inspect(&target.id.to_string())?.to_proto();
    let refused = |reason: &str| ApiError::new(ErrorCode::Conflict, format!("replica {}", target.name), reason);
    let (started, starting) = oneshot::channel();
    let client = Client {
        stdin: start.stdin,
        size: start.size.map(dimensions),
        started,
    };
    let handover = service.shared.one_offs.get(target.id);
    let handover = handover.filter(|handover| handover.offer(client));
    let handover = handover.ok_or_else(|| refused("is not a one-off command that waits for a client"))?;
    let _abandon = handover.abandoned.clone().drop_guard();
    let attached = tokio::select! {
        biased;
        Ok(started) = starting => started.map_err(|failure| (failure.exit_code, failure.reason)),
        end = handover.ended() => Err((EXIT_NOT_RUN, end.message.to_string())),
        () = sender.closed() => return Ok(()),
        () = service.shutdown.cancelled() => return Err(refused("was not started: its agent is shutting down")),
    };
    let send = |message| sender.send(Ok(output(message)));
    drop(send(attach_output::Output::Container(container)).await);
    let streams = match attached {
        Ok(attached) => Streams::open(attached, start).map_err(unusable_streams)?,
        Err((code, reason)) => {
            let text = format!("error: replica {}: {reason}\n", target.name);
            drop(send(attach_output::Output::Stderr(text.into())).await);
            drop(send(attach_output::Output::ExitCode(code)).await);
            return Ok(());
        }
    };
    let session = AttachTarget {
        id: target.id,
        runtime: Arc::new(service.containers.clone()),
        view: None,
        owns_stdin: start.stdin,
        handover: Some(handover),
    };
    forward_streams(service, session, streams, input, sender).await
}

async fn run(
    service: &NodeService,
    start: &AttachStart,
    sender: &Sender,
) -> Result<(AttachTarget, Option<AttachedStreams>), ApiError> {
    let spec = ensure_image::pin_image_id(service, containers::spec(start.run.clone())?);
    let image = ensure_image::image(service, &spec, &start.registry_auth, Some(sender)).await?;
    let (id, entry) = service.engine.create(spec, image).await?;
    start_attached(service, start, id, entry, sender).await
}

async fn existing(
    service: &NodeService,
    start: &AttachStart,
    should_start: bool,
    sender: &Sender,
) -> Result<(AttachTarget, Option<AttachedStreams>), ApiError> {
    if let Some((id, entry)) = service.engine.try_find(&start.container)? {
        let lifecycle = entry.view.borrow().record.lifecycle.clone();
        if should_start && !lifecycle.has_process() {
            return start_attached(service, start, id, entry, sender).await;
        }
        if !lifecycle.has_process() {
            return Err(ApiError::new(
                ErrorCode::Conflict,
                format!("container {}", start.container),
                "is not running",
            )
            .hint("start it with `gantry start --attach`"));
        }
        send_container(service, &entry, sender).await;
        let session = AttachTarget {
            id,
            runtime: Arc::new(service.standalone.clone()),
            view: Some((entry.view.clone(), lifecycle.exits)),
            owns_stdin: false,
            handover: None,
        };
        let record = Arc::clone(&entry.view.borrow().record);
        let container = &record.spec.container;
        let stdin = start.stdin && (container.stdin_open || container.tty);
        let attached = session.runtime.attach(id, stdin).await?;
        return Ok((session, Some(attached)));
    }
    let target = service.target(&start.container).await?;
    let session = AttachTarget {
        id: target.id,
        runtime: Arc::new(target.containers),
        view: None,
        owns_stdin: start.stdin_once,
        handover: None,
    };
    let attached = session.runtime.attach(target.id, start.stdin).await?;
    // In `NAMESPACE/ID/CONTAINER`, the container may have another id than its replica.
    let replica = match start.container.split('/').collect::<Vec<_>>()[..] {
        [_, id, _] => id.to_string(),
        _ => target.id.to_string(),
    };
    let container = service.engine.inspect(&replica)?.to_proto();
    let message = output(attach_output::Output::Container(container));
    drop(sender.send(Ok(message)).await);
    Ok((session, Some(attached)))
}

async fn send_container(service: &NodeService, entry: &ContainerHandle, sender: &Sender) {
    let container = service.engine.to_container(entry).to_proto();
    drop(
        sender
            .send(Ok(output(attach_output::Output::Container(container))))
            .await,
    );
}

/// Starts a container with the caller attached. Returns no streams if the start failed.
async fn start_attached(
    service: &NodeService,
    start: &AttachStart,
    id: ReplicaId,
    entry: ContainerHandle,
    sender: &Sender,
) -> Result<(AttachTarget, Option<AttachedStreams>), ApiError> {
    let record = Arc::clone(&entry.view.borrow().record);
    let exits = record.lifecycle.exits;
    send_container(service, &entry, sender).await;
    let container = &record.spec.container;
    let (streams, opened) = oneshot::channel();
    let request = AttachRequest {
        streams,
        stdin: start.stdin && (container.stdin_open || container.tty),
        size: start.size.map(dimensions),
    };
    let session = AttachTarget {
        id,
        runtime: Arc::new(service.standalone.clone()),
        view: Some((entry.view.clone(), exits)),
        owns_stdin: start.stdin,
        handover: None,
    };
    let engine = service.engine.clone();
    let started = entry.clone();
    let starting = task::spawn(async move { engine.start(id, &started, Some(request)).await });
    if let Ok(attached) = opened.await {
        return Ok((session, Some(attached)));
    }
    let failed = starting.await.unwrap_or(Ok(()));
    let code = entry.view.borrow().record.lifecycle.state.exit_code;
    match failed {
        Err(error) if !code.is_some_and(|code| CANNOT_RUN.contains(&code)) => Err(error),
        Ok(()) | Err(_) => Ok((session, None)),
    }
}

/// Reports a container that failed before the client could attach.
async fn send_start_failure(session: &AttachTarget, sender: &Sender) -> Result<(), ApiError> {
    let Some((view, _)) = &session.view else { return Ok(()) };
    let record = Arc::clone(&view.borrow().record);
    let reason = failed_start(&record);
    let code = record.lifecycle.state.exit_code.unwrap_or(CANNOT_RUN[0]);
    for last in [
        attach_output::Output::Stderr(reason.into()),
        attach_output::Output::ExitCode(code),
    ] {
        drop(sender.send(Ok(output(last))).await);
    }
    Ok(())
}

const fn output(output: attach_output::Output) -> AttachOutput {
    AttachOutput { output: Some(output) }
}

struct Streams {
    stdin: Option<Stream>,
    outputs: Vec<(Output, Stream)>,
    is_terminal: bool,
}

impl Streams {
    fn open(attached: AttachedStreams, start: &AttachStart) -> std::io::Result<Self> {
        let stdin = attached
            .stdin
            .map(|fd| make_async(fd, Interest::WRITABLE))
            .transpose()?;
        let mut outputs = Vec::new();
        let is_terminal = matches!(attached.output, AttachedOutput::Terminal(_));
        match attached.output {
            AttachedOutput::Terminal(fd) => outputs.push((Output::Stdout, make_async(fd, Interest::READABLE)?)),
            AttachedOutput::Pipes { stdout, stderr } => {
                if start.stdout {
                    outputs.push((Output::Stdout, make_async(stdout, Interest::READABLE)?));
                }
                if start.stderr {
                    outputs.push((Output::Stderr, make_async(stderr, Interest::READABLE)?));
                }
            }
        }
        Ok(Self {
            stdin,
            outputs,
            is_terminal,
        })
    }
}

/// How the client's input stream ended.
#[derive(Debug, PartialEq, Eq)]
enum InputEnd {
    /// The client closed its input and is waiting for the exit.
    Eof,
    Detached,
    Disconnected,
}

async fn forward_streams(
    service: &NodeService,
    session: AttachTarget,
    streams: Streams,
    input: Streaming<AttachInput>,
    sender: &Sender,
) -> Result<(), ApiError> {
    let pumps = streams.outputs.into_iter().map(|(which, fd)| {
        let sender = sender.clone();
        pump(fd, move |data: Bytes| {
            let data = match which {
                Output::Stdout => attach_output::Output::Stdout(data),
                Output::Stderr => attach_output::Output::Stderr(data),
            };
            let sender = sender.clone();
            async move { sender.send(Ok(output(data))).await.is_ok() }
        })
    });
    let mut pumping = std::pin::pin!(futures::future::join_all(pumps));
    let mut feeding = std::pin::pin!(forward_input(&session, streams.stdin, streams.is_terminal, input));
    let mut exited = std::pin::pin!(end(&session));
    let mut input_done = false;
    let mut output_done = false;
    let (code, failure) = loop {
        tokio::select! {
            biased;
            _ = &mut pumping, if !output_done => output_done = true,
            end = &mut exited => break end?,
            input_end = &mut feeding, if !input_done => {
                input_done = true;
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
                return Err(ApiError::new(ErrorCode::Unavailable, "attach", reason));
            }
        }
    };
    match (output_done, &session.handover) {
        (true, _) => {}
        // The container has been released, so only its shim still writes.
        (false, Some(_)) => drop(pumping.await),
        (false, None) => drain(pumping, sender).await,
    }
    if let Some((view, _)) = &session.view {
        crate::engine::wait_for_auto_removal(view.clone()).await;
    }
    let failure = failure.map(|text| attach_output::Output::Stderr(text.into()));
    for last in failure.into_iter().chain([attach_output::Output::ExitCode(code)]) {
        drop(sender.send(Ok(output(last))).await);
    }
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
        let exit = session.runtime.wait(session.id, Default::default()).await?;
        return Ok((exit.code, None));
    };
    let mut view = view.clone();
    let before = *before;
    let seen = view
        .wait_for(|view| view.is_removed || view.record.lifecycle.exits > before)
        .await;
    let record = seen.map(|view| Arc::clone(&view.record));
    let record = record.map_err(|_| {
        ApiError::new(
            ErrorCode::Unavailable,
            "attach",
            "the agent is shutting down; the container keeps running",
        )
    })?;
    let failure = Some(failed_start(&record)).filter(|_| !record.lifecycle.state.error.is_empty());
    Ok((record.lifecycle.state.exit_code.unwrap_or(0), failure))
}

/// Formats a start failure the way a shell would.
fn failed_start(record: &Record) -> String {
    format!("error: {}: {}\n", record.object(), record.lifecycle.state.error)
}

async fn forward_input(
    session: &AttachTarget,
    mut stdin: Option<Stream>,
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
                if let Some(fd) = &stdin
                    && write_all(fd, &data).await.is_err()
                {
                    stdin = None;
                }
                Ok(())
            }
            // Docker's `StdinOnce`: a client that attaches to a running container leaves stdin open for others.
            Some(attach_input::Input::StdinClosed(_))
                if stdin.take().is_some() && !is_terminal && session.owns_stdin =>
            {
                runtime.close_stdin(id).await
            }
            Some(attach_input::Input::Resize(size)) if is_terminal => {
                let (rows, columns) = dimensions(size);
                runtime.resize(id, rows, columns).await
            }
            Some(attach_input::Input::Signal(number)) => runtime.signal(id, Default::default(), number).await,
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
    if input_end == InputEnd::Disconnected && session.owns_stdin && stdin.take().is_some() && !is_terminal {
        drop(runtime.close_stdin(id).await);
    }
    input_end
}
