//! Reads a file of a log in blocks of whole lines, whether it is a segment or as the shim has written it.
//!
//! A segment is a sequence of Zstandard frames with one block each, so `zstd -dc` reads it. As with `pzstd`, a skippable frame (RFC 8878,
//! 3.1.2) before each has its length. A reader thus needs no state per segment, and can merge hundreds.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zstd::bulk::{Compressor, Decompressor};

use crate::source::LogSource;

/// The most that a block has. It is eight times the longest record, and costs a few percent against one frame per file.
const BLOCK_BYTES: usize = 128 << 10;

/// This level wins back what the small frames lose against the default, at about 100 MB/s.
const LEVEL: i32 = 6;

/// The magic number and the size of a skippable frame whose content is a length.
const LENGTH_FRAME: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0];
const HEADER_BYTES: usize = LENGTH_FRAME.len() + 4;

/// The length of a record's time, such as `2026-11-23T10:00:00.000000001Z`. These texts sort like their times.
const TIME_BYTES: usize = 30;
/// That of the time, the stream and the tag, each with its space.
const PREFIX_BYTES: usize = TIME_BYTES + " stdout F ".len();

/// A line of output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Nanoseconds since the epoch.
    pub at_ns: u64,
    /// Whether it was written to standard error.
    pub is_stderr: bool,
    /// Whether it continues in the next record of its stream.
    pub is_partial: bool,
    /// Without the line ending. Not necessarily UTF-8.
    pub text: Vec<u8>,
}

/// A record as it is stored: `<time> <stream> <F|P> <text>`.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) time: &'a [u8],
    is_stderr: bool,
    is_partial: bool,
    pub(crate) text: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns `None` for what a power cut or a full disk has damaged.
    pub(crate) fn parse(line: &'a [u8]) -> Option<Self> {
        // A file system fills what it has lost with zeros, and the next record follows them.
        let line = &line[line.iter().position(|byte| *byte != 0)?..];
        let (prefix, text) = line.split_at_checked(PREFIX_BYTES)?;
        let (time, marks) = prefix.split_at(TIME_BYTES);
        let is_valid = matches!(marks, b" stdout F " | b" stdout P " | b" stderr F " | b" stderr P ");
        is_valid.then(|| Self {
            time,
            is_stderr: marks.starts_with(b" stderr"),
            is_partial: marks.ends_with(b"P "),
            text: text.strip_suffix(b"\n").unwrap_or(text),
        })
    }

    pub(crate) fn to_line(self) -> Option<Line> {
        Some(Line {
            at_ns: nanoseconds(self.time)?,
            is_stderr: self.is_stderr,
            is_partial: self.is_partial,
            text: self.text.to_vec(),
        })
    }
}

pub(crate) fn records(block: &[u8]) -> impl Iterator<Item = Record<'_>> {
    grep_searcher::LineIter::new(b'\n', block).filter_map(Record::parse)
}

pub(crate) fn nanoseconds(time: &[u8]) -> Option<u64> {
    let time = jiff::fmt::temporal::DateTimeParser::new().parse_timestamp(time).ok()?;
    u64::try_from(time.as_nanosecond()).ok()
}

/// One file of one container's log.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    pub(crate) source: Arc<LogSource>,
    /// The times of its lines are within these.
    pub(crate) times_ns: RangeInclusive<u64>,
    pub(crate) content: Content,
}

#[derive(Debug, Clone)]
pub(crate) enum Content {
    /// It is open already, because rotation renames it. What is appended beyond `bytes` is not read.
    Plain {
        file: Arc<File>,
        bytes: u64,
    },
    Segment(PathBuf),
}

impl Chunk {
    /// Opens a file that a shim has written.
    pub(crate) fn plain(source: Arc<LogSource>, path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let mut time = [0; TIME_BYTES];
        let first_ns = file.read_exact_at(&mut time, 0).ok().and_then(|()| nanoseconds(&time));
        // The clock of file times lags behind that of the records by a tick.
        let last_ns = (metadata.mtime().unsigned_abs() + 2).saturating_mul(1_000_000_000);
        Ok(Self {
            source,
            times_ns: match first_ns.unwrap_or(0) {
                first_ns if first_ns <= last_ns => first_ns..=last_ns,
                // The clock has stepped back.
                _ => 0..=u64::MAX,
            },
            content: Content::Plain {
                file: Arc::new(file),
                bytes: metadata.len(),
            },
        })
    }
}

/// A position in a chunk.
pub(crate) struct Blocks {
    content: Content,
    offset: u64,
}

/// The buffers and the decoder that all chunks of a reader share.
pub(crate) struct Decoder {
    decompressor: Decompressor<'static>,
    frame: Vec<u8>,
    block: Vec<u8>,
}

impl Decoder {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            decompressor: Decompressor::new()?,
            frame: Vec::new(),
            block: Vec::with_capacity(BLOCK_BYTES),
        })
    }

    /// Returns the next block, or `None` at the end. A segment that has expired meanwhile ends there.
    pub(crate) fn next(&mut self, blocks: &mut Blocks) -> io::Result<Option<&[u8]>> {
        let consumed = match &blocks.content {
            Content::Plain { file, bytes } => self.read_plain(file, blocks.offset, *bytes)?,
            // It is opened for each block, so that a reader that waits keeps neither descriptors nor deleted files.
            Content::Segment(path) => match File::open(path) {
                Ok(file) => self.read_frame(&file, blocks.offset)?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
                Err(error) => return Err(error),
            },
        };
        blocks.offset += consumed as u64;
        Ok((consumed > 0).then_some(self.block.as_slice()))
    }

    fn read_plain(&mut self, file: &File, offset: u64, end: u64) -> io::Result<usize> {
        self.block
            .resize(end.saturating_sub(offset).min(BLOCK_BYTES as u64) as usize, 0);
        let read = file.read_at(&mut self.block, offset)?;
        let newline = self.block[..read].iter().rposition(|byte| *byte == b'\n');
        self.block.truncate(newline.map_or(0, |index| index + 1));
        // Without a line ending, it is an incomplete last record or damage.
        Ok(newline.map_or(read, |index| index + 1))
    }

    fn read_frame(&mut self, file: &File, offset: u64) -> io::Result<usize> {
        let mut header = [0; HEADER_BYTES];
        if file.read_at(&mut header, offset)? == 0 {
            return Ok(0);
        }
        let [magic @ .., a, b, c, d] = header;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if magic != LENGTH_FRAME || length > 2 * BLOCK_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid frame header"));
        }
        self.frame.resize(length, 0);
        file.read_exact_at(&mut self.frame, offset + HEADER_BYTES as u64)?;
        self.block.clear();
        self.decompressor.decompress_to_buffer(&self.frame, &mut self.block)?;
        Ok(HEADER_BYTES + length)
    }
}

impl Blocks {
    pub(crate) fn of(chunk: &Chunk) -> Self {
        Self {
            content: chunk.content.clone(),
            offset: 0,
        }
    }
}

/// Builds the content of segments.
pub(crate) struct Encoder(Compressor<'static>);

impl Encoder {
    pub(crate) fn new() -> io::Result<Self> {
        let mut compressor = Compressor::new(LEVEL)?;
        compressor.include_checksum(true)?;
        Ok(Self(compressor))
    }

    pub(crate) fn append(&mut self, block: &[u8], segment: &mut Vec<u8>) -> io::Result<()> {
        let frame = self.0.compress(block)?;
        let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
        segment.extend_from_slice(&LENGTH_FRAME);
        segment.extend_from_slice(&length.to_le_bytes());
        segment.extend_from_slice(&frame);
        Ok(())
    }
}
