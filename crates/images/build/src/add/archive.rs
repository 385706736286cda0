//! Archive extraction for `ADD`: tar, optionally compressed with gzip, bzip2, xz or zstd. As in Docker, the format is
//! detected from the content.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use gantry_archive::compression::{decompress_any, is_worker_failure};
use gantry_archive::limits::Limits;
use gantry_archive::{ExtractError, ExtractOptions, Extractor, TarReader, is_tar_header};

use crate::copy::{Owner, ensure_dir};
use crate::error::{BuildError, Result};
use crate::overlay::View;

/// Size of a tar block.
const BLOCK: usize = 512;

/// Whether the file is an archive that `ADD` extracts. Rewinds the file.
pub(crate) fn is_archive(file: &mut File) -> io::Result<bool> {
    file.rewind()?;
    let mut block = Vec::new();
    // A file that cannot be decompressed is not an archive and is copied unchanged.
    let read = decompress_any(&*file).and_then(|reader| reader.take(BLOCK as u64).read_to_end(&mut block));
    file.rewind()?;
    match read {
        Err(error) if is_worker_failure(&error) => Err(error),
        read => Ok(read.is_ok() && is_tar_header(&block)),
    }
}

/// Extracts an archive into `destination`, creating it if needed. `owner` overrides the owners in the archive.
pub(crate) fn unpack(root: &View, file: &File, name: &str, destination: &str, owner: Option<Owner>) -> Result<()> {
    let failed = |source| BuildError::Archive {
        name: name.to_string(),
        source,
    };
    let reader = decompress_any(file).map_err(failed)?;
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
        (member.uid, member.gid) = owner.unwrap_or((member.uid, member.gid));
        extractor.extract(&member, &mut tar).map_err(extract_error)?;
    }
    extractor.finish().map(drop).map_err(extract_error)
}
