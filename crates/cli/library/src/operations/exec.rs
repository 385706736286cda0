//! `gantry exec`: runs a command in a replica or container, attached to the local terminal.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Engine, reply_of, stream_problem};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::exec_input::Input;
use gantry_proto::api::exec_output::Output;
use gantry_proto::api::{ExecInput, ExecStart};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::names;
use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::{Failure, Outcome};
use crate::input::{self, DetachKeys, InputEvent};
use crate::output;
use crate::terminal::{self, RawMode};
use crate::values::variables;

/// Capacity of the input queue. Reading from the terminal or pipe blocks when it is full.
const INPUTS_MAX: usize = 16;

// Arguments of `gantry exec`.
#[derive(Debug, Default, Args)]
pub struct ExecArgs {
    /// Pass stdin to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Detached mode: run the command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Override the key sequence for detaching
    #[arg(long, value_name = "KEYS", default_value = input::DEFAULT_DETACH_KEYS)]
    pub detach_keys: String,
    /// Give extended privileges: all capabilities and no seccomp filter
    #[arg(long)]
    pub privileged: bool,
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    pub env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Username or UID to run as
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub workdir: String,
    /// Name of the container to run in [default: the first container]
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub container: String,
    #[command(flatten)]
    pub node: NodeArgs,
    /// SERVICE, SERVICE.SLOT, a replica ID or a standalone container
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    pub replica: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// Runs the command and propagates its exit code.
pub async fn run(global: &Global, args: ExecArgs) -> Outcome {
    if args.tty && args.interactive && !args.detach && !terminal::stdin_is_tty() {
        let error = ApiError::new(ErrorCode::Invalid, "standard input", "is not a terminal");
        return Err(error.hint("remove -t").into());
    }
    let keys = DetachKeys::parse(&args.detach_keys)?;
    let environment = variables(&args.env_file, &args.env)?;
    let standalone = Engine::for_standalone(global, args.node.name(), &args.replica).await?;
    let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
    let tty = args.tty && !args.detach;
    let interactive = args.interactive && !args.detach;
    let response = match standalone {
        Some(engine) => {
            let target = global.qualified(&args.replica);
            send(&inputs, Input::Start(start(target, args, environment))).await;
            engine
                .client()
                .exec(engine.request(ReceiverStream::new(receiver)))
                .await
        }
        None => {
            let client = Client::open(global).await?;
            let target = names::resolve(global, &client, &args.replica).await?;
            send(&inputs, Input::Start(start(target, args, environment))).await;
            client.connect().await?.exec(ReceiverStream::new(receiver)).await
        }
    };
    let outputs = reply_of(response)?;
    // Enter raw mode only once the command runs, so that earlier errors print normally and Ctrl-C works until then.
    let raw = if tty && interactive {
        Some(RawMode::enter()?)
    } else {
        None
    };
    if interactive {
        let inputs = inputs.clone();
        let keys = if tty { keys } else { DetachKeys::none() };
        std::thread::spawn(move || forward_input(&inputs, keys));
    } else {
        send(&inputs, Input::StdinClosed(true)).await;
    }
    let code = relay(outputs, &inputs, tty).await;
    drop(raw);
    match code? {
        None | Some(0) => Ok(()),
        Some(code) => Err(Failure::Exit(u8::try_from(code).unwrap_or(u8::MAX))),
    }
}

fn start(
    (namespace, replica): (String, String),
    args: ExecArgs,
    environment: BTreeMap<String, Option<String>>,
) -> ExecStart {
    ExecStart {
        replica,
        namespace,
        command: args.command,
        tty: args.tty && !args.detach,
        stdin: args.interactive && !args.detach,
        environment: environment
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
            .collect(),
        user: args.user,
        working_dir: args.workdir,
        size: if args.tty { terminal::size() } else { None },
        container: args.container,
        privileged: args.privileged,
        detached: args.detach,
    }
}

/// Ignores a closed channel: the call has ended, and its output stream has the better error.
async fn send(inputs: &mpsc::Sender<ExecInput>, input: Input) {
    let _ = inputs.send(ExecInput { input: Some(input) }).await;
}

fn forward_input(inputs: &mpsc::Sender<ExecInput>, keys: DetachKeys) {
    input::forward_stdin(keys, |piece| {
        let input = Some(match piece {
            InputEvent::Bytes(bytes) => Input::Stdin(bytes.into()),
            InputEvent::End => Input::StdinClosed(true),
            InputEvent::Detach => Input::Detach(true),
        });
        inputs.blocking_send(ExecInput { input }).is_ok()
    });
}

enum Event {
    Output(Option<Output>),
    Resized,
    Signalled(SignalKind),
}

struct Signals {
    resized: Signal,
    interrupt: Signal,
    terminate: Signal,
}

/// Relays output to the terminal, and resizes and signals to the command, until it exits. Returns the exit code, or
/// `None` if the user detached.
async fn relay(
    mut outputs: Streaming<gantry_proto::api::ExecOutput>,
    inputs: &mpsc::Sender<ExecInput>,
    tty: bool,
) -> Result<Option<i32>, Failure> {
    let mut signals = Signals {
        resized: signal(SignalKind::window_change())?,
        interrupt: signal(SignalKind::interrupt())?,
        terminate: signal(SignalKind::terminate())?,
    };
    loop {
        let event = tokio::select! {
            message = outputs.message() => {
                let message = message.map_err(|status| stream_problem(&status))?;
                match message {
                    Some(message) => Event::Output(message.output),
                    // The stream ends without an exit code only after a detach, which requires a TTY.
                    None if tty => return Ok(None),
                    None => return Err(closed_early()),
                }
            }
            _ = signals.resized.recv() => Event::Resized,
            _ = signals.interrupt.recv() => Event::Signalled(SignalKind::interrupt()),
            _ = signals.terminate.recv() => Event::Signalled(SignalKind::terminate()),
        };
        match event {
            Event::Output(Some(Output::Stdout(bytes))) => output::emit_bytes(&bytes)?,
            Event::Output(Some(Output::Stderr(bytes))) => output::note_bytes(&bytes)?,
            Event::Output(Some(Output::ExitCode(code))) => return Ok(Some(code)),
            Event::Output(None) => {}
            Event::Resized => {
                if let Some(size) = terminal::size().filter(|_| tty) {
                    send(inputs, Input::Resize(size)).await;
                }
            }
            Event::Signalled(kind) => send(inputs, Input::Signal(kind.as_raw_value())).await,
        }
    }
}

fn closed_early() -> Failure {
    let reason = "the connection closed before the command exited";
    ApiError::new(ErrorCode::Unavailable, "exec", reason).into()
}
