//! Executes a command in a container and forwards its streams.
//!
//! A dedicated thread owns the runtime's exec session, because waiting for it blocks. The streams are served
//! asynchronously. If the caller disconnects without detaching, the command and all its descendants are killed, unless it was
//! started to survive that.

pub(super) mod instances;

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::FusedFuture;
use gantry_model::{ApiError, ReplicaId};
use gantry_proto::api::{
    CreateExecRequest, ExecInput, ExecInstance, ExecOutput, ExecStart, ResizeTerminalRequest, TerminalSize, exec_input,
    exec_output,
};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use gantry_runtime::{ExecSession, ExecSpec, ExecStreams, Handle, HandleError};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use self::instances::{Instances, Run};
use super::streams::{InputEnd, Output, Outputs, Stdin, dimensions, drain};
use super::{NodeService, ResponseStream, STREAM_BUFFER, Sender, Target, first_message, no_start};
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
    if !start.instance.is_empty() {
        target.check_running()?;
    }
    check_unpaused(&target)?;
    let id = target.id;
    let containers = target.containers;
    let handle = blocking(move || containers.handle(id))
        .await
        .map_err(|error| ApiError {
            reason: "has no running container".to_string(),
            ..error
        })?;
    let run = match start.instance.as_str() {
        "" => None,
        instance => Some(Run::begin(service, id, instance, &start.command)?),
    };
    let options = Options {
        instances: service.execs.clone(),
        instance: start.instance.clone(),
        survives_disconnect: start.survives_disconnect,
    };
    let cancel = service.shutdown.child_token();
    let is_detached = start.detached;
    let session = start_session(id, handle, start, run, cancel.clone()).await?;
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    // The channel has capacity for these messages, and a disconnected caller does not need them.
    let send = |output| drop(sender.try_send(Ok(ExecOutput { output: Some(output) })));
    match session {
        Session::Running(started, _) if is_detached => {
            if let Ok((_, outputs, _)) = split(started.streams) {
                task::spawn(outputs.discard());
            }
            send(exec_output::Output::ExitCode(0));
        }
        Session::Running(started, exit) => {
            task::spawn(serve(started, exit, options, input, sender, cancel));
        }
        Session::Detached => send(exec_output::Output::ExitCode(0)),
        Session::CannotRun { code, reason } => {
            // Docker's clients read the reason from standard output.
            send(match options.instance.as_str() {
                "" => exec_output::Output::Stderr(reason.into()),
                _ => exec_output::Output::Stdout(reason.into()),
            });
            send(exec_output::Output::ExitCode(code));
        }
    }
    Ok(ReceiverStream::new(responses))
}

fn check_unpaused(target: &Target) -> Result<(), ApiError> {
    if target.is_paused {
        let object = format!("container {}", target.name);
        return Err(ApiError::conflict(object, "is paused").hint("unpause it with `gantry unpause`"));
    }
    Ok(())
}

/// Creates an exec instance in a running container.
pub(super) async fn create(service: &NodeService, request: CreateExecRequest) -> Result<ExecInstance, ApiError> {
    let target = service.target(&request.container).await?;
    target.check_running()?;
    check_unpaused(&target)?;
    let command = request.start.as_ref().map(|start| start.command.join(" "));
    let action = format!("exec_create: {}", command.unwrap_or_default());
    let env = &service.engine.context().env;
    let id = format!("{:016x}{:016x}", env.random_u64(), env.random_u64());
    let instance = service
        .execs
        .insert(id, target.id, request, service.shared.clock.now())?;
    service.emit(target.id, &action, &[("execID", instance.id.clone())]);
    Ok(instance)
}

/// Resizes the terminal of a container or of an exec instance.
pub(super) async fn resize_terminal(service: &NodeService, request: ResizeTerminalRequest) -> Result<(), ApiError> {
    if !request.instance.is_empty() {
        return service
            .execs
            .resize(&request.container, &request.instance, request.size);
    }
    let target = service.target(&request.container).await?;
    target.check_running()?;
    let (rows, columns) = dimensions(request.size.unwrap_or_default());
    target.containers.resize(target.id, rows, columns).await?;
    let attributes = [("height", rows.to_string()), ("width", columns.to_string())];
    service.emit(target.id, "resize", &attributes);
    Ok(())
}

/// Exit status of a command that is not executable. As in a shell, 127 means that it was not found.
const CANNOT_RUN: i32 = 126;
/// Exit status of a command that has ended with its container, by SIGKILL.
const KILLED: i32 = 137;

/// The result of starting a command.
enum Session {
    /// The command is running with streams.
    Running(Started, ExitReceiver),
    /// The command is running without streams.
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
        console_size: start.size.map(dimensions),
        stdin: start.stdin,
        privileged: start.privileged,
    }
}

/// How the streams of a command are served.
struct Options {
    instances: Instances,
    /// Empty if the command has no instance.
    instance: String,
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
    start: ExecStart,
    run: Option<Run>,
    cancel: CancellationToken,
) -> Result<Session, ApiError> {
    let (started_tx, started) = oneshot::channel();
    let work = move || {
        let is_detached = start.detached;
        let spec = spec(start);
        let started = match is_detached && !spec.tty {
            true => handle.exec_detached(&spec),
            false => handle.exec(&spec),
        };
        let mut session = match started {
            Ok(session) => session,
            Err(error) => return drop(started_tx.send(exec_failure(id, error, run))),
        };
        let pid = session.pid;
        if let Some(run) = &run {
            run.set_pid(pid);
        }
        let (exit_tx, exit) = oneshot::channel();
        let streams = session.streams.take();
        let started = streams.map_or(Session::Detached, |streams| {
            Session::Running(Started { streams, pid }, exit)
        });
        if started_tx.send(Ok(started)).is_err() {
            cancel.cancel();
        }
        let code = match (is_detached, &run) {
            (true, None) => return,
            (true, Some(_)) => session.wait(),
            (false, _) => wait(&session, &cancel),
        };
        if let Some(run) = run {
            run.finish(code.as_ref().map_or(KILLED, |code| *code));
        }
        // The caller may have disconnected.
        drop(exit_tx.send(code));
    };
    // Use a dedicated thread: an exec may last for hours, and the blocking pool is limited.
    let spawned = std::thread::Builder::new().name("exec".to_string()).spawn(work);
    spawned.map_err(|error| ApiError::exhausted("exec", format!("failed to spawn a thread: {error}")))?;
    let aborted = |_| ApiError::internal("exec", "aborted while starting");
    started.await.map_err(aborted)?
}

/// Blocks until the command exits, and kills it when `cancel` is cancelled.
fn wait(session: &ExecSession<'_>, cancel: &CancellationToken) -> Result<i32, HandleError> {
    loop {
        match session.wait_timeout(CANCEL_POLL_INTERVAL)? {
            Some(code) => return Ok(code),
            None if cancel.is_cancelled() => session.kill()?,
            None => {}
        }
    }
}

/// As in Docker, an instance also reports an unknown user and similar failures by its exit code.
fn exec_failure(id: ReplicaId, error: HandleError, run: Option<Run>) -> Result<Session, ApiError> {
    match error {
        HandleError::Failed(failure) if run.is_some() || failure.exit_code() >= CANNOT_RUN => {
            let code = failure.exit_code().max(CANNOT_RUN);
            if let Some(run) = run {
                run.finish(code);
            }
            let reason = format!("error: {failure}\n");
            Ok(Session::CannotRun { code, reason })
        }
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
    let terminal = terminal.map(Arc::new);
    if let Some(terminal) = &terminal {
        options.instances.set_terminal(&options.instance, terminal);
    }
    let mut pumping = Box::pin(outputs.forward(&sender, output_message).fuse());
    let mut feeding = Box::pin(forward_input(input, started.pid, stdin, terminal.clone()).fuse());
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
    drop(terminal);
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
    terminal: Option<Arc<OwnedFd>>,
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
