//! Archive extraction for `ADD`: tar, optionally compressed with gzip, bzip2, xz or zstd. As in Docker, the format is
//! detected from the content.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use gantry_archive::limits::Limits;
use gantry_archive::{ExtractError, ExtractOptions, Extractor, TarReader, is_tar_header};

use crate::cancel::Cancel;
use crate::copy::{Owner, ensure_dir};
use crate::error::{BuildError, Result};
use crate::overlay::View;

/// Size of a tar block.
const BLOCK: usize = 512;
/// Memory limit for xz decompression, sufficient for the largest preset.
const XZ_MEMORY_KIB_MAX: u32 = 1 << 20;

/// Compression format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Bzip2,
    Xz,
    Zstd,
}

impl Compression {
    fn detect(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, 8, ..] => Self::Gzip,
            [b'B', b'Z', b'h', ..] => Self::Bzip2,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
            _ => Self::None,
        }
    }

    fn reader<'r>(self, file: impl Read + 'r) -> io::Result<Box<dyn Read + 'r>> {
        let file = BufReader::with_capacity(128 << 10, file);
        Ok(match self {
            Self::None => Box::new(file),
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
            Self::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
            Self::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(file, true, XZ_MEMORY_KIB_MAX)),
            Self::Zstd => Box::new(zstd::Decoder::with_buffer(file)?),
        })
    }
}

/// Whether the file is an archive that `ADD` extracts. Rewinds the file.
pub(crate) fn is_archive(file: &mut File) -> io::Result<bool> {
    let mut start = Vec::new();
    file.by_ref().take(6).read_to_end(&mut start)?;
    file.rewind()?;
    let mut block = Vec::new();
    let compression = Compression::detect(&start);
    // A file that cannot be decompressed is not an archive and is copied unchanged.
    let read = compression
        .reader(&mut *file)
        .and_then(|reader| reader.take(BLOCK as u64).read_to_end(&mut block));
    file.seek(SeekFrom::Start(0))?;
    Ok(read.is_ok() && is_tar_header(&block))
}

/// Extracts an archive into `destination`, creating it if needed. `owner` overrides the owners in the archive.
pub(crate) fn unpack(
    root: &View,
    mut file: File,
    name: &str,
    destination: &str,
    owner: Option<Owner>,
    cancel: &Cancel,
) -> Result<()> {
    let failed = |source| BuildError::Archive {
        name: name.to_string(),
        source,
    };
    let mut start = Vec::new();
    file.by_ref().take(6).read_to_end(&mut start).map_err(failed)?;
    file.rewind().map_err(failed)?;
    let reader = Compression::detect(&start).reader(&file).map_err(failed)?;
    let extract_error = |error: ExtractError| failed(error.into());
    ensure_dir(root, Path::new(destination), owner)?;
    let owner = owner.map(|owner| (owner.uid, owner.gid));
    let options = ExtractOptions {
        destination: PathBuf::from(destination),
        implied_owner: owner,
        ..ExtractOptions::default()
    };
    let mut extractor = Extractor::new(root, options);
    let mut tar = TarReader::new(reader, Limits::LAYER);
    while let Some(mut member) = tar.next_member().map_err(|error| extract_error(error.into()))? {
        cancel.check()?;
        (member.uid, member.gid) = owner.unwrap_or((member.uid, member.gid));
        extractor.extract(&member, &mut tar).map_err(extract_error)?;
    }
    extractor.finish().map(drop).map_err(extract_error)
}
