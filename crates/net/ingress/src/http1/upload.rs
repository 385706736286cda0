//! Streams a request body to a replica, at the pace of the client and the replica.
//!
//! **Invariant:** a failed upload shuts down the write half, so that the replica does not mistake a partial body for a
//! complete one.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Buf;
use hyper::body::{Body, Frame};
use tokio::io::AsyncWriteExt;

use super::ExchangeError;
use super::encode::Encoder;
use crate::request_body::ClientBody;
use crate::transport::Writer;

/// An in-progress request with a body.
pub(super) struct Upload {
    pub(super) writer: Writer,
    /// Bytes to write before the next body chunk, initially the head.
    pub(super) pending: Vec<u8>,
    pub(super) encoder: Encoder,
    pub(super) body: ClientBody,
    /// Maximum time that the replica may stop reading, unless it is sending its response.
    pub(super) stall_timeout: Duration,
}

impl Upload {
    /// Writes the whole request and returns the write half.
    pub(super) async fn run(mut self) -> Result<Writer, ExchangeError> {
        while !self.encoder.is_done() {
            // Send the head in the same packet as any available body data, but do not wait for the body.
            let frame = match poll_fn(|context| Poll::Ready(Pin::new(&mut self.body).poll_frame(context))).await {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    self.write(b"", b"").await?;
                    poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await
                }
            };
            let frame = frame.transpose()?;
            if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
                let after = self.encoder.frame_data(data.len(), &mut self.pending)?;
                self.write(data, after).await?;
            } else {
                let trailers = frame.as_ref().and_then(Frame::trailers_ref);
                self.encoder.end(trailers, &mut self.pending)?;
                self.write(b"", b"").await?;
            }
        }
        Ok(self.writer)
    }

    async fn write(&mut self, data: &[u8], after: &[u8]) -> Result<(), ExchangeError> {
        let mut all = self.pending.as_slice().chain(data).chain(after);
        while all.has_remaining() {
            let written = tokio::time::timeout(self.stall_timeout, self.writer.write_buf(&mut all)).await;
            if written.is_err() && self.body.is_response_open() {
                continue;
            }
            if written.map_err(|_| ExchangeError::TimedOut)?? == 0 {
                return Err(io::Error::from(io::ErrorKind::WriteZero).into());
            }
        }
        self.pending.clear();
        loop {
            match tokio::time::timeout(self.stall_timeout, self.writer.flush()).await {
                Err(_) if self.body.is_response_open() => {}
                flushed => return Ok(flushed.map_err(|_| ExchangeError::TimedOut)??),
            }
        }
    }
}
