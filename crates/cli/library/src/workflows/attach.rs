//! Attaches to a container or runs a command in it: forwards output, input, terminal size, signals and the exit code.

use std::io;
use std::task::Poll;

use gantry_client::{Client, Engine, next_message, reply_of};
use gantry_model::ApiError;
use gantry_model::container::Container;
use gantry_proto::Convert;
use gantry_proto::api::{
    AttachInput, AttachOutput, AttachStart, ExecInput, ExecOutput, ExecStart, attach_input, attach_output, exec_input,
    exec_output,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::images::progress::Progress;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::input::{self, DetachKeys, InputEvent};
use crate::interrupt::Interrupts;
use crate::output;
use crate::terminal::{self, RawMode};

/// Capacity of the input queue. Reading from the terminal or pipe blocks when it is full.
const INPUTS_MAX: usize = 16;

/// The number of forwarded interrupts after which the client exits, because a process may ignore them. The limit is that of Docker.
const INTERRUPTS_MAX: u32 = 3;

/// The signals that are forwarded to a container besides SIGINT and SIGTERM.
const FORWARDED_SIGNALS: [SignalKind; 4] = [
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// Attach options.
pub struct AttachOptions {
    /// Whether the container has a TTY.
    pub tty: bool,
    /// Whether to forward received signals.
    pub forward_signals: bool,
    /// The detach key sequence.
    pub keys: DetachKeys,
    /// Whether to suppress pull progress.
    pub quiet: bool,
}

/// How an attach session ended.
pub enum AttachOutcome {
    /// The container exited with this code.
    Exited(i32),
    /// The user detached.
    Detached,
}

impl AttachOutcome {
    /// Propagates the exit code.
    pub fn exit(self) -> Outcome {
        match self {
            Self::Detached | Self::Exited(0) => Ok(()),
            Self::Exited(code) => Err(Failure::Exit(u8::try_from(code).unwrap_or(u8::MAX))),
        }
    }
}

/// Attaches according to `start` until the container exits or the user detaches. `on_created` is called with the container
/// first.
///
/// # Errors
/// Fails if the container cannot be created, found or started, or if the connection breaks.
pub async fn attach(
    engine: &Engine,
    mut start: AttachStart,
    options: AttachOptions,
    on_created: impl AsyncFnOnce(&Container) -> Result<(), Failure>,
) -> Result<AttachOutcome, Failure> {
    start.size = terminal::size().filter(|_| options.tty);
    let has_input = start.stdin;
    let (inputs, messages) = open(AttachInput {
        input: Some(attach_input::Input::Start(start)),
    });
    let mut outputs = reply_of(engine.client().attach(engine.request(messages)).await)?;
    on_created(&wait_for_container(&mut outputs, options.quiet).await?).await?;
    let forwards = options.forward_signals && !(options.tty && has_input && terminal::stdin_is_tty());
    let signals = forwards.then_some(&FORWARDED_SIGNALS[..]);
    relay(inputs, outputs, options, has_input, signals).await
}

/// Waits for the container message, showing progress if the image is pulled first.
async fn wait_for_container(outputs: &mut Streaming<AttachOutput>, quiet: bool) -> Result<Container, Failure> {
    let mut progress = Progress::new(quiet);
    let mut image_pulled = false;
    loop {
        let message = next_message(outputs).await?;
        match message.and_then(|message| message.output) {
            Some(attach_output::Output::Container(reply)) => {
                let container = Container::from_proto(reply)?;
                return Ok(Container {
                    image_pulled,
                    ..container
                });
            }
            Some(attach_output::Output::Progress(step)) => {
                image_pulled = true;
                progress.show(&step);
            }
            Some(_) => {}
            None => {
                let reason = "the connection closed before the container was created";
                return Err(ApiError::unavailable("container", reason).into());
            }
        }
    }
}

/// Runs a command in a replica or, with an engine, in a standalone container, and propagates its exit code.
pub async fn exec(global: &Global, standalone: Option<Engine>, mut start: ExecStart, keys: DetachKeys) -> Outcome {
    start.size = terminal::size().filter(|_| start.tty);
    start.tty &= !start.detached;
    start.stdin &= !start.detached;
    let tty = start.tty;
    let has_input = start.stdin;
    let options = AttachOptions {
        tty,
        forward_signals: true,
        keys,
        quiet: true,
    };
    let (inputs, messages) = open(ExecInput {
        input: Some(exec_input::Input::Start(start)),
    });
    let response = match standalone {
        Some(engine) => engine.client().exec(engine.request(messages)).await,
        None => Client::open(global).await?.connect().await?.exec(messages).await,
    };
    match relay(inputs, reply_of(response)?, options, has_input, Some(&[])).await? {
        // A detach requires a TTY.
        AttachOutcome::Detached if !tty => {
            let reason = "the connection closed before the command exited";
            Err(ApiError::unavailable("exec", reason).into())
        }
        end => end.exit(),
    }
}

/// The input message of `Attach` or `Exec`.
trait Protocol: Send + Sized + 'static {
    type Reply;

    fn encode(event: InputEvent) -> Self;

    /// Prints the output in a reply, or returns its exit code.
    fn print(reply: Self::Reply) -> io::Result<Option<i32>>;
}

impl Protocol for AttachInput {
    type Reply = AttachOutput;

    fn encode(event: InputEvent) -> Self {
        let input = Some(match event {
            InputEvent::Bytes(bytes) => attach_input::Input::Stdin(bytes.into()),
            InputEvent::End => attach_input::Input::StdinClosed(true),
            InputEvent::Detach => attach_input::Input::Detach(true),
            InputEvent::Resize(size) => attach_input::Input::Resize(size),
            InputEvent::Signal(number) => attach_input::Input::Signal(number),
        });
        Self { input }
    }

    fn print(reply: AttachOutput) -> io::Result<Option<i32>> {
        match reply.output {
            Some(attach_output::Output::Stdout(bytes)) => output::emit_bytes(&bytes)?,
            Some(attach_output::Output::Stderr(bytes)) => output::note_bytes(&bytes)?,
            Some(attach_output::Output::ExitCode(code)) => return Ok(Some(code)),
            _ => {}
        }
        Ok(None)
    }
}

impl Protocol for ExecInput {
    type Reply = ExecOutput;

    fn encode(event: InputEvent) -> Self {
        let input = Some(match event {
            InputEvent::Bytes(bytes) => exec_input::Input::Stdin(bytes.into()),
            InputEvent::End => exec_input::Input::StdinClosed(true),
            InputEvent::Detach => exec_input::Input::Detach(true),
            InputEvent::Resize(size) => exec_input::Input::Resize(size),
            InputEvent::Signal(number) => exec_input::Input::Signal(number),
        });
        Self { input }
    }

    fn print(reply: ExecOutput) -> io::Result<Option<i32>> {
        match reply.output {
            Some(exec_output::Output::Stdout(bytes)) => output::emit_bytes(&bytes)?,
            Some(exec_output::Output::Stderr(bytes)) => output::note_bytes(&bytes)?,
            Some(exec_output::Output::ExitCode(code)) => return Ok(Some(code)),
            _ => {}
        }
        Ok(None)
    }
}

/// Returns the queue of a call's input, and the stream to send, which begins with `start`.
fn open<P>(start: P) -> (mpsc::Sender<P>, ReceiverStream<P>) {
    let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
    // The new queue has room.
    let _ = inputs.try_send(start);
    (inputs, ReceiverStream::new(receiver))
}

/// Relays output to the terminal, and input and resizes to the process, until it exits. With `forwarded`, it also gets those
/// signals, SIGINT and SIGTERM.
async fn relay<P: Protocol>(
    inputs: mpsc::Sender<P>,
    mut outputs: Streaming<P::Reply>,
    options: AttachOptions,
    has_input: bool,
    forwarded: Option<&[SignalKind]>,
) -> Result<AttachOutcome, Failure> {
    // Raw mode begins only once the process exists, so that earlier errors print normally and Ctrl-C works until then.
    let is_raw = options.tty && has_input && terminal::stdin_is_tty();
    let _raw = is_raw.then(RawMode::enter).transpose()?;
    // Sending ignores a closed queue: the call has ended, and its output stream has the better error.
    if has_input {
        let inputs = inputs.clone();
        let keys = if is_raw { options.keys } else { DetachKeys::none() };
        std::thread::spawn(move || input::forward_stdin(keys, |event| inputs.blocking_send(P::encode(event)).is_ok()));
    } else {
        let _ = inputs.send(P::encode(InputEvent::End)).await;
    }
    let mut resized = signal(SignalKind::window_change())?;
    let mut signals = Vec::new();
    for &kind in forwarded.unwrap_or_default() {
        signals.push((kind, signal(kind)?));
    }
    let mut interrupts = Interrupts::listen()?;
    let mut interrupts_left = INTERRUPTS_MAX;
    loop {
        let event = tokio::select! {
            reply = next_message(&mut outputs) => {
                // The agent closes the stream without an exit code only after a detach.
                let Some(reply) = reply? else { return Ok(AttachOutcome::Detached) };
                if let Some(code) = P::print(reply)? {
                    return Ok(AttachOutcome::Exited(code));
                }
                None
            }
            _ = resized.recv() => terminal::size().filter(|_| options.tty).map(InputEvent::Resize),
            kind = next_signal(&mut signals) => Some(InputEvent::Signal(kind.as_raw_value())),
            kind = interrupts.next() => {
                interrupts_left -= 1;
                if forwarded.is_none() {
                    // Returning restores the terminal.
                    return Err(Failure::Exit(u8::try_from(128 + kind.as_raw_value()).unwrap_or(u8::MAX)));
                }
                if interrupts_left == 0 {
                    output::note("the container did not exit on repeated signals; detaching");
                    return Err(Failure::Exit(1));
                }
                Some(InputEvent::Signal(kind.as_raw_value()))
            }
        };
        if let Some(event) = event {
            let _ = inputs.send(P::encode(event)).await;
        }
    }
}

async fn next_signal(signals: &mut [(SignalKind, Signal)]) -> SignalKind {
    std::future::poll_fn(|context| {
        let received = signals
            .iter_mut()
            .find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
        received.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}
