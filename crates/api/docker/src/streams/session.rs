//! Copies between a hijacked connection and a call of `Attach` or `Exec`.

use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use gantry_proto::api::TerminalSize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::detach_keys::{DEFAULT_DETACH_KEYS, DetachKeys};
use crate::error::{Error, Result};
use crate::hijack::{Connection, MULTIPLEXED_STREAM, Output, RAW_STREAM, frame, hijack};
use crate::request::Request;

const READ_BYTES: usize = 32 << 10;

/// How often a session without output checks that its client is still connected.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// How long input is still read after the last output. Closing a socket with unread input resets the connection, which loses output.
const LINGER: Duration = Duration::from_secs(1);

/// The minor version of the API since which a multiplexed stream has its own content type.
const MULTIPLEXED_VERSION: u32 = 42;

/// Pieces of output with their sources.
pub(super) type Outputs = BoxStream<'static, Result<(Output, Bytes)>>;

/// The output that a client has asked for.
#[derive(Clone, Copy)]
pub(super) struct Format {
    /// The output of a terminal is sent as it is, and any other in frames.
    pub(super) is_raw: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
}

impl Format {
    pub(super) const fn content_type(self, version: u32) -> &'static str {
        match self.is_raw || version < MULTIPLEXED_VERSION {
            true => RAW_STREAM,
            false => MULTIPLEXED_STREAM,
        }
    }

    /// Returns the bytes to send; none for a stream that the client has not asked for.
    pub(super) fn encode(self, piece: Result<(Output, Bytes)>) -> Bytes {
        let (output, data) = piece.unwrap_or_else(|error| (Output::Error, format!("{}\n", error.message).into()));
        match output {
            Output::Stdout if !self.stdout => Bytes::new(),
            Output::Stderr if !self.stderr => Bytes::new(),
            _ if self.is_raw => data,
            _ => frame(output, &data),
        }
    }
}

/// What a client does with its input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Input {
    Data(Bytes),
    Close,
    Detach,
}

/// How the input of a client is read.
pub(super) struct Stdin {
    keys: DetachKeys,
    /// What the end of the input means.
    end: Input,
}

impl Stdin {
    /// Returns the input of a terminal, which never closes. Empty `keys` are the default ones.
    pub(super) fn terminal(keys: &str) -> Result<Self> {
        let keys = DetachKeys::parse(if keys.is_empty() { DEFAULT_DETACH_KEYS } else { keys })?;
        let end = Input::Detach;
        Ok(Self { keys, end })
    }

    pub(super) const fn pipe(end: Input) -> Self {
        let keys = DetachKeys::none();
        Self { keys, end }
    }
}

/// An open call.
pub(super) struct Session<M> {
    pub(super) inputs: mpsc::Sender<M>,
    pub(super) message: fn(Input) -> M,
    pub(super) stdin: Option<Stdin>,
    pub(super) outputs: Outputs,
    pub(super) format: Format,
}

impl<M: Send + 'static> Session<M> {
    /// Hijacks the connection, and serves it until the output ends or the client disconnects.
    pub(super) async fn respond(self, request: Request) -> Result<Response> {
        let content_type = self.format.content_type(request.version);
        hijack(request, content_type, move |connection| self.run(connection)).await
    }

    pub(super) async fn run(self, connection: Connection) {
        let (mut reader, mut writer) = tokio::io::split(connection);
        let feeding = async {
            if let Some(stdin) = self.stdin {
                feed(&mut reader, stdin, &self.inputs, self.message).await;
            }
            std::future::pending::<()>().await;
        };
        // An error means that the client has disconnected.
        tokio::select! {
            _ = write(&mut writer, self.outputs, self.format) => {}
            () = feeding => {}
        }
        drop(self.inputs);
        let mut sink = tokio::io::sink();
        drop(tokio::time::timeout(LINGER, tokio::io::copy(&mut reader, &mut sink)).await);
    }
}

/// Returns the queue of a call's input, and the stream to send, which begins with `start`.
pub(super) fn open<M>(start: M) -> (mpsc::Sender<M>, ReceiverStream<M>) {
    let (inputs, messages) = mpsc::channel(1);
    // The new queue has room.
    drop(inputs.try_send(start));
    (inputs, ReceiverStream::new(messages))
}

/// Returns the size in the parameters `h` and `w`.
pub(super) fn terminal_size(request: &Request) -> Result<TerminalSize> {
    match (request.query.number("h")?, request.query.number("w")?) {
        (Some(rows), Some(columns)) => Ok(TerminalSize { rows, columns }),
        _ => Err(Error::invalid("invalid terminal size: expected the parameters h and w")),
    }
}

/// Forwards input until it ends. Sending fails only once the call has ended, which also ends the output.
async fn feed<M>(
    reader: &mut (impl AsyncRead + Unpin),
    mut stdin: Stdin,
    inputs: &mpsc::Sender<M>,
    message: fn(Input) -> M,
) {
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(length @ 1..) = reader.read(&mut buffer).await {
        let typed = stdin.keys.filter(&buffer[..length]);
        drop(inputs.send(message(Input::Data(typed.bytes.into()))).await);
        if typed.detach {
            stdin.end = Input::Detach;
            break;
        }
    }
    drop(inputs.send(message(stdin.end)).await);
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), mut outputs: Outputs, format: Format) -> std::io::Result<()> {
    loop {
        match tokio::time::timeout(PROBE_INTERVAL, outputs.next()).await {
            Ok(Some(piece)) => writer.write_all(&format.encode(piece)).await?,
            Ok(None) => return writer.shutdown().await,
            // A read cannot distinguish a closed Unix socket from one that is half closed, but even an empty write fails on it.
            Err(_) => writer.write(&[]).await.map(drop)?,
        }
        writer.flush().await?;
    }
}
