//! gRPC framing of session messages: a compression flag byte, a four-byte length, then the message.
//!
//! **Invariant:** no buffer is retained between messages. tonic keeps a buffer for the largest message ever sent in
//! each direction, which cost the leader 60 KiB per node.

use bytes::{BufMut, Bytes};
use gantry_model::ApiError;
use prost::Message as _;

use crate::internal::{AgentMessage, ServerMessage};
use crate::parts::split;

const HEADER_BYTES: usize = 5;

/// Encodes a message as gRPC frames, splitting it into parts if it is large.
#[must_use]
pub fn encode_frames(message: ServerMessage) -> Bytes {
    let parts = split(message);
    let mut bytes = Vec::with_capacity(parts.iter().map(|part| HEADER_BYTES + part.encoded_len()).sum());
    for part in parts {
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(part.encoded_len()).expect("parts are small"));
        part.encode(&mut bytes).expect("a Vec grows on demand");
    }
    bytes.into()
}

/// Decodes a frame that [`FrameDecoder::read`] returned.
///
/// # Errors
/// `ErrorCode::Invalid` if the message is malformed.
pub fn decode_frame(frame: &Bytes) -> Result<AgentMessage, ApiError> {
    AgentMessage::decode(frame.slice(HEADER_BYTES..)).map_err(|error| invalid(error.to_string()))
}

fn invalid(reason: String) -> ApiError {
    ApiError::invalid("agent message", reason)
}

/// Splits an agent's stream into frames.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
}

impl FrameDecoder {
    /// Consumes `input` up to the end of the next frame and returns that frame, or `None` if more input is needed.
    ///
    /// # Errors
    /// `ErrorCode::Invalid` if the message is compressed or longer than `bytes_max`.
    pub fn read(&mut self, input: &mut Bytes, bytes_max: usize) -> Result<Option<Bytes>, ApiError> {
        self.fill(input, HEADER_BYTES);
        let Some(&[is_compressed, length @ ..]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        if is_compressed != 0 {
            return Err(invalid("is compressed, but compression was not negotiated".to_string()));
        }
        if length > bytes_max {
            return Err(invalid(format!(
                "has {length} bytes, which exceeds the limit of {bytes_max}"
            )));
        }
        self.fill(input, HEADER_BYTES + length);
        if self.buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.buffer).into()))
    }

    fn fill(&mut self, input: &mut Bytes, bytes: usize) {
        let missing = bytes.saturating_sub(self.buffer.len());
        self.buffer.extend_from_slice(&input.split_to(missing.min(input.len())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::{Hello, agent_message};

    #[test]
    fn messages_decode_at_any_chunk_boundary() {
        let hello = |bytes| {
            Some(agent_message::Message::Hello(Hello {
                name: "n".repeat(bytes),
                ..Hello::default()
            }))
        };
        let sent = [hello(300), None, hello(1), None].map(|message| AgentMessage { message });
        let frame = |message: &AgentMessage| {
            [
                &(message.encoded_len() as u64).to_be_bytes()[3..],
                &message.encode_to_vec(),
            ]
            .concat()
        };
        let body: Vec<u8> = sent.iter().flat_map(frame).collect();
        for size in 1..=body.len() {
            let mut frames = FrameDecoder::default();
            let mut read = Vec::new();
            for mut input in body.chunks(size).map(Bytes::copy_from_slice) {
                read.extend(std::iter::from_fn(|| {
                    let frame = frames.read(&mut input, 400).expect("valid frames")?;
                    Some(decode_frame(&frame).expect("a valid message"))
                }));
            }
            assert_eq!(
                (read.as_slice(), frames.buffer.capacity()),
                (&sent[..], 0),
                "{size} at a time"
            );
        }
    }

    #[test]
    fn invalid_frames_are_rejected_as_early_as_possible() {
        let cases: [(&[u8], &str); 3] = [
            (&[1, 0, 0, 0, 9], "compressed"),
            (&[0, 0, 0, 2, 0], "has 512 bytes"),
            (&[0, 0, 0, 0, 1, 0xff], "decode"),
        ];
        for (bytes, word) in cases {
            let error = FrameDecoder::default()
                .read(&mut Bytes::from_static(bytes), 400)
                .and_then(|frame| frame.as_ref().map(decode_frame).transpose())
                .expect_err(word);
            assert!(error.to_string().contains(word), "{error}");
        }
    }
}
