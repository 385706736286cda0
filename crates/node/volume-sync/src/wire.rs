//! The protocol. A frame is two little-endian 32-bit lengths, a MessagePack message and a raw payload.
//!
//! ```text
//! pass  = Start batch+ Finish <Finished
//! batch = (Enter | Leaf | Leave)* Poll <Needs file*        one `file` for each need of `Differences` or `Everything`
//! file  = Vanished | Open (Hole | Compare <Digests | Data)* Close
//! ```
//!
//! `<` marks the receiver's messages. It writes only when the sender waits for it, so neither side needs a second
//! thread. The exception is `Failed`, which either side sends as its last message.

use std::ffi::CString;
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::blocks::{Digest, Key};
use crate::limits::{CHUNK_BYTES, ERROR_CHARS_MAX, MESSAGE_BYTES_MAX};
use crate::metadata::{Metadata, Special};
use crate::stamp::Stamp;
use crate::tree::FileId;
use crate::{Error, ErrorKind, Pass, Result};

/// Output is written once it has this size, so that the peer works on a batch while the rest is produced.
const OUTPUT_BYTES: usize = 16 << 10;

/// The error for a message that the grammar does not allow at this point.
pub const UNEXPECTED: Error = Error::Protocol("unexpected message");

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Message {
    Start {
        version: u32,
        pass: Pass,
        key: Key,
    },
    /// A subdirectory, which becomes the current directory. Names in a directory are strictly ascending.
    Enter(CString),
    /// Any other entry. It has an `id` if it has several names.
    Leaf {
        name: CString,
        id: Option<FileId>,
        leaf: Leaf,
    },
    /// The end of the current directory. It has no metadata if it has vanished.
    Leave(Option<Metadata>),
    Poll,
    /// One for each regular file of the batch.
    Needs(Vec<Need>),
    Vanished,
    Open {
        size: u64,
    },
    Hole(Range<u64>),
    Compare(Vec<Range<u64>>),
    /// The payload is the digests of the blocks.
    Digests,
    /// The payload is file data.
    Data {
        offset: u64,
        digest: Digest,
    },
    /// With a stamp, the file is current for as long as it is offered with that stamp.
    Close {
        metadata: Metadata,
        stamp: Option<Stamp>,
    },
    Finish {
        vanished: u64,
    },
    /// The pass is durable.
    Finished,
    Failed {
        kind: ErrorKind,
        message: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Leaf {
    File(Option<Stamp>),
    Special(Special, Metadata),
}

/// What the receiver lacks of a regular file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Need {
    /// The file is a further name of an earlier one.
    Link,
    Nothing,
    Differences,
    Everything,
}

/// A buffered stream of messages.
pub struct Connection<S> {
    stream: BufReader<S>,
    output: Vec<u8>,
    payload: Vec<u8>,
}

impl<S: Read + Write> Connection<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream: BufReader::with_capacity(OUTPUT_BYTES, stream),
            output: Vec::new(),
            payload: Vec::new(),
        }
    }

    pub fn send(&mut self, message: &Message) -> Result<()> {
        self.send_with(message, &[])
    }

    pub fn send_with(&mut self, message: &Message, payload: &[u8]) -> Result<()> {
        let message = rmp_serde::to_vec(message).expect("messages are serializable");
        for part in [&message, payload] {
            let length = u32::try_from(part.len()).expect("the limits are below 4 GiB");
            self.output.extend_from_slice(&length.to_le_bytes());
        }
        self.output.extend_from_slice(&message);
        self.output.extend_from_slice(payload);
        if self.output.len() >= OUTPUT_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    pub fn flush(&mut self) -> Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let stream = self.stream.get_mut();
        let written = stream.write_all(&self.output).and_then(|()| stream.flush());
        self.output.clear();
        // A peer that has closed the stream may have sent the reason first.
        written.map_err(|error| match self.receive() {
            Err(reason @ Error::Peer { .. }) => reason,
            Ok(_) | Err(_) => Error::Stream(error),
        })
    }

    /// Flushes the output and returns the next message. `Failed` becomes [`Error::Peer`].
    pub fn receive(&mut self) -> Result<Message> {
        self.flush()?;
        let mut lengths = [[0; 4]; 2];
        read(&mut self.stream, lengths.as_flattened_mut())?;
        let [message_bytes, payload_bytes] = lengths.map(|length| u32::from_le_bytes(length) as usize);
        if message_bytes > MESSAGE_BYTES_MAX || payload_bytes > CHUNK_BYTES as usize {
            return Err(Error::Protocol("a message is too large"));
        }
        let mut message = vec![0; message_bytes];
        read(&mut self.stream, &mut message)?;
        self.payload.resize(payload_bytes, 0);
        read(&mut self.stream, &mut self.payload)?;
        let message = rmp_serde::from_slice(&message).map_err(|_| Error::Protocol("a message is malformed"))?;
        if let Message::Failed { kind, message } = message {
            let message = printable(&message);
            return Err(Error::Peer { kind, message });
        }
        Ok(message)
    }

    /// Returns the payload of the last received message.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Sends a local error to the peer, if the stream still works.
    pub fn report(&mut self, error: &Error) {
        if !matches!(error, Error::Stream(_) | Error::Peer { .. }) {
            let kind = error.kind();
            let message = printable(&error.to_string());
            let _ = self
                .send(&Message::Failed { kind, message })
                .and_then(|()| self.flush());
        }
    }
}

fn read(stream: &mut impl Read, buffer: &mut [u8]) -> Result<()> {
    stream.read_exact(buffer).map_err(|error| match error.kind() {
        kind @ io::ErrorKind::UnexpectedEof => Error::Stream(kind.into()),
        _ => Error::Stream(error),
    })
}

fn printable(text: &str) -> String {
    text.chars()
        .filter(|character| !character.is_control())
        .take(ERROR_CHARS_MAX)
        .collect()
}
