//! Images that a node fetches and unpacks before the replica that needs them is placed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Name, NodeId};

/// The most images that a node is asked to prepare at a time, which bounds the size of its facts. Further ones wait for a place.
pub const PREPARED_IMAGES_MAX: usize = 256;

/// What a node prepares for the successor of a replica, or for a pending replica that is to preempt others there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preparation {
    /// The node that the scheduler expects to choose.
    pub node: NodeId,
    /// The scheduler has found no node, so `node` is the replica's own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fallback: bool,
    /// The revision that is to run there.
    pub revision: u32,
    /// The references of the images, by digest.
    pub images: BTreeMap<String, String>,
}

/// An image that a node is asked to prepare, and to keep while it is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageRequest {
    /// The namespace that will use it.
    pub namespace: Name,
    /// Manifest digest.
    pub digest: String,
    /// The reference, written as in the containers.
    pub image: String,
}

/// A node's report about an [`ImageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreparedImage {
    /// The namespace of the request.
    pub namespace: Name,
    /// The digest of the request.
    pub digest: String,
    /// How far the node is.
    pub state: PreparationState,
    /// The progress or the error; empty if the image was ready at once.
    pub message: String,
}

/// How far a node is with an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PreparationState {
    /// It is being fetched or unpacked.
    Fetching,
    /// A container can start from it.
    Ready,
    /// Several attempts have failed. The node keeps trying.
    Failed,
}
