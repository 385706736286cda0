//! Executes a command in a container and forwards its streams.
//!
//! A dedicated thread owns the runtime's exec session, because waiting for it blocks. The streams are served
//! asynchronously. If the caller disconnects without detaching, the command and all its descendants are killed.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::container::ContainerStatus;
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_proto::api::{ExecInput, ExecOutput, ExecStart, TerminalSize, exec_input, exec_output};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use gantry_runtime::{ExecSpec, ExecStreams, Handle, HandleError};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::streams::{self, Output, Stream, dimensions, make_async, write_all};
use super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::drivers::blocking;
use crate::drivers::containers::to_api_error;

/// Interval at which the waiting thread checks whether the caller is still connected.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the command given in the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<ExecInput>,
) -> Result<ResponseStream<ExecOutput>, ApiError> {
    let first = input.message().await.map_err(|status| to_error(&status, "exec"))?;
    let Some(exec_input::Input::Start(start)) = first.and_then(|first| first.input) else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "exec",
            "expected a start message first",
        ));
    };
    let target = service.container_of(&start.replica, &start.container).await?;
    if let Some((_, entry)) = service.engine.try_find(&start.replica)?
        && entry.view.borrow().record.lifecycle.state.status == ContainerStatus::Paused
    {
        let object = format!("container {}", target.name);
        return Err(ApiError::new(ErrorCode::Conflict, object, "is paused").hint("unpause it with `gantry unpause`"));
    }
    let id = target.id;
    let containers = target.containers;
    let handle = blocking(move || containers.handle(id))
        .await
        .map_err(|error| ApiError {
            reason: "has no running container".to_string(),
            ..error
        })?;
    let size = start.size;
    let is_detached = start.detached;
    let cancel = service.shutdown.child_token();
    let session = if is_detached {
        start_detached(id, handle, spec(start)).await?
    } else {
        start_session(id, handle, spec(start), cancel.clone()).await?
    };
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    // The channel has capacity for these messages, and a disconnected caller does not need them.
    let send = |output| drop(sender.try_send(Ok(ExecOutput { output: Some(output) })));
    match session {
        Session::Running(started, exit) => {
            task::spawn(serve(started, exit, size, input, sender, cancel));
        }
        Session::Detached => send(exec_output::Output::ExitCode(0)),
        Session::CannotRun { code, reason } => {
            send(exec_output::Output::Stderr(reason.into()));
            send(exec_output::Output::ExitCode(code));
        }
    }
    Ok(ReceiverStream::new(responses))
}

/// Exit status of a command that is not executable. As in a shell, 127 means that it was not found.
const CANNOT_RUN: i32 = 126;

/// The result of starting a command.
enum Session {
    /// The command is running with the caller attached.
    Running(Started, ExitReceiver),
    /// The command is running detached.
    Detached,
    /// The program was not found or is not executable. Reported the way a shell would.
    CannotRun { code: i32, reason: String },
}

fn spec(start: ExecStart) -> ExecSpec {
    let some = |text: String| (!text.is_empty()).then_some(text);
    ExecSpec {
        args: start.command,
        env: start.environment,
        user: some(start.user),
        cwd: some(start.working_dir).map(PathBuf::from),
        tty: start.tty,
        stdin: start.stdin,
        privileged: start.privileged,
    }
}

struct Started {
    streams: ExecStreams,
    pid: u32,
}

type ExitReceiver = oneshot::Receiver<Result<i32, HandleError>>;

async fn start_session(
    id: ReplicaId,
    handle: Arc<Handle>,
    spec: ExecSpec,
    cancel: CancellationToken,
) -> Result<Session, ApiError> {
    let (started_tx, started) = oneshot::channel();
    let (exit_tx, exit) = oneshot::channel();
    let work = move || {
        let mut session = match handle.exec(&spec) {
            Ok(session) => session,
            Err(error) => return drop(started_tx.send(Err(error))),
        };
        let pid = session.pid;
        let Some(streams) = session.streams.take() else { return };
        if started_tx.send(Ok(Started { streams, pid })).is_err() {
            cancel.cancel();
        }
        let code = loop {
            match session.wait_timeout(CANCEL_POLL_INTERVAL) {
                Ok(Some(code)) => break Ok(code),
                Ok(None) if cancel.is_cancelled() => {
                    if let Err(error) = session.kill() {
                        break Err(error);
                    }
                }
                Ok(None) => {}
                Err(error) => break Err(error),
            }
        };
        // The caller may have disconnected.
        drop(exit_tx.send(code));
    };
    // Use a dedicated thread: an exec may last for hours, and the blocking pool is limited.
    let spawned = std::thread::Builder::new().name("exec".to_string()).spawn(work);
    spawned.map_err(|error| {
        ApiError::new(
            ErrorCode::Exhausted,
            "exec",
            format!("failed to spawn a thread: {error}"),
        )
    })?;
    match started.await {
        Ok(Ok(started)) => Ok(Session::Running(started, exit)),
        Ok(Err(error)) => exec_failure(id, error),
        Err(_) => Err(ApiError::new(ErrorCode::Internal, "exec", "aborted while starting")),
    }
}

async fn start_detached(id: ReplicaId, handle: Arc<Handle>, spec: ExecSpec) -> Result<Session, ApiError> {
    match blocking(move || handle.exec_detached(&spec)).await {
        Ok(_) => Ok(Session::Detached),
        Err(error) => exec_failure(id, error),
    }
}

fn exec_failure(id: ReplicaId, error: HandleError) -> Result<Session, ApiError> {
    match error {
        HandleError::Failed(failure) if failure.exit_code() >= CANNOT_RUN => Ok(Session::CannotRun {
            code: failure.exit_code(),
            reason: format!("error: {failure}\n"),
        }),
        error => Err(to_api_error(id, &error)),
    }
}

/// How an exec session ended.
enum ExecOutcome {
    Exited(Result<Result<i32, HandleError>, oneshot::error::RecvError>),
    /// The caller detached, leaving the command running.
    Detached,
    /// The caller disconnected without detaching.
    Abandoned,
}

async fn serve(
    started: Started,
    exit: ExitReceiver,
    size: Option<TerminalSize>,
    input: Streaming<ExecInput>,
    sender: mpsc::Sender<Result<ExecOutput, Status>>,
    cancel: CancellationToken,
) {
    let kill_guard = cancel.drop_guard();
    let pid = started.pid;
    let (stdin, outputs) = match split(started.streams) {
        Ok(split) => split,
        Err(error) => {
            let reason = format!("failed to open the command's streams: {error}");
            let error = ApiError::new(ErrorCode::Internal, "exec", reason);
            return drop(sender.send(Err(from_error(&error))).await);
        }
    };
    let terminal = stdin.clone().filter(|_| outputs.len() == 1);
    resize(terminal.as_deref(), size);
    let output_fds: Vec<Stream> = outputs.iter().map(|(_, fd)| Arc::clone(fd)).collect();
    let pumps = outputs.into_iter().map(|(stream, fd)| pump(stream, fd, sender.clone()));
    let mut pumping = futures::future::join_all(pumps).boxed();
    let feeding = forward_input(input, pid, stdin, terminal);
    match follow(exit, &mut pumping, feeding, &sender).await {
        ExecOutcome::Abandoned => {}
        ExecOutcome::Detached => {
            kill_guard.disarm();
            drop((pumping, sender));
            // Keep discarding the output, or the command would block on a full pipe.
            let reading = output_fds
                .into_iter()
                .map(|fd| streams::pump(fd, |_| std::future::ready(true)));
            futures::future::join_all(reading).await;
        }
        ExecOutcome::Exited(result) => {
            streams::drain(pumping, &sender).await;
            drop(sender.send(final_message(result)).await);
        }
    }
}

async fn follow(
    exit: ExitReceiver,
    pumping: &mut BoxFuture<'_, Vec<()>>,
    feeding: impl Future<Output = InputEnd>,
    sender: &mpsc::Sender<Result<ExecOutput, Status>>,
) -> ExecOutcome {
    let mut exit = std::pin::pin!(exit);
    let mut feeding = std::pin::pin!(feeding);
    let mut input_done = false;
    let mut output_done = false;
    loop {
        tokio::select! {
            result = &mut exit => return ExecOutcome::Exited(result),
            input_end = &mut feeding, if !input_done => match input_end {
                InputEnd::Eof => input_done = true,
                InputEnd::Detached => return ExecOutcome::Detached,
                InputEnd::Disconnected => return ExecOutcome::Abandoned,
            },
            _ = &mut *pumping, if !output_done => output_done = true,
            () = sender.closed() => return ExecOutcome::Abandoned,
        }
    }
}

/// Builds the final message: the exit status, or the reason it is unknown.
fn final_message(result: Result<Result<i32, HandleError>, oneshot::error::RecvError>) -> Result<ExecOutput, Status> {
    let error = match result {
        Ok(Ok(code)) => {
            return Ok(ExecOutput {
                output: Some(exec_output::Output::ExitCode(code)),
            });
        }
        Ok(Err(error)) => ApiError::new(ErrorCode::Unavailable, "exec", error.to_string()),
        Err(_) => ApiError::new(ErrorCode::Internal, "exec", "the exit code was lost"),
    };
    Err(from_error(&error))
}

type Split = (Option<Stream>, Vec<(Output, Stream)>);

fn split(streams: ExecStreams) -> io::Result<Split> {
    match streams {
        ExecStreams::Terminal(fd) => {
            let fd = make_async(fd, Interest::READABLE | Interest::WRITABLE)?;
            Ok((Some(Arc::clone(&fd)), vec![(Output::Stdout, fd)]))
        }
        ExecStreams::Pipes { stdin, stdout, stderr } => {
            let stdin = stdin.map(|fd| make_async(fd, Interest::WRITABLE)).transpose()?;
            let outputs = vec![
                (Output::Stdout, make_async(stdout, Interest::READABLE)?),
                (Output::Stderr, make_async(stderr, Interest::READABLE)?),
            ];
            Ok((stdin, outputs))
        }
    }
}

fn resize(terminal: Option<&AsyncFd<OwnedFd>>, size: Option<TerminalSize>) {
    if let (Some(terminal), Some(size)) = (terminal, size) {
        let (rows, columns) = dimensions(size);
        // Resizing fails harmlessly if the command has exited.
        let _ = gantry_sys::terminal::resize(terminal.get_ref(), rows, columns);
    }
}

/// Forwards the command's output until the stream closes.
async fn pump(output: Output, fd: Stream, sender: mpsc::Sender<Result<ExecOutput, Status>>) {
    let forward = |data| {
        let output = match output {
            Output::Stdout => exec_output::Output::Stdout(data),
            Output::Stderr => exec_output::Output::Stderr(data),
        };
        let sender = sender.clone();
        async move { sender.send(Ok(ExecOutput { output: Some(output) })).await.is_ok() }
    };
    streams::pump(fd, forward).await;
}

/// How the caller's input stream ended.
#[derive(PartialEq, Eq)]
enum InputEnd {
    /// The caller closed its input and is waiting for the exit.
    Eof,
    /// The caller detached, leaving the command running.
    Detached,
    Disconnected,
}

async fn forward_input(
    mut input: Streaming<ExecInput>,
    pid: u32,
    mut stdin: Option<Stream>,
    terminal: Option<Stream>,
) -> InputEnd {
    loop {
        let message = match input.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return InputEnd::Eof,
            Err(_) => return InputEnd::Disconnected,
        };
        match message.input {
            Some(exec_input::Input::Stdin(data)) => {
                if let Some(fd) = &stdin
                    && write_all(fd, &data).await.is_err()
                {
                    stdin = None;
                }
            }
            Some(exec_input::Input::StdinClosed(_)) => stdin = None,
            Some(exec_input::Input::Resize(size)) => resize(terminal.as_deref(), Some(size)),
            Some(exec_input::Input::Signal(number)) => send_signal(pid, number),
            Some(exec_input::Input::Detach(true)) => return InputEnd::Detached,
            Some(exec_input::Input::Start(_) | exec_input::Input::Detach(false)) | None => {}
        }
    }
}

fn send_signal(pid: u32, number: i32) {
    let pid = i32::try_from(pid).ok().filter(|pid| *pid > 0);
    if let (Some(pid), Ok(signal)) = (pid, Signal::try_from(number)) {
        // The process may have just exited.
        let _ = nix::sys::signal::kill(Pid::from_raw(pid), signal);
    }
}
