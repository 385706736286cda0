//! Reads request bodies within their size, deadline and share.
//!
//! **Invariant:** nothing is read before the handler asks for it, and so before the handler has authenticated the caller.
//! **Invariant:** a handler receives only whole messages, so an unfinished one exists once and has had no effect.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, BodyDataStream, Bytes};
use futures::{StreamExt, stream};
use gantry_model::{ApiError, ErrorCode};
use hyper::body::Body as _;
use hyper::http::request::Parts;
use hyper::{Version, header};

use super::refusal::Refusal;
use super::route::Input;
use super::{Class, Connection, Reservation, Share, Ticket};
use crate::ledger::lock;
use crate::limits::{
    READ_TIMEOUT, SMALL_STREAM_WINDOW_BYTES, STREAM_READ_TIMEOUT, WINDOWS_PER_CONNECTION, transfer_time,
};

/// A gRPC message starts with a compression flag and a four-byte length.
const HEADER_BYTES: usize = 5;

/// A message exists as its bytes and in the decoder's buffer, or decoded.
const COPIES: usize = 2;

/// Returns the body under the limits of its route.
pub(super) fn limit(
    head: &Parts,
    body: Body,
    ticket: &Arc<Ticket>,
    connection: &Arc<Connection>,
) -> Result<Body, ApiError> {
    if body.is_end_stream() {
        return Ok(body);
    }
    let declared = head.headers.get(header::CONTENT_LENGTH);
    let declared = declared.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    // A single message is read as soon as its call is authorized. With a larger window, the guaranteed bytes would cover no call.
    let stream_bytes = match ticket.route.input {
        Input::Message => SMALL_STREAM_WINDOW_BYTES,
        Input::Messages | Input::Document | Input::Upload => connection.window_bytes,
    };
    let window_bytes = match head.version {
        Version::HTTP_2 => declared.unwrap_or(usize::MAX).min(stream_bytes as usize),
        _ => 0,
    };
    let reader = Reader {
        chunks: body.into_data_stream().fuse(),
        _window: Window::open(connection, &ticket.share, window_bytes)?,
        ticket: ticket.clone(),
        declared,
        unread: Bytes::new(),
        has_started: false,
    };
    Ok(Body::from_stream(stream::try_unfold(reader, Reader::step)))
}

/// What HTTP/2 may buffer for the request bodies of a connection while their handlers do not read.
pub(super) struct Windows {
    /// The sum of the streams' windows.
    bytes: usize,
    /// Covers that sum up to the connection's window. The caller of the first of those requests pays.
    reservation: Reservation,
}

/// The part of one body in [`Windows`].
struct Window {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Window {
    fn open(connection: &Arc<Connection>, share: &Share, bytes: usize) -> Result<Self, ApiError> {
        let mut guard = lock(&connection.windows);
        guard.take_if(|windows| windows.bytes == 0);
        let windows = guard.get_or_insert_with(|| Windows {
            bytes: 0,
            reservation: share.empty_reservation(),
        });
        windows.resize(windows.bytes + bytes, connection)?;
        Ok(Self {
            connection: connection.clone(),
            bytes,
        })
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        if let Some(windows) = lock(&self.connection.windows).as_mut() {
            // Shrinking cannot fail.
            let _ = windows.resize(windows.bytes - self.bytes, &self.connection);
        }
    }
}

impl Windows {
    fn resize(&mut self, bytes: usize, connection: &Connection) -> Result<(), ApiError> {
        let connection_bytes = (WINDOWS_PER_CONNECTION * connection.window_bytes) as usize;
        self.reservation.resize(bytes.min(connection_bytes))?;
        self.bytes = bytes;
        Ok(())
    }
}

struct Reader {
    chunks: stream::Fuse<BodyDataStream>,
    _window: Window,
    ticket: Arc<Ticket>,
    /// The `Content-Length`.
    declared: Option<usize>,
    /// The rest of the last chunk.
    unread: Bytes,
    has_started: bool,
}

/// Why a body ends early.
enum Interruption {
    Refused(Refusal),
    Broken(axum::Error),
}

impl From<ApiError> for Interruption {
    fn from(error: ApiError) -> Self {
        Self::Refused(error.into())
    }
}

impl Reader {
    async fn step(mut self) -> Result<Option<(Bytes, Self)>, BoxError> {
        match self.read().await {
            Ok(bytes) if bytes.is_empty() => Ok(None),
            Ok(bytes) => Ok(Some((bytes, self))),
            Err(Interruption::Broken(error)) => Err(error.into_inner()),
            Err(Interruption::Refused(refusal)) => {
                let status = self.ticket.failure.get_or_init(|| refusal).to_status();
                self.ticket.failed.wake();
                Err(status.into())
            }
        }
    }

    /// Returns the next message, document or part of an upload; nothing at the end.
    async fn read(&mut self) -> Result<Bytes, Interruption> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        match self.ticket.route.input {
            Input::Message | Input::Messages if is_first => self.message(READ_TIMEOUT).await,
            Input::Document if is_first => self.document().await,
            Input::Message | Input::Document => match within(READ_TIMEOUT, self.fill()).await? {
                true => Err(ApiError::invalid("request", "has more than one message").into()),
                false => Ok(Bytes::new()),
            },
            // A stream may be idle between its messages.
            Input::Messages => match self.fill().await? {
                true => self.message(STREAM_READ_TIMEOUT).await,
                false => Ok(Bytes::new()),
            },
            Input::Upload => {
                within(STREAM_READ_TIMEOUT, self.fill()).await?;
                Ok(std::mem::take(&mut self.unread))
            }
        }
    }

    /// A truncated message is left for the decoder to report.
    async fn message(&mut self, timeout: Duration) -> Result<Bytes, Interruption> {
        let mut buffer = Vec::new();
        within(timeout, self.read_up_to(&mut buffer, HEADER_BYTES)).await?;
        let Some(&[_, length @ ..]) = buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(buffer.into());
        };
        let length = u32::from_be_bytes(length) as usize;
        self.admit(length, 0)?;
        buffer.reserve_exact(length);
        let reading = self.read_up_to(&mut buffer, HEADER_BYTES + length);
        within(timeout + transfer_time(length), reading).await?;
        // Two bytes can decode to a structure of a thousand.
        if let Some(method) = self.ticket.route.method
            && !matches!(self.ticket.share.account().class, Class::Admin | Class::Server)
        {
            self.admit(length, method.structure_bytes(&buffer[HEADER_BYTES..]))?;
        }
        Ok(buffer.into())
    }

    async fn document(&mut self) -> Result<Bytes, Interruption> {
        let declared = self.declared.unwrap_or(0);
        self.admit(declared, 0)?;
        let timeout = READ_TIMEOUT + transfer_time(self.declared.unwrap_or(self.ticket.route.message_bytes_max));
        let mut buffer = Vec::with_capacity(declared);
        let reading = async {
            while self.fill().await? {
                self.admit(buffer.len() + self.unread.len(), 0)?;
                buffer.extend_from_slice(&std::mem::take(&mut self.unread));
            }
            Ok::<(), Interruption>(())
        };
        within(timeout, reading).await?;
        Ok(buffer.into())
    }

    /// Checks the length of a message or document, and counts it together with `structure_bytes`.
    fn admit(&self, length: usize, structure_bytes: usize) -> Result<(), Interruption> {
        let limit = self.ticket.route.message_bytes_max;
        if length > limit {
            return Err(Interruption::Refused(Refusal::TooLarge { found: length, limit }));
        }
        Ok(lock(&self.ticket.message).grow_to(COPIES * length + structure_bytes)?)
    }

    /// Appends to the buffer until it has this length or the body ends.
    async fn read_up_to(&mut self, buffer: &mut Vec<u8>, length: usize) -> Result<(), Interruption> {
        while buffer.len() < length && self.fill().await? {
            let count = self.unread.len().min(length - buffer.len());
            buffer.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(())
    }

    /// Waits for unread bytes, and returns whether there are any.
    async fn fill(&mut self) -> Result<bool, Interruption> {
        while self.unread.is_empty() {
            match self.chunks.next().await {
                Some(chunk) => self.unread = chunk.map_err(Interruption::Broken)?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

async fn within<T>(
    timeout: Duration,
    reading: impl Future<Output = Result<T, Interruption>>,
) -> Result<T, Interruption> {
    tokio::time::timeout(timeout, reading).await.unwrap_or_else(|_| {
        let reason = format!("its body did not arrive within {} s", timeout.as_secs());
        Err(ApiError::new(ErrorCode::Timeout, "request", reason).into())
    })
}
