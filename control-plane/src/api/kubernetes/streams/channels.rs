//! The numbered byte streams of an upgraded connection, whichever framing carries them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::spdy::{self, Codec, Frame};

/// In `v5.channel.k8s.io`, a message on this channel closes the channel that it names.
const CLOSE_CHANNEL: u8 = 255;

/// How streams share a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// The first byte of each WebSocket message is its stream. All streams exist from the start.
    Channels,
    /// SPDY frames, in which the client opens each stream.
    Spdy,
}

/// What a client does with a stream.
#[derive(Debug)]
pub enum Event {
    /// It has opened the stream with these headers.
    Open(u32, BTreeMap<String, String>),
    /// At most [`CHUNK_BYTES`].
    Data(u32, Bytes),
    /// It has closed its direction.
    End(u32),
    /// It has aborted both directions.
    Reset(u32),
}

/// The receiving side of a connection. The connection closes when this and all writers have been dropped.
pub struct Connection {
    pub writer: Writer,
    incoming: mpsc::Receiver<Bytes>,
    codec: Option<Codec>,
    /// The undelivered data of a frame, its stream, and whether it ends that stream.
    rest: (Bytes, u32, bool),
}

/// The sending side. It discards what is written after the client has disconnected, which the receiving side reports.
#[derive(Clone)]
pub struct Writer {
    pub framing: Framing,
    outgoing: mpsc::Sender<Bytes>,
}

impl Connection {
    /// Creates a connection over the messages or bytes of a socket.
    pub fn new(framing: Framing, incoming: mpsc::Receiver<Bytes>, outgoing: mpsc::Sender<Bytes>) -> Self {
        Self {
            writer: Writer { framing, outgoing },
            incoming,
            codec: (framing == Framing::Spdy).then(Codec::new),
            rest: Default::default(),
        }
    }

    /// Returns the next event; `None` once the client has disconnected or violated the protocol. It is not cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            let (data, stream, is_last) = &mut self.rest;
            if !data.is_empty() {
                return Some(Event::Data(*stream, data.split_to(data.len().min(CHUNK_BYTES))));
            }
            if std::mem::take(is_last) {
                return Some(Event::End(*stream));
            }
            match self.frame().await? {
                Frame::Open { stream, headers } => {
                    let reply = self.codec.as_mut()?.reply(stream);
                    self.writer.send(reply).await;
                    return Some(Event::Open(stream, headers));
                }
                Frame::Data { stream, data, is_last } => self.rest = (data, stream, is_last),
                Frame::Reset(stream) => return Some(Event::Reset(stream)),
                Frame::Ping(id) => self.writer.send(spdy::ping(id)).await,
                Frame::Other => {}
            }
        }
    }

    async fn frame(&mut self) -> Option<Frame> {
        let Some(codec) = &mut self.codec else {
            let message = self.incoming.recv().await?;
            let (stream, data, is_last) = match message[..] {
                [] => return Some(Frame::Other),
                [CLOSE_CHANNEL, channel] => (channel.into(), Bytes::new(), true),
                [channel, ..] => (channel.into(), message.slice(1..), false),
            };
            return Some(Frame::Data { stream, data, is_last });
        };
        loop {
            match codec.decode().ok()? {
                Some(frame) => return Some(frame),
                None => codec.receive(&self.incoming.recv().await?),
            }
        }
    }
}

impl Writer {
    /// Sends data, waiting while the client is behind.
    pub async fn write(&self, stream: u32, data: &[u8]) {
        let frame = match self.framing {
            Framing::Channels => [&[stream as u8][..], data].concat().into(),
            Framing::Spdy => spdy::data(stream, data),
        };
        self.send(frame).await;
    }

    /// Closes the server's direction of a stream. A channel only ends with its connection.
    pub async fn end(&self, stream: u32) {
        if self.framing == Framing::Spdy {
            self.send(spdy::end(stream)).await;
        }
    }

    /// Aborts a stream, if the framing can.
    pub async fn reset(&self, stream: u32) {
        if self.framing == Framing::Spdy {
            self.send(spdy::reset(stream)).await;
        }
    }

    /// Sends bytes that belong to no stream.
    pub async fn send(&self, frame: Bytes) {
        drop(self.outgoing.send(frame).await);
    }
}

/// The size of reads, and of the messages to an agent.
pub const CHUNK_BYTES: usize = 32 << 10;
