//! The agent's side of decompression without a worker, for `tests/fuzz`.

use std::io::{self, Read, Write};

use super::Format;
use super::worker::Decoded;

/// Returns a reader of what the worker behind `channel` makes of a gzip stream.
///
/// # Errors
/// Fails if the channel or the source fails.
pub fn decoded(channel: impl Read + Write, source: impl Read) -> io::Result<impl Read> {
    Decoded::new(channel, None, Format::Gzip, source)
}
