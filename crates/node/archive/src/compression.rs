//! Compression of archives and layers, detected from magic bytes rather than from the declared media type.
//!
//! **Invariant:** in an agent, the decoders run in a worker process. The caller limits their output.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod worker;

use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};

use gantry_worker::Worker;
pub use gantry_worker::is_failure as is_worker_failure;
use serde::{Deserialize, Serialize};

use self::worker::Decoded;
pub use self::worker::{JOB as WORKER_JOB, run as run_worker};

/// The compression of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compression {
    /// Uncompressed.
    None,
    /// gzip.
    Gzip,
    /// Zstandard.
    Zstd,
}

impl Compression {
    /// Detects the compression from the magic numbers of RFC 1952 and RFC 8878.
    pub fn detect(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, 0x08, ..] => Self::Gzip,
            // The second form is a skippable frame, with which pzstd begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            _ => Self::None,
        }
    }

    /// Returns the media type of a layer with this compression.
    pub const fn layer_media_type(self) -> &'static str {
        match self {
            Self::None => "application/vnd.oci.image.layer.v1.tar",
            Self::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
            Self::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        }
    }
}

/// Memory limit for xz decompression, twice what the largest preset needs.
const XZ_MEMORY_KIB_MAX: u32 = 128 << 10;

/// Large enough that the cost of a read is negligible compared with decompression.
const BUFFER_BYTES: usize = 128 << 10;

#[derive(Debug, Clone, Copy)]
enum Format {
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

impl Format {
    const ALL: [Self; 4] = [Self::Gzip, Self::Zstd, Self::Xz, Self::Bzip2];

    /// Returns a decoder that runs in this process.
    fn decoder<'a>(self, source: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        Ok(match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
            Self::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(source)?),
            Self::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(source, true, XZ_MEMORY_KIB_MAX)),
            Self::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(source)),
        })
    }
}

/// Returns the content of a stream, of which `start` has been read already.
fn decode<'a>(format: Option<Format>, start: Vec<u8>, rest: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let whole = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(start).chain(rest));
    match format {
        None => Ok(Box::new(whole)),
        Some(format) if gantry_worker::is_enabled() => {
            let (process, channel) = Worker::start(WORKER_JOB, None)?;
            Ok(Box::new(Decoded::new(channel, Some(process), format, whole)?))
        }
        Some(format) => format.decoder(whole),
    }
}

/// Returns a reader whose output can be stored as a layer: xz and bzip2, which are not valid layer compressions, are
/// decompressed.
pub fn to_storable<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::with_capacity(6);
    (&mut source).take(6).read_to_end(&mut start)?;
    let format = match start[..] {
        [0xfd, b'7', b'z', b'X', b'Z', 0] => Some(Format::Xz),
        [b'B', b'Z', b'h', ..] => Some(Format::Bzip2),
        _ => None,
    };
    decode(format, start, source)
}

/// Detects the compression and returns a reader of the decompressed bytes.
pub fn decompress<'a>(mut source: impl Read + 'a) -> io::Result<(Compression, Box<dyn Read + 'a>)> {
    let mut start = Vec::with_capacity(4);
    (&mut source).take(4).read_to_end(&mut start)?;
    let compression = Compression::detect(&start);
    let format = match compression {
        Compression::None => None,
        Compression::Gzip => Some(Format::Gzip),
        Compression::Zstd => Some(Format::Zstd),
    };
    Ok((compression, decode(format, start, source)?))
}

/// Returns the content of a stream that may be compressed with gzip, bzip2, xz or zstd.
///
/// # Errors
/// Fails if the start of the stream cannot be read.
pub fn decompress_any<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    decompress(to_storable(source)?).map(|(_, plain)| plain)
}

/// Decompresses many small zstd streams of one owner, without starting a worker for each.
#[derive(Debug, Default)]
pub struct ZstdDecompressor {
    idle: Mutex<Vec<(Worker, UnixStream)>>,
}

impl ZstdDecompressor {
    /// Returns the content of a stream.
    ///
    /// # Errors
    /// Fails if the stream is invalid or has more than `bytes_max`, or with an error for which [`is_worker_failure`] holds.
    pub fn decompress(&self, compressed: &[u8], bytes_max: u64) -> io::Result<Vec<u8>> {
        if !gantry_worker::is_enabled() {
            return read_at_most(Format::Zstd.decoder(compressed)?, bytes_max);
        }
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let (process, channel) = idle.map_or_else(|| Worker::start(WORKER_JOB, None), Ok)?;
        let content = read_at_most(Decoded::new(&channel, None, Format::Zstd, compressed)?, bytes_max)?;
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.push((process, channel));
        Ok(content)
    }
}

fn read_at_most(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    match source.take(bytes_max + 1).read_to_end(&mut content)? as u64 > bytes_max {
        true => Err(io::Error::other(format!("it has more than {bytes_max} bytes"))),
        false => Ok(content),
    }
}
