//! Compression of archives and layers, detected from magic bytes rather than from the declared media type.

use std::io::{self, BufRead, BufReader, Read};

/// The compression of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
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

/// Returns a reader whose output can be stored as a layer: xz and bzip2, which are not valid layer compressions, are
/// decompressed.
pub fn to_storable<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::with_capacity(6);
    let mut source = source;
    (&mut source).take(6).read_to_end(&mut start)?;
    let is_xz = start.starts_with(b"\xfd7zXZ\0");
    let is_bzip2 = start.starts_with(b"BZh");
    let whole = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(start).chain(source));
    Ok(match (is_xz, is_bzip2) {
        (true, _) => Box::new(lzma_rust2::XzReader::new_mem_limit(whole, true, XZ_MEMORY_KIB_MAX)),
        (_, true) => Box::new(bzip2::bufread::MultiBzDecoder::new(whole)),
        _ => Box::new(whole),
    })
}

/// Large enough that the cost of a read is negligible compared with decompression.
const BUFFER_BYTES: usize = 128 << 10;

/// Detects the compression and returns a reader of the decompressed bytes.
pub fn decompress<'a>(source: impl Read + 'a) -> io::Result<(Compression, Box<dyn Read + 'a>)> {
    let mut start = Vec::with_capacity(4);
    let mut source = source;
    (&mut source).take(4).read_to_end(&mut start)?;
    let compression = Compression::detect(&start);
    let whole = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(start).chain(source));
    Ok((compression, decoder(compression, whole)?))
}

fn decoder<'a>(compression: Compression, source: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match compression {
        Compression::None => Box::new(source),
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
        Compression::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(source)?),
    })
}

/// Returns the content of a stream that may be compressed with gzip, bzip2, xz or zstd.
///
/// # Errors
/// Fails if the start of the stream cannot be read.
pub fn decompress_any<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    decompress(to_storable(source)?).map(|(_, plain)| plain)
}
