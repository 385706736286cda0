//! A connection to a replica: a [`Connection`] while it is idle, and a [`ResponseBody`] while it carries a response body.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::{Method, Response};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::buffer::ReadBuffer;
use super::decode::Decoder;
use super::head::Head;
use super::upload::Upload;
use super::{ExchangeError, encode};
use crate::headers::Outgoing;
use crate::request_body::ClientBody;
use crate::transport::{Reader, Stream, Writer};

/// An idle HTTP/1.1 connection to a replica.
pub(crate) struct Connection {
    buffer: ReadBuffer,
    writer: Writer,
}

/// The timeouts of a request to a replica.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// From the end of the request to the response head.
    pub(crate) response: Duration,
    /// Maximum time that the replica may stop reading the request body.
    pub(crate) stall: Duration,
    /// Whether the idle timeout is zero, so that the replica is asked to close the connection after its response.
    pub(crate) is_last: bool,
}

impl Connection {
    pub(crate) fn new(stream: Stream) -> Self {
        let (reader, writer) = stream.split();
        Self {
            buffer: ReadBuffer::new(reader),
            writer,
        }
    }

    /// Returns whether the replica is not known to have closed the connection or sent unsolicited data.
    pub(crate) fn is_reusable(&self) -> bool {
        self.buffer.reader.seems_idle()
    }

    /// Like `is_reusable`, but checks the socket at the cost of a system call.
    pub(crate) fn is_usable(&self) -> bool {
        self.buffer.reader.is_idle()
    }

    pub(crate) fn reader(&self) -> Reader {
        self.buffer.reader.clone()
    }

    /// Sends a request and waits for the response head.
    pub(crate) async fn send(
        self,
        request: &Outgoing<'_>,
        body: ClientBody,
        timeouts: Timeouts,
    ) -> Result<Response<ResponseBody>, ExchangeError> {
        let Self { mut buffer, mut writer } = self;
        let method = &request.parts.method;
        let (pending, encoder) = encode::head(request, &body, timeouts.is_last);
        if !encoder.is_done() {
            let upload = Upload {
                writer,
                pending,
                encoder,
                body,
                stall_timeout: timeouts.stall,
            };
            return Box::pin(send_with_body(buffer, upload, method, timeouts.response)).await;
        }
        let exchange = async {
            writer.write_all(&pending).await?;
            writer.flush().await?;
            drop(pending);
            poll_fn(|context| buffer.poll_head(context, method)).await
        };
        let head = timeout(timeouts.response, exchange)
            .await
            .map_err(|_| ExchangeError::TimedOut)??;
        Ok(ResponseBody::from_head(head, buffer, Some(writer)))
    }
}

/// Sends a request with a body. The replica may respond before it has read the body, to reject it or to process it as a
/// stream.
async fn send_with_body(
    mut buffer: ReadBuffer,
    upload: Upload,
    method: &Method,
    response_timeout: Duration,
) -> Result<Response<ResponseBody>, ExchangeError> {
    let mut upload = Box::pin(upload.run());
    let mut head = poll_fn(|context| buffer.poll_head(context, method));
    let uploaded = tokio::select! {
        uploaded = &mut upload => uploaded,
        head = &mut head => {
            let head = head?;
            // Continue the upload in its own task, because a client may send everything before it reads. The replica
            // observes how the upload ends.
            tokio::task::spawn_local(async move { upload.await.map(Writer::forget) });
            return Ok(ResponseBody::from_head(head, buffer, None));
        }
    };
    let writer = match uploaded {
        Ok(writer) => Some(writer),
        // The replica may have sent a response before it closed the connection.
        Err(ExchangeError::Broken(_)) => None,
        Err(error) => return Err(error),
    };
    let head = timeout(response_timeout, head)
        .await
        .map_err(|_| ExchangeError::TimedOut)??;
    Ok(ResponseBody::from_head(head, buffer, writer))
}

/// A response body and the connection that carries it.
pub(crate) struct ResponseBody {
    buffer: ReadBuffer,
    /// `None` if the response started before the request was complete.
    writer: Option<Writer>,
    decoder: Decoder,
    keep_alive: bool,
}

impl ResponseBody {
    fn from_head(head: Head, buffer: ReadBuffer, writer: Option<Writer>) -> Response<Self> {
        head.response.map(|()| Self {
            buffer,
            writer,
            decoder: head.decoder,
            keep_alive: head.keep_alive,
        })
    }

    /// Polls for the next body frame. Yields `None` at the end.
    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ExchangeError>>> {
        self.buffer
            .poll_frame(context, &mut self.decoder)
            .map(Result::transpose)
    }

    /// Lets the buffer grow for the rest of this response.
    pub(crate) const fn allow_large_reads(&mut self) {
        self.buffer.may_grow = true;
    }

    /// Takes the whole body if it arrived with the head.
    pub(crate) fn take_buffered(&mut self) -> Option<Bytes> {
        let whole = self.buffer.take(self.size_hint().exact()?)?;
        self.decoder = Decoder::DONE;
        Some(whole)
    }

    pub(crate) fn is_done(&self) -> bool {
        self.decoder.is_done()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        match self.decoder {
            Decoder::Length(left) => SizeHint::with_exact(left),
            Decoder::UntilClosed | Decoder::ChunkSize | Decoder::Chunk(_) | Decoder::Trailers(_) => SizeHint::new(),
        }
    }

    /// Returns the connection if it can be reused.
    pub(crate) fn into_connection(self) -> Option<Connection> {
        let writer = self.writer.filter(|_| self.keep_alive && self.decoder.is_done())?;
        let buffer = self.buffer.reset()?;
        Some(Connection { buffer, writer })
    }

    /// Returns the connection after 101 Switching Protocols, or `None` if that arrived in the middle of the request.
    pub(crate) fn into_stream(self) -> Option<impl AsyncRead + AsyncWrite + Unpin> {
        Some(tokio::io::join(self.buffer.into_stream(), self.writer?))
    }
}
