//! What an agent reads from a worker that an attacker has taken over.
//!
//! The input is everything that the worker sends. The agent reads it as frames, as the heads of responses, and as decompressed data.

use std::io::{self, Read, Write};

use gantry_dialer::fuzzing::{decode_response, encode_response};
use gantry_worker::frame::{self, CHUNK_BYTES, Frame, PAYLOAD_BYTES_MAX};

/// The tags of decompression: a part of the result, and its end.
const OUTPUT: u8 = 3;
const END: u8 = 5;

/// The size of the compressed data, of which the worker must ask for two further parts.
const SOURCE_BYTES: usize = 2 * CHUNK_BYTES + 1;

/// A worker's socket, which returns at most a few bytes at a time.
struct Channel<'a> {
    unread: &'a [u8],
    written_bytes: usize,
}

impl Read for Channel<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(1 + self.unread.len() % 4096);
        self.unread.read(&mut buffer[..length])
    }
}

impl Write for Channel<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.written_bytes += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns whether the input has a valid response or is a complete stream.
pub(crate) fn frames(input: &[u8]) -> bool {
    let frames = read_frames(input);
    let responses = frames.iter().filter(|(_, payload)| check_payload(payload)).count();
    check_decompression(input, &frames) || responses > 0
}

/// Frames are bounded, and account for every byte that was read.
fn read_frames(input: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut rest = input;
    loop {
        let before = rest;
        match frame::read(&mut rest) {
            Ok((tag, payload)) => {
                assert!(payload.len() <= PAYLOAD_BYTES_MAX);
                assert_eq!(frame::encode(tag, &payload), before[..before.len() - rest.len()]);
                frames.push((tag, payload));
            }
            Err(error) => {
                assert!(gantry_worker::is_failure(&error), "{error}");
                return frames;
            }
        }
    }
}

/// A reason is safe for a terminal, and a response cannot smuggle a header. Returns whether the payload is a response.
fn check_payload(payload: &[u8]) -> bool {
    assert!(!frame::text(payload).contains(char::is_control));
    if let Ok(fields) = frame::split(payload) {
        assert_eq!(frame::join(fields), payload);
    }
    let Ok(response) = decode_response(payload) else {
        return false;
    };
    for value in response.headers().values() {
        assert!(!value.as_bytes().iter().any(|byte| b"\r\n\0".contains(byte)));
    }
    let again = decode_response(&encode_response(&response)).expect("an encoded response can be decoded");
    assert_eq!(
        (again.status(), again.headers()),
        (response.status(), response.headers())
    );
    true
}

/// A stream has the worker's output, ends only with its frame for that, and stays failed. The source is sent at most once. Returns
/// whether the stream was complete.
fn check_decompression(input: &[u8], frames: &[Frame]) -> bool {
    let mut channel = Channel {
        unread: input,
        written_bytes: 0,
    };
    let source = vec![0; SOURCE_BYTES];
    let decoded = gantry_archive::compression::fuzzing::decoded(&mut channel, source.as_slice());
    let mut decoded = decoded.expect("the channel accepts every write");
    let mut output = Vec::new();
    let is_complete = decoded.read_to_end(&mut output).is_ok();
    assert_eq!(decoded.read(&mut [0]).ok(), is_complete.then_some(0));
    drop(decoded);
    // The start has a header and one byte, and each of the three parts a header.
    assert!(channel.written_bytes <= SOURCE_BYTES + 1 + 4 * frame::HEADER_BYTES);

    let end = frames.iter().position(|(tag, _)| *tag == END);
    let parts = frames[..end.unwrap_or(frames.len())]
        .iter()
        .filter(|(tag, _)| *tag == OUTPUT);
    let sent: Vec<u8> = parts.flat_map(|(_, payload)| payload).copied().collect();
    assert!(sent.starts_with(&output));
    assert!(!is_complete || (end.is_some() && output == sent));
    is_complete
}
