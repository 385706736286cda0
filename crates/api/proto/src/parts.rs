//! Splitting and reassembly of large messages from the leader to an agent.
//!
//! An agent's stream keeps a buffer as large as the largest message it ever received. Splitting bounds that buffer, and
//! frees an assignment set from the message size limit.

use bytes::Bytes;
use gantry_model::ApiError;
use prost::Message as _;

use crate::internal::server_message::Message;
use crate::internal::{Part, ServerMessage};

/// Payload size of a part. With its envelope, a part fits into a 16 KiB HTTP/2 frame (RFC 9113, 4.2).
const PART_BYTES: usize = 16 * 1024 - 64;

/// Maximum size of a reassembled message, enough for 100,000 assignments. A legitimate leader never sends more.
const MESSAGE_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Returns the messages to send: the message itself, or its parts in order.
#[must_use]
pub(crate) fn split(message: ServerMessage) -> Vec<ServerMessage> {
    if message.encoded_len() <= PART_BYTES {
        return vec![message];
    }
    let mut rest = Bytes::from(message.encode_to_vec());
    let mut parts = Vec::with_capacity(rest.len().div_ceil(PART_BYTES));
    while !rest.is_empty() {
        let bytes = rest.split_to(PART_BYTES.min(rest.len()));
        let last = rest.is_empty();
        parts.push(ServerMessage {
            message: Some(Message::Part(Part { bytes, last })),
        });
    }
    parts
}

/// Reassembles a message from its parts.
#[derive(Debug, Default)]
pub struct Reassembler {
    buffer: Vec<u8>,
}

impl Reassembler {
    /// Consumes a received message, and returns a complete message if one is available.
    ///
    /// # Errors
    /// `ErrorCode::Invalid` if the parts do not form a valid message.
    pub fn join(&mut self, received: ServerMessage) -> Result<Option<ServerMessage>, ApiError> {
        let Some(Message::Part(part)) = received.message else {
            return Ok(Some(received));
        };
        let invalid = |reason: String| ApiError::invalid("leader message", reason);
        if self.buffer.len() + part.bytes.len() > MESSAGE_BYTES_MAX {
            return Err(invalid(format!("is larger than {MESSAGE_BYTES_MAX} bytes")));
        }
        self.buffer.extend_from_slice(&part.bytes);
        if !part.last {
            return Ok(None);
        }
        let whole = Bytes::from(std::mem::take(&mut self.buffer));
        ServerMessage::decode(whole)
            .map(Some)
            .map_err(|error| invalid(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use super::*;
    use crate::internal::{Assignments, HashedFrontend};

    fn set(bytes: usize) -> ServerMessage {
        let service = |number: u8| HashedFrontend {
            hash: number.into(),
            service: vec![number; bytes / 10].into(),
        };
        let assignments = Assignments {
            services: (0..10).map(service).collect(),
            ..Assignments::default()
        };
        ServerMessage {
            message: Some(Message::Assignments(assignments)),
        }
    }

    #[test]
    fn messages_of_any_size_round_trip() {
        let mut parts = Reassembler::default();
        for (bytes, count) in [(100, 1), (PART_BYTES - 200, 1), (PART_BYTES, 2), (20 * PART_BYTES, 21)] {
            let sent = split(set(bytes));
            assert_eq!(sent.len(), count, "{bytes}");
            assert!(sent.iter().all(|part| part.encoded_len() <= 16 * 1024 - 16));
            let joined: Vec<ServerMessage> = sent
                .into_iter()
                .filter_map(|part| parts.join(part).expect("valid parts"))
                .collect();
            assert_eq!(joined, [set(bytes)]);
        }
    }

    #[test]
    fn interleaved_messages_pass_through_and_invalid_parts_are_rejected() {
        let mut parts = Reassembler::default();
        let mut sent = split(set(2 * PART_BYTES));
        let last = sent.pop().expect("three parts");
        for part in sent {
            assert_eq!(parts.join(part), Ok(None));
            assert_eq!(parts.join(set(1)), Ok(Some(set(1))));
        }
        assert_eq!(parts.join(last), Ok(Some(set(2 * PART_BYTES))));
        let bytes = Bytes::from_static(&[0xff; 9]);
        let wrong = ServerMessage {
            message: Some(Message::Part(Part { bytes, last: true })),
        };
        assert_eq!(parts.join(wrong).expect_err("invalid message").code, ErrorCode::Invalid);
    }
}
