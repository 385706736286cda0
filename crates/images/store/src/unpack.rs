//! Extracts a layer's tar into a directory that overlayfs can use as a lower layer.
//!
//! Out of scope: selecting the layers, their location and when they become visible ([`crate::Store::unpack`]).

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;

use gantry_archive::{ExtractError, ExtractOptions, ExtractStats, Extractor, Overwrite, TarReader};
use gantry_helper::{Job, Session};
use gantry_image_spec::HashingReader;
use gantry_model::{ApiError, Digest};
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::jobs::Destination;
use crate::layer_files::tree_digest;
use crate::layer_record::{LayerStats, measure};
use crate::limits::Limits;
use crate::pipeline::with_decompressed;

/// Unpacks a layer, which may be compressed. The grants are those of the destination, and the layer.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnpackLayer {
    pub(crate) destination: Destination,
    /// The digest and size of the layer's blob, for messages and limits.
    pub(crate) blob: Digest,
    pub(crate) blob_bytes: Option<u64>,
    pub(crate) wants_tree_digest: bool,
}

/// What [`UnpackLayer`] has found.
#[derive(Serialize, Deserialize)]
pub(crate) struct UnpackedLayer {
    pub(crate) diff_id: Digest,
    pub(crate) extent: LayerStats,
    pub(crate) tree_digest: Option<Digest>,
}

impl Job for UnpackLayer {
    const NAME: &'static str = "unpack layer";
    type Output = UnpackedLayer;

    fn run(self, session: &mut Session) -> std::result::Result<UnpackedLayer, ApiError> {
        let root = session.next_grant()?;
        let target = self.destination.target(&root);
        let similar = self.destination.open_similar(&root);
        let what = format!("layer {}", self.blob);
        let (diff_id, extent) = with_decompressed(session.next_grant()?, |plain| {
            unpack_layer(plain, &target, &what, Limits::layer(self.blob_bytes), similar)
        })?;
        let digest = self.wants_tree_digest.then(|| tree_digest(&target)).transpose();
        Ok(UnpackedLayer {
            diff_id,
            extent,
            tree_digest: digest.map_err(ImageError::io("read", &what))?,
        })
    }
}

/// Unpacks the decompressed layer `plain` into the existing empty directory `target`. Returns the tar's digest and the
/// directory's entry and byte counts. Files may share their storage with those of the `similar` layers.
pub(crate) fn unpack_layer(
    plain: impl Read,
    target: &Path,
    what: &str,
    limits: Limits,
    similar: Vec<OwnedFd>,
) -> Result<(Digest, LayerStats)> {
    let root = File::open(target).map_err(ImageError::io("open", target))?;
    let mut hashing = HashingReader::new(plain);
    let extracted = extract(TarReader::new(&mut hashing, limits), &root, similar).map_err(|error| {
        let what = what.to_string();
        match error {
            ExtractError::Tar(source) => ImageError::Archive { what, source },
            ExtractError::Member { member, source } => ImageError::Member { what, member, source },
        }
    })?;
    let ExtractStats {
        entries,
        bytes,
        replaced,
    } = extracted;
    let extent = if replaced {
        measure(target).map_err(ImageError::io("read", target))?
    } else {
        LayerStats { entries, bytes }
    };
    Ok((hashing.digest(), extent))
}

fn extract(
    mut tar: TarReader<impl Read>,
    root: &File,
    similar: Vec<OwnedFd>,
) -> std::result::Result<ExtractStats, ExtractError> {
    let options = ExtractOptions {
        overwrite: Overwrite::Anything,
        is_layer: true,
        ..ExtractOptions::default()
    };
    let mut extractor = Extractor::new(root, options);
    tar.allow_missing_padding();
    extractor.share_with(similar);
    while let Some(member) = tar.next_member()? {
        extractor.extract(&member, &mut tar)?;
    }
    tar.drain()?;
    extractor.finish()
}
