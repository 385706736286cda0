//! `Store::import_rootfs`: creates a single-layer image from a root filesystem.

use std::io::Read;

use gantry_archive::{TarError, TarReader};
use gantry_helper::{Job, Session, with_input};
use gantry_image_spec::{CONFIG_OCI, Descriptor};
use gantry_image_spec::{HashingReader, digest_of};
use gantry_model::{ApiError, Digest, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::batch::{Batch, NewImage};
use crate::blobs::{StagedBlob, read_source};
use crate::config::ImportOptions;
use crate::document::{Manifest, to_json};
use crate::error::{ImageError, Result};
use crate::limits::Limits;
use crate::staging::{StagedFile, StagingArea, StagingWriter};
use crate::store::{ImageInfo, Store};
use gantry_archive::compression::{decompress, to_storable};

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
        let staging = StagingArea::new(self);
        let area = staging.grant()?;
        let read = with_input(source, |tar| self.run_job(&StageRootfs, [area, tar]));
        let StagedRootfs { blob, diff_id, newest } = read.map_err(ImageError::reading(WHAT))??;
        let staged = staging.take(&blob)?;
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

/// Stores and checks the tar of a root filesystem. The grants are a staging area, and the tar.
#[derive(Serialize, Deserialize)]
pub(crate) struct StageRootfs;

/// What [`StageRootfs`] has stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct StagedRootfs {
    blob: StagedFile,
    diff_id: Digest,
    /// The latest modification time of a member.
    newest: Option<Timestamp>,
}

impl Job for StageRootfs {
    const NAME: &'static str = "stage rootfs";
    type Output = StagedRootfs;

    fn run(self, session: &mut Session) -> std::result::Result<StagedRootfs, ApiError> {
        let mut staging = StagingWriter::new(session.next_grant()?);
        let mut source = to_storable(session.next_grant()?).map_err(ImageError::reading(WHAT))?;
        let staged = staging
            .create()?
            .fill(|buffer| read_source(&mut source, buffer, WHAT))?;
        let (diff_id, newest) = scan(&staged)?;
        let blob = staging.keep(staged);
        Ok(StagedRootfs { blob, diff_id, newest })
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
