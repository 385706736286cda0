//! Decompression in a worker process.
//!
//! The agent sends [`START`] and a first chunk of input. After that it writes only when the worker asks, so one thread can drive both
//! directions without a deadlock, and the source need not be `Send`. After [`END`], the worker waits for the next stream.

use std::io::{self, BufReader, Cursor, Read, Write};
use std::os::unix::net::UnixStream;

use gantry_worker::frame::{self, CHUNK_BYTES};
use gantry_worker::{Confine, Worker};

use super::Format;

/// The name of the job.
pub const JOB: &str = "decompress";

// From the agent. The payload of `START` is the format.
const START: u8 = 0;
const INPUT: u8 = 1;
const LAST_INPUT: u8 = 2;

// From the worker. The payload of the last two is a reason.
const OUTPUT: u8 = 3;
const NEED_INPUT: u8 = 4;
const END: u8 = 5;
const TRUNCATED: u8 = 6;
const CORRUPT: u8 = 7;

/// Reads what a worker makes of `source`. Errors of the source are returned unchanged.
pub(super) struct Decoded<C, R> {
    channel: C,
    source: R,
    is_input_complete: bool,
    output: Cursor<Vec<u8>>,
    state: State,
    _worker: Option<Worker>,
}

enum State {
    Running,
    Ended,
    Failed,
}

impl<C: Read + Write, R: Read> Decoded<C, R> {
    /// Starts a stream. `worker` is killed with it.
    pub(super) fn new(mut channel: C, worker: Option<Worker>, format: Format, source: R) -> io::Result<Self> {
        frame::write(&mut channel, START, &[format as u8])?;
        let mut decoded = Self {
            channel,
            source,
            is_input_complete: false,
            output: Cursor::default(),
            state: State::Running,
            _worker: worker,
        };
        decoded.send_input()?;
        Ok(decoded)
    }

    fn send_input(&mut self) -> io::Result<()> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        (&mut self.source).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        self.is_input_complete = chunk.len() < CHUNK_BYTES;
        let tag = if self.is_input_complete { LAST_INPUT } else { INPUT };
        frame::write(&mut self.channel, tag, &chunk)
    }

    fn handle_frame(&mut self) -> io::Result<()> {
        match frame::read(&mut self.channel)? {
            (OUTPUT, bytes) if !bytes.is_empty() => self.output = Cursor::new(bytes),
            (NEED_INPUT, _) if !self.is_input_complete => self.send_input()?,
            (END, _) => self.state = State::Ended,
            (TRUNCATED, reason) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, frame::text(&reason))),
            (CORRUPT, reason) => return Err(io::Error::new(io::ErrorKind::InvalidData, frame::text(&reason))),
            _ => return Err(frame::invalid()),
        }
        Ok(())
    }
}

impl<C: Read + Write, R: Read> Read for Decoded<C, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.output.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }
            match self.state {
                State::Running => self.handle_frame().inspect_err(|_| self.state = State::Failed)?,
                State::Ended => return Ok(0),
                State::Failed => return Err(io::Error::other("decompression has already failed")),
            }
        }
    }
}

/// Runs the job in a worker process, until the agent closes the socket.
///
/// # Errors
/// Fails if the process cannot be confined, or the socket is closed.
pub fn run(confine: Confine) -> io::Result<()> {
    let channel = gantry_worker::channel()?;
    gantry_worker::enter(confine)?;
    serve(&channel)
}

fn serve(channel: &UnixStream) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let (_, number) = frame::read(channel)?;
        let format = Format::ALL.into_iter().find(|format| number == [*format as u8]);
        match decode(channel, format.ok_or_else(frame::invalid)?, &mut buffer) {
            Ok(()) => frame::write(channel, END, &[])?,
            Err(error) => {
                let is_truncated = error.kind() == io::ErrorKind::UnexpectedEof;
                let tag = if is_truncated { TRUNCATED } else { CORRUPT };
                frame::write(channel, tag, error.to_string().as_bytes())?;
            }
        }
    }
}

fn decode(channel: &UnixStream, format: Format, buffer: &mut [u8]) -> io::Result<()> {
    let input = BufReader::with_capacity(CHUNK_BYTES, Input::receive(channel)?);
    let mut decoder = format.decoder(input)?;
    loop {
        match decoder.read(buffer)? {
            0 => return Ok(()),
            length => frame::write(channel, OUTPUT, &buffer[..length])?,
        }
    }
}

/// The compressed stream, as the worker reads it.
struct Input<'a> {
    channel: &'a UnixStream,
    chunk: Cursor<Vec<u8>>,
    is_last: bool,
}

impl<'a> Input<'a> {
    fn receive(channel: &'a UnixStream) -> io::Result<Self> {
        let (tag, chunk) = frame::read(channel)?;
        Ok(Self {
            channel,
            chunk: Cursor::new(chunk),
            is_last: tag == LAST_INPUT,
        })
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.chunk.read(buffer)?;
            if length > 0 || buffer.is_empty() || self.is_last {
                return Ok(length);
            }
            frame::write(self.channel, NEED_INPUT, &[])?;
            *self = Self::receive(self.channel)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(channel: &UnixStream, format: Format, source: impl Read) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        Decoded::new(channel, None, format, source)?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    #[test]
    fn one_worker_decodes_several_streams_and_reports_their_errors() {
        let (ours, theirs) = UnixStream::pair().expect("two sockets");
        std::thread::spawn(move || serve(&theirs));
        let plain = Vec::from_iter((0..100_000_u32).flat_map(u32::to_le_bytes));
        let mut gzip = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(&plain[..], flate2::Compression::none());
        encoder.read_to_end(&mut gzip).expect("in memory");
        let zstd = zstd::encode_all(&plain[..], 1).expect("in memory");

        assert!(read_all(&ours, Format::Gzip, &gzip[..]).expect("valid") == plain);
        let truncated = read_all(&ours, Format::Gzip, &gzip[..2 * CHUNK_BYTES]).expect_err("truncated");
        assert_eq!(truncated.kind(), io::ErrorKind::UnexpectedEof);
        let corrupt = read_all(&ours, Format::Zstd, &gzip[..]).expect_err("another format");
        assert!(!gantry_worker::is_failure(&corrupt), "{corrupt}");
        assert!(read_all(&ours, Format::Zstd, &zstd[..]).expect("valid") == plain);
    }

    #[test]
    fn a_worker_that_breaks_the_protocol_does_not_end_the_stream() {
        for sent in [
            frame::encode(OUTPUT, b"no end follows"),
            [frame::encode(OUTPUT, b""), frame::encode(END, b"")].concat(),
            [frame::encode(NEED_INPUT, b""), frame::encode(END, b"")].concat(),
            [frame::encode(START, b""), frame::encode(END, b"")].concat(),
        ] {
            let (ours, mut theirs) = UnixStream::pair().expect("two sockets");
            theirs.write_all(&sent).expect("it fits into the buffer");
            theirs.shutdown(std::net::Shutdown::Write).expect("connected");
            let error = read_all(&ours, Format::Gzip, io::empty()).expect_err("invalid");
            assert!(gantry_worker::is_failure(&error), "{error}");
        }
    }
}
