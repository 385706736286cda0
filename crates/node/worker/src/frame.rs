//! What an agent and a worker send each other: a tag of one byte, a length of four, and a payload. Each job defines its tags.
//!
//! All errors are [`failure`]s.

use std::io::{self, Read, Write};

use crate::failure;

/// The size of the tag and the length.
pub const HEADER_BYTES: usize = 5;

/// The largest payload. The CA certificates of a distribution have about 200 KiB, and hyper accepts response heads of 408 KiB.
pub const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// How much of a stream one frame carries. It fits into the default buffer of a socket.
pub const CHUNK_BYTES: usize = 128 << 10;

/// Maximum characters of a worker's error message.
const TEXT_CHARS_MAX: usize = 500;

/// A tag and a payload.
pub type Frame = (u8, Vec<u8>);

/// Returns the bytes of a frame.
#[must_use]
pub fn encode(tag: u8, payload: &[u8]) -> Vec<u8> {
    [&[tag][..], &length_of(payload), payload].concat()
}

/// Returns the frame that starts with `header`, with a payload of zeros for the caller to fill.
///
/// # Errors
/// Fails if the payload is too large.
pub fn allocate(header: [u8; HEADER_BYTES]) -> io::Result<Frame> {
    let [tag, length @ ..] = header;
    match u32::from_le_bytes(length) as usize {
        length @ ..=PAYLOAD_BYTES_MAX => Ok((tag, vec![0; length])),
        _ => Err(invalid()),
    }
}

/// Reads a frame.
///
/// # Errors
/// Fails if it is too large or incomplete.
pub fn read(mut channel: impl Read) -> io::Result<Frame> {
    let mut header = [0; HEADER_BYTES];
    channel.read_exact(&mut header).map_err(lost)?;
    let (tag, mut payload) = allocate(header)?;
    channel.read_exact(&mut payload).map_err(lost)?;
    Ok((tag, payload))
}

/// Writes a frame.
///
/// # Errors
/// Fails if the other side has exited or does not read.
pub fn write(mut channel: impl Write, tag: u8, payload: &[u8]) -> io::Result<()> {
    channel.write_all(&encode(tag, payload)).map_err(lost)
}

/// Converts an error of the socket.
#[must_use]
pub fn lost(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => failure("does not respond"),
        _ => failure("has exited unexpectedly; it may have been killed or run out of memory"),
    }
}

/// Returns the error for a frame that the protocol does not allow.
#[must_use]
pub fn invalid() -> io::Error {
    failure("has sent an invalid message")
}

/// Joins fields into one payload, each after its length.
#[must_use]
pub fn join<T: AsRef<[u8]>>(fields: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut payload = Vec::new();
    for field in fields {
        payload.extend_from_slice(&length_of(field.as_ref()));
        payload.extend_from_slice(field.as_ref());
    }
    payload
}

/// The inverse of [`join`].
///
/// # Errors
/// Fails if a field is incomplete.
pub fn split(mut payload: &[u8]) -> io::Result<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !payload.is_empty() {
        let (length, rest) = payload.split_first_chunk::<4>().ok_or_else(invalid)?;
        let length = u32::from_le_bytes(*length) as usize;
        let (field, rest) = rest.split_at_checked(length).ok_or_else(invalid)?;
        fields.push(field);
        payload = rest;
    }
    Ok(fields)
}

/// Returns a payload as one short line that is safe for a terminal.
#[must_use]
pub fn text(payload: &[u8]) -> String {
    let characters = payload.utf8_chunks().flat_map(|chunk| chunk.valid().chars());
    let printable = characters.filter(|character| !character.is_control());
    printable.take(TEXT_CHARS_MAX).collect()
}

/// The receiver rejects a length that has saturated.
fn length_of(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::is_failure;

    #[test]
    fn a_truncated_or_oversized_frame_is_a_failure() {
        let whole = encode(7, b"payload");
        assert_eq!(read(&whole[..]).expect("a frame"), (7, b"payload".to_vec()));
        for length in 0..whole.len() {
            assert!(is_failure(&read(&whole[..length]).expect_err("it is incomplete")));
        }
        let oversized = encode(7, &vec![0; PAYLOAD_BYTES_MAX + 1]);
        assert!(is_failure(&read(&oversized[..]).expect_err("it is too large")));
    }

    #[test]
    fn a_truncated_field_is_a_failure() {
        let payload = join(["", "ab"]);
        assert_eq!(split(&payload).expect("two fields"), [&b""[..], &b"ab"[..]]);
        for length in [1, 5, payload.len() - 1] {
            assert!(split(&payload[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn text_is_short_and_printable() {
        assert_eq!(text(b"a\x1b\n\xffb"), "ab");
        assert_eq!(text(&[b'a'; 1000]).len(), TEXT_CHARS_MAX);
    }
}
