//! The encoders of responses, behind one interface.
//!
//! The levels give about the sizes of Traefik 3.7 for text and JSON; `tests/bench/ingress --load compression` compares them.

use std::cell::Cell;
use std::io::{self, Write};
use std::rc::Rc;

use brotli::CompressorWriter;
use flate2::write::GzEncoder;
use gantry_model::spec::ContentEncoding;
use zstd::stream::{raw, zio};

const ZSTD_LEVEL: i32 = 3;
/// The next level saves 4 to 8 % of the size, and takes 35 to 95 % more time in the reference encoder.
const BROTLI_LEVEL: u32 = 4;
/// At level 3, a document of 49 kB took as much CPU time as in Traefik 3.7.1 (`tests/bench/ingress`).
const GZIP_LEVEL: u32 = 2;
/// The binary logarithm of how far zstd and Brotli look back: 128 KiB. Their defaults take 2 and 4 MiB for each response.
const WINDOW_BITS: u32 = 17;
/// The size of the buffer through which an encoder passes its output.
const BUFFER_BYTES: usize = 8 << 10;

/// The zstd context that a worker keeps between responses. The other encoders cannot be reset.
pub(crate) type SpareContext = Rc<Cell<Option<raw::Encoder<'static>>>>;

/// The encoder of one response.
pub(crate) enum Encoder {
    Zstd(zio::Writer<Vec<u8>, raw::Encoder<'static>>, SpareContext),
    Brotli(Box<CompressorWriter<Vec<u8>>>),
    Gzip(Box<GzEncoder<Vec<u8>>>),
}

impl Encoder {
    /// Returns the memory to reserve for an encoder: the sum of its window, tables and buffers at these levels, rounded up.
    pub(crate) const fn memory_bytes(encoding: ContentEncoding) -> u64 {
        match encoding {
            ContentEncoding::Zstd | ContentEncoding::Brotli => 2 << 20,
            ContentEncoding::Gzip => 512 << 10,
        }
    }

    /// Creates an encoder. With the `length` of the input, zstd uses smaller tables.
    pub(crate) fn new(encoding: ContentEncoding, length: Option<u64>, spare: &SpareContext) -> io::Result<Self> {
        let output = Vec::new();
        Ok(match encoding {
            ContentEncoding::Zstd => {
                let mut context = spare.take().map_or_else(|| raw::Encoder::new(ZSTD_LEVEL), Ok)?;
                context.set_parameter(raw::CParameter::WindowLog(WINDOW_BITS))?;
                context.set_pledged_src_size(length)?;
                Self::Zstd(
                    zio::Writer::new_with_capacity(output, context, BUFFER_BYTES),
                    Rc::clone(spare),
                )
            }
            ContentEncoding::Brotli => {
                let writer = CompressorWriter::new(output, BUFFER_BYTES, BROTLI_LEVEL, WINDOW_BITS);
                Self::Brotli(Box::new(writer))
            }
            ContentEncoding::Gzip => Self::Gzip(Box::new(GzEncoder::new(output, flate2::Compression::new(GZIP_LEVEL)))),
        })
    }

    pub(crate) fn write(&mut self, input: &[u8]) -> io::Result<()> {
        self.writer().write_all(input)
    }

    /// Takes the output with which a client can decode all input so far.
    pub(crate) fn flush(&mut self) -> io::Result<Vec<u8>> {
        self.writer().flush()?;
        Ok(std::mem::take(match self {
            Self::Zstd(writer, _) => writer.writer_mut(),
            Self::Brotli(writer) => writer.get_mut(),
            Self::Gzip(writer) => writer.get_mut(),
        }))
    }

    /// Ends the stream, and returns the rest of the output.
    pub(crate) fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Zstd(mut writer, spare) => {
                writer.finish()?;
                let (output, context) = writer.into_inner();
                spare.set(Some(context));
                Ok(output)
            }
            Self::Brotli(writer) => writer.finish(),
            Self::Gzip(writer) => writer.finish(),
        }
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Zstd(writer, _) => writer,
            Self::Brotli(writer) => writer,
            Self::Gzip(writer) => writer,
        }
    }
}
