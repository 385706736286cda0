//! Guesses which unpacked layers have files in common with a new one, before any of its files is known.
//!
//! A rebuilt layer has nearly the size of its predecessor. A wrong guess costs only a failed lookup for each file.
//!
//! **Invariant:** a layer shares files only with its previous version and with itself on another parent. A container can see that a file
//! is shared, and could otherwise confirm a guess about the image of another namespace.

use std::path::PathBuf;

use gantry_model::Digest;

use crate::layers::LayerPlan;
use crate::store::{Store, lookup};

/// A smaller blob is not worth reading the records of other layers, or another request to its source.
const BLOB_BYTES_MIN: u64 = 1 << 20;
/// The factor by which the blobs of similar layers may differ in size.
const SIZE_RATIO_MAX: u64 = 4;
const SIMILAR_LAYERS_MAX: usize = 4;

impl Store {
    /// Returns those of `chains` that are unpacked and resemble `layer`, the most similar first.
    pub(crate) fn similar_layers(&self, layer: &LayerPlan, chains: Vec<Digest>) -> Vec<Digest> {
        let Some(size) = layer.blob.size.filter(|size| *size >= BLOB_BYTES_MIN) else {
            return Vec::new();
        };
        let related = layer.previous.map(|image| self.chain_of(image)).unwrap_or_default();
        let mut ranked = Vec::new();
        for chain in chains {
            let Ok(record) = self.require_layer(chain) else {
                continue;
            };
            let other_size = record.blob.and_then(|blob| blob.size).unwrap_or(0);
            let has_other_files = record.diff_id != layer.diff_id;
            let has_similar_size = size.max(other_size) / SIZE_RATIO_MAX <= size.min(other_size);
            if !has_other_files || (has_similar_size && related.contains(&chain)) {
                ranked.push((has_other_files, size.abs_diff(other_size), chain));
            }
        }
        ranked.sort_unstable();
        ranked.truncate(SIMILAR_LAYERS_MAX);
        ranked.into_iter().map(|(_, _, chain)| chain).collect()
    }

    /// Returns the chain IDs of an image's layers, or none if it has been removed.
    #[must_use]
    pub fn chain_of(&self, image: Digest) -> Vec<Digest> {
        lookup(&self.state().catalog, image).map_or_else(|_| Vec::new(), |(_, entry)| entry.chain.clone())
    }

    /// Returns the directories of the layers with which `layer` may share files.
    pub(crate) fn similar_layer_dirs(&self, layer: &LayerPlan) -> Vec<PathBuf> {
        let similar = self.similar_layers(layer, self.blobs.list_layers().unwrap_or_default());
        similar.into_iter().map(|chain| self.blobs.layer_path(chain)).collect()
    }
}
