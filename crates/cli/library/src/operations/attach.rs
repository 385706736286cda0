//! Attaches to a container: forwards its output, input, terminal size, signals and exit code.

use gantry_client::{Engine, next_message, reply_of, stream_problem};
use gantry_model::container::Container;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::attach_input::Input;
use gantry_proto::api::attach_output::Output;
use gantry_proto::api::{AttachInput, AttachOutput, AttachStart};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::images::progress::Progress;
use crate::failure::Failure;
use crate::input::{self, DetachKeys, InputEvent};
use crate::output;
use crate::terminal::{self, RawMode};

/// Capacity of the input queue. Reading from the terminal or pipe blocks when it is full.
const INPUTS_MAX: usize = 16;

/// Attach options.
pub struct AttachOptions {
    /// Whether the container has a TTY.
    pub tty: bool,
    /// Whether to forward stdin.
    pub input: bool,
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

/// Attaches according to `start` until the container exits or the user detaches. `on_created` is called with the container
/// first.
///
/// # Errors
/// Fails if the container cannot be created, found or started, or if the connection breaks.
pub async fn attach(
    engine: &Engine,
    start: AttachStart,
    options: AttachOptions,
    on_created: impl AsyncFnOnce(&Container) -> Result<(), Failure>,
) -> Result<AttachOutcome, Failure> {
    let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
    send(&inputs, Input::Start(start)).await;
    let response = engine
        .client()
        .attach(engine.request(ReceiverStream::new(receiver)))
        .await;
    let mut outputs = reply_of(response)?;
    on_created(&wait_for_container(&mut outputs, options.quiet).await?).await?;
    // Enter raw mode only once the container exists, so that earlier errors print normally and Ctrl-C works until then.
    let is_raw = options.tty && options.input && terminal::stdin_is_tty();
    let raw = if is_raw { Some(RawMode::enter()?) } else { None };
    if options.input {
        let inputs = inputs.clone();
        let keys = if is_raw { options.keys } else { DetachKeys::none() };
        std::thread::spawn(move || forward_input(&inputs, keys));
    } else {
        send(&inputs, Input::StdinClosed(true)).await;
    }
    let end = relay(outputs, &inputs, options.tty, options.forward_signals && !is_raw).await;
    drop(raw);
    end
}

/// Waits for the container message, showing progress if the image is pulled first.
async fn wait_for_container(outputs: &mut Streaming<AttachOutput>, quiet: bool) -> Result<Container, Failure> {
    let mut progress = Progress::new(quiet);
    let mut image_pulled = false;
    loop {
        let message = next_message(outputs).await?;
        match message.and_then(|message| message.output) {
            Some(Output::Container(reply)) => {
                progress.end();
                let container = Container::from_proto(reply)?;
                return Ok(Container {
                    image_pulled,
                    ..container
                });
            }
            Some(Output::Progress(step)) => {
                image_pulled = true;
                progress.show(&step);
            }
            Some(_) => {}
            None => return Err(closed_early()),
        }
    }
}

/// Ignores a closed channel: the call has ended, and its output stream has the better error.
async fn send(inputs: &mpsc::Sender<AttachInput>, input: Input) {
    let _ = inputs.send(AttachInput { input: Some(input) }).await;
}

fn forward_input(inputs: &mpsc::Sender<AttachInput>, keys: DetachKeys) {
    input::forward_stdin(keys, |piece| {
        let input = Some(match piece {
            InputEvent::Bytes(bytes) => Input::Stdin(bytes.into()),
            InputEvent::End => Input::StdinClosed(true),
            InputEvent::Detach => Input::Detach(true),
        });
        inputs.blocking_send(AttachInput { input }).is_ok()
    });
}

/// A container may ignore Ctrl-C. As in Docker, the client exits after this many interrupts.
const INTERRUPTS_MAX: u32 = 3;

#[expect(clippy::large_enum_variant, reason = "one value at a time, and nearly always output")]
enum Event {
    Output(Option<Output>),
    Closed,
    Resized,
    Signalled(SignalKind),
}

/// The signals forwarded to the container.
const FORWARDED_SIGNALS: [fn() -> SignalKind; 6] = [
    SignalKind::interrupt,
    SignalKind::terminate,
    SignalKind::hangup,
    SignalKind::quit,
    SignalKind::user_defined1,
    SignalKind::user_defined2,
];

struct Signals {
    resized: Signal,
    /// Empty if signals are not forwarded, in which case they have their default effect.
    forwarded: Vec<(SignalKind, Signal)>,
}

impl Signals {
    fn listen(forward: bool) -> std::io::Result<Self> {
        let kinds = FORWARDED_SIGNALS.iter().filter(|_| forward).map(|kind| kind());
        Ok(Self {
            resized: signal(SignalKind::window_change())?,
            forwarded: kinds
                .map(|kind| Ok((kind, signal(kind)?)))
                .collect::<std::io::Result<_>>()?,
        })
    }

    async fn next(&mut self) -> Event {
        let Self { resized, forwarded } = self;
        std::future::poll_fn(|context| {
            for (kind, signal) in forwarded.iter_mut() {
                if signal.poll_recv(context).is_ready() {
                    return std::task::Poll::Ready(Event::Signalled(*kind));
                }
            }
            resized.poll_recv(context).map(|_| Event::Resized)
        })
        .await
    }
}

/// Relays output to the terminal, and resizes and signals to the container, until it exits.
async fn relay(
    mut outputs: Streaming<AttachOutput>,
    inputs: &mpsc::Sender<AttachInput>,
    tty: bool,
    forward: bool,
) -> Result<AttachOutcome, Failure> {
    let mut signals = Signals::listen(forward)?;
    let mut interrupts = 0;
    loop {
        let event = tokio::select! {
            message = outputs.message() => match message.map_err(|status| stream_problem(&status))? {
                Some(message) => Event::Output(message.output),
                None => Event::Closed,
            },
            event = signals.next() => event,
        };
        match event {
            Event::Output(Some(Output::Stdout(bytes))) => output::emit_bytes(&bytes)?,
            Event::Output(Some(Output::Stderr(bytes))) => output::note_bytes(&bytes)?,
            Event::Output(Some(Output::ExitCode(code))) => return Ok(AttachOutcome::Exited(code)),
            Event::Output(_) => {}
            // The agent closes the stream without an exit code only after a detach.
            Event::Closed => return Ok(AttachOutcome::Detached),
            Event::Resized => {
                if let Some(size) = terminal::size().filter(|_| tty) {
                    send(inputs, Input::Resize(size)).await;
                }
            }
            Event::Signalled(kind) => {
                interrupts += u32::from([SignalKind::interrupt(), SignalKind::terminate()].contains(&kind));
                if interrupts >= INTERRUPTS_MAX {
                    output::note("the container did not exit on repeated signals; detaching");
                    return Err(Failure::Exit(1));
                }
                send(inputs, Input::Signal(kind.as_raw_value())).await;
            }
        }
    }
}

fn closed_early() -> Failure {
    let reason = "the connection closed before the container was created";
    ApiError::new(ErrorCode::Unavailable, "container", reason).into()
}
