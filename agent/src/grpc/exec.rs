//! Executes a command in a container and forwards its streams.
//!
//! A dedicated thread owns the runtime's exec session, because waiting for it blocks. The streams are served
//! asynchronously. If the caller disconnects without detaching, the command and all its descendants are killed, unless it was
//! started to survive that.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::FusedFuture;
use gantry_model::{ApiError, ReplicaId};
use gantry_proto::api::{ExecInput, ExecOutput, ExecStart, TerminalSize, exec_input, exec_output};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use gantry_runtime::{ExecSpec, ExecStreams, Handle, HandleError};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::streams::{InputEnd, Output, Outputs, Stdin, dimensions, drain};
use super::{NodeService, ResponseStream, STREAM_BUFFER, Sender, first_message, no_start};
use crate::drivers::AttachedOutput;
use crate::drivers::handle_error::to_api_error;
use crate::host::blocking;

/// Interval at which the waiting thread checks whether the caller is still connected.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the command given in the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<ExecInput>,
) -> Result<ResponseStream<ExecOutput>, ApiError> {
    let Some(exec_input::Input::Start(start)) = first_message(&mut input, "exec").await?.input else {
        return Err(no_start("exec"));
    };
    let target = service.container_of(&start.replica, &start.container).await?;
    if target.is_paused {
        let object = format!("container {}", target.name);
        return Err(ApiError::conflict(object, "is paused").hint("unpause it with `gantry unpause`"));
    }
    let id = target.id;
    let containers = target.containers;
    let handle = blocking(move || containers.handle(id))
        .await
        .map_err(|error| ApiError {
            reason: "has no running container".to_string(),
            ..error
        })?;
    let options = Options {
        size: start.size,
        survives_disconnect: start.survives_disconnect,
    };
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
            task::spawn(serve(started, exit, options, input, sender, cancel));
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

/// How the streams of a command are served.
struct Options {
    size: Option<TerminalSize>,
    survives_disconnect: bool,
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
    spawned.map_err(|error| ApiError::exhausted("exec", format!("failed to spawn a thread: {error}")))?;
    match started.await {
        Ok(Ok(started)) => Ok(Session::Running(started, exit)),
        Ok(Err(error)) => exec_failure(id, error),
        Err(_) => Err(ApiError::internal("exec", "aborted while starting")),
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

async fn serve(
    started: Started,
    mut exit: ExitReceiver,
    options: Options,
    input: Streaming<ExecInput>,
    sender: Sender<ExecOutput>,
    cancel: CancellationToken,
) {
    let kill_guard = cancel.drop_guard();
    let (stdin, outputs, terminal) = match split(started.streams) {
        Ok(split) => split,
        Err(error) => {
            let reason = format!("failed to open the command's streams: {error}");
            let error = ApiError::internal("exec", reason);
            return drop(sender.send(Err(from_error(&error))).await);
        }
    };
    let has_terminal = terminal.is_some();
    resize(terminal.as_ref(), options.size);
    let mut pumping = Box::pin(outputs.forward(&sender, output_message).fuse());
    let mut feeding = Box::pin(forward_input(input, started.pid, stdin, terminal).fuse());
    let is_detached = loop {
        tokio::select! {
            result = &mut exit => {
                drop(feeding);
                if !pumping.is_terminated() {
                    drain(pumping, &sender).await;
                }
                return drop(sender.send(final_message(result)).await);
            }
            input_end = &mut feeding => match input_end {
                InputEnd::Eof => {}
                InputEnd::Detached => break true,
                InputEnd::Disconnected => break false,
            },
            () = &mut pumping => {}
            () = sender.closed() => break false,
        }
    };
    if !is_detached && !options.survives_disconnect {
        return;
    }
    kill_guard.disarm();
    drop(feeding);
    drop(pumping);
    drop(sender);
    // Closing a terminal hangs up on its processes.
    if is_detached || !has_terminal {
        outputs.discard().await;
    }
}

/// Returns the input and the outputs of a command, and its terminal if it has one.
fn split(streams: ExecStreams) -> io::Result<(Stdin, Outputs, Option<OwnedFd>)> {
    let (stdin, terminal, output) = match streams {
        ExecStreams::Terminal(fd) => (
            Some(fd.try_clone()?),
            Some(fd.try_clone()?),
            AttachedOutput::Terminal(fd),
        ),
        ExecStreams::Pipes { stdin, stdout, stderr } => (stdin, None, AttachedOutput::Pipes { stdout, stderr }),
    };
    Ok((Stdin::open(stdin)?, Outputs::open(output, |_| true)?, terminal))
}

fn output_message(output: Output, data: Bytes) -> ExecOutput {
    let output = Some(match output {
        Output::Stdout => exec_output::Output::Stdout(data),
        Output::Stderr => exec_output::Output::Stderr(data),
    });
    ExecOutput { output }
}

/// Builds the final message: the exit status, or the reason it is unknown.
fn final_message(result: Result<Result<i32, HandleError>, oneshot::error::RecvError>) -> Result<ExecOutput, Status> {
    let error = match result {
        Ok(Ok(code)) => {
            return Ok(ExecOutput {
                output: Some(exec_output::Output::ExitCode(code)),
            });
        }
        Ok(Err(error)) => ApiError::unavailable("exec", error.to_string()),
        Err(_) => ApiError::internal("exec", "the exit code was lost"),
    };
    Err(from_error(&error))
}

fn resize(terminal: Option<&OwnedFd>, size: Option<TerminalSize>) {
    if let (Some(terminal), Some(size)) = (terminal, size) {
        let (rows, columns) = dimensions(size);
        // Resizing fails harmlessly if the command has exited.
        let _ = gantry_sys::terminal::resize(terminal, rows, columns);
    }
}

async fn forward_input(
    mut input: Streaming<ExecInput>,
    pid: u32,
    mut stdin: Stdin,
    terminal: Option<OwnedFd>,
) -> InputEnd {
    loop {
        let message = match input.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return InputEnd::Eof,
            Err(_) => return InputEnd::Disconnected,
        };
        match message.input {
            Some(exec_input::Input::Stdin(data)) => stdin.write(&data).await,
            Some(exec_input::Input::StdinClosed(_)) => {
                stdin.close();
            }
            Some(exec_input::Input::Resize(size)) => resize(terminal.as_ref(), Some(size)),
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
