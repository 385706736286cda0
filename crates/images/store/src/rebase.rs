//! `Store::rebase_layer`: reuses an existing layer on a different parent (`COPY --link` after its base has changed).
//!
//! Layers are immutable, so the new directory hard-links the files instead of copying them.

use gantry_archive::{CopyMode, copy_tree};
use gantry_helper::{Job, Session};
use gantry_model::{ApiError, Digest};
use serde::{Deserialize, Serialize};

use crate::document::Manifest;
use crate::error::{ImageError, Result};
use crate::jobs::Destination;
use crate::layer_record::{LayerRecord, chain_id};
use crate::layers::{LayerPlan, plan};
use crate::lease::{GcNode, Lease};
use crate::store::Store;

impl Store {
    /// Creates a layer with the same files on another parent, and returns its chain ID. The lease retains the layer and
    /// its ancestors.
    ///
    /// # Errors
    /// Fails if the layer or the parent is missing, or on an I/O error.
    pub fn rebase_layer(&self, lease: &Lease, layer: Digest, parent: Option<Digest>) -> Result<Digest> {
        lease.retain(GcNode::Layer(layer))?;
        self.seal_layer(layer)?;
        let record = self.require_layer(layer)?;
        let chain = self.retain_on_parent(lease, record.diff_id, parent)?;
        let _guard = self.layer_locks.lock(chain);
        if !self.blobs.has_layer(chain) {
            let from = self.blobs.layer_path(layer);
            let workspace = self.workspace();
            let dir = workspace.create_subdir("layer")?;
            let (destination, root) = self.destination(&dir, &[from])?;
            self.run_job(&LinkFiles(destination), [root])?;
            let record = LayerRecord { parent, ..record };
            self.blobs.install_layer(&dir, chain, &record, &self.boot_id)?;
        }
        Ok(chain)
    }

    /// Like [`Store::rebase_layer`], for a layer of an image that need not be unpacked. The layer is extracted from its
    /// blob, without the image's lower layers.
    ///
    /// # Errors
    /// Fails if the image or the parent is missing, if the image has no such layer, or on an I/O error.
    pub fn rebase_layer_of(
        &self,
        lease: &Lease,
        image: Digest,
        layer: Digest,
        parent: Option<Digest>,
    ) -> Result<Digest> {
        lease.retain(GcNode::Manifest(image))?;
        let manifest = Manifest::parse(image, &self.blobs.read_document(image)?)?;
        let layers = plan(&manifest.layers, &self.config(image)?.diff_ids);
        let found = layers.into_iter().find(|found| found.chain == layer);
        let found = found.ok_or_else(|| ImageError::not_found("layer", format!("{layer} of image {image}")))?;
        let chain = self.retain_on_parent(lease, found.diff_id, parent)?;
        self.unpack_received(LayerPlan { chain, parent, ..found })?;
        Ok(chain)
    }

    /// Returns the chain ID of a layer on `parent`, which must be present. The lease retains both.
    fn retain_on_parent(&self, lease: &Lease, diff_id: Digest, parent: Option<Digest>) -> Result<Digest> {
        if let Some(parent) = parent {
            lease.retain(GcNode::Layer(parent))?;
            self.require_layer(parent)?;
        }
        let chain = chain_id(parent, diff_id);
        lease.retain(GcNode::Layer(chain))?;
        self.seal_before_use(chain)?;
        Ok(chain)
    }
}

/// Fills a destination with hard links to the files of its one similar layer. The grant is that of the destination.
#[derive(Serialize, Deserialize)]
pub(crate) struct LinkFiles(Destination);

impl Job for LinkFiles {
    const NAME: &'static str = "link files";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        let root = session.next_grant()?;
        let target = self.0.target(&root);
        let linked = self
            .0
            .similar(&root)
            .try_for_each(|layer| copy_tree(&layer, &target, CopyMode::Link));
        Ok(linked.map_err(ImageError::io("link the files of", "a layer"))?)
    }
}
