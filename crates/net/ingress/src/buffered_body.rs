//! Replays a request body that has been received in advance: first its part on disk, then that in memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use crate::spool::SpooledBody;

/// A read, which starts when it is first polled.
type Reading = Pin<Box<dyn Future<Output = (SpooledBody, io::Result<Bytes>)>>>;

fn read(mut body: SpooledBody) -> Reading {
    Box::pin(async move {
        let data = body.read().await;
        (body, data)
    })
}

/// What has been received of a body and not yet forwarded.
pub(crate) struct BufferedBody {
    reading: Option<Reading>,
    spooled_bytes: u64,
    memory: Bytes,
    /// Whether the client has nothing more to send.
    pub(crate) is_complete: bool,
}

impl BufferedBody {
    pub(crate) fn new(spooled: SpooledBody, spooled_bytes: u64, memory: Bytes, is_complete: bool) -> Self {
        Self {
            reading: (spooled_bytes > 0).then(|| read(spooled)),
            spooled_bytes,
            memory,
            is_complete,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.spooled_bytes + self.memory.len() as u64
    }

    /// Takes the next part. The space on disk is released with the last part from there.
    pub(crate) fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let Some(reading) = &mut self.reading else {
            return Poll::Ready(Ok(std::mem::take(&mut self.memory)));
        };
        let (body, data) = ready!(reading.as_mut().poll(context));
        match &data {
            Ok(data) => self.spooled_bytes -= data.len() as u64,
            Err(error) => tracing::warn!(%error, "failed to read a request body from disk"),
        }
        self.reading = (self.spooled_bytes > 0).then(|| read(body));
        Poll::Ready(data)
    }
}
