//! `Store::import_rootfs`: creates a single-layer image from a root filesystem.

use std::io::Read;

use gantry_archive::{TarError, TarReader};
use gantry_image_spec::{CONFIG_OCI, Descriptor};
use gantry_image_spec::{HashingReader, digest_of};
use gantry_model::{ImageReference, Timestamp};

use crate::batch::{Batch, NewImage};
use crate::blobs::{StagedBlob, read_source};
use crate::config::ImportOptions;
use crate::document::{Manifest, to_json};
use crate::error::{ImageError, Result};
use crate::limits::Limits;
use crate::store::{ImageInfo, Store};
use gantry_archive::compression::{decompress, to_storable};

use gantry_model::Digest;

const WHAT: &str = "the root filesystem";

impl Store {
    /// Creates an image, tagged `reference` if there is one, from a root filesystem tar, which may be compressed. The tar is stored
    /// unchanged, so that the same input produces the same image; xz and bzip2 input is stored decompressed.
    ///
    /// # Errors
    /// Fails if the tar cannot be read up to its end marker or is too large, or if the options are invalid.
    pub fn import_rootfs<'a>(
        &self,
        source: impl Read,
        reference: impl Into<Option<&'a ImageReference>>,
        options: &ImportOptions,
    ) -> Result<ImageInfo> {
        // Report invalid options before the long transfer, not after it.
        options.to_config(digest_of(b""))?;
        let mut source = to_storable(source).map_err(ImageError::reading(WHAT))?;
        let staged = self.blobs.stage(|buffer| read_source(&mut source, buffer, WHAT))?;
        let (diff_id, newest) = scan(&staged)?;
        // Default the creation time to the newest mtime: cleanup by age relies on it, and the image stays reproducible.
        let options = ImportOptions {
            created_at: options.created_at.or(newest),
            ..options.clone()
        };
        let config = options.to_config(diff_id)?;
        let mut batch = Batch::new(self);
        batch.add(&staged)?;
        let config_digest = batch.add_bytes(&config)?;
        let manifest = to_json(&Manifest::new(
            Descriptor::new(CONFIG_OCI, config_digest, config.len() as u64),
            vec![Descriptor::new(
                staged.compression.layer_media_type(),
                staged.digest,
                staged.size,
            )],
        ));
        let digest = batch.add_bytes(&manifest)?;
        let references = reference.into().into_iter().cloned().collect();
        batch.commit(vec![NewImage::named(digest, references)])?;
        self.info(digest)
    }
}

/// Reads the whole tar. Returns its decompressed digest and the newest mtime of its members.
fn scan(staged: &StagedBlob) -> Result<(Digest, Option<Timestamp>)> {
    let archive = |source| ImageError::Archive {
        what: WHAT.to_string(),
        source,
    };
    let (_, plain) = decompress(staged.open()?).map_err(|error| archive(TarError::Read(error)))?;
    let mut hashing = HashingReader::new(plain);
    let mut tar = TarReader::new(&mut hashing, Limits::LAYER);
    let mut newest = None;
    while let Some(member) = tar.next_member().map_err(archive)? {
        let seconds = u64::try_from(member.mtime.0).ok().filter(|seconds| *seconds > 0);
        newest = newest.max(seconds.map(|seconds| Timestamp(seconds.saturating_mul(1000))));
    }
    if !tar.is_complete() {
        return Err(archive(TarError::Truncated { bytes: tar.position() }));
    }
    tar.drain().map_err(archive)?;
    Ok((hashing.digest(), newest))
}
