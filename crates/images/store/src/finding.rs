//! What a check of the store can find.

use gantry_model::{Digest, ImageReference};
use serde::{Deserialize, Serialize};

/// An integrity problem in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "finding", rename_all = "snake_case")]
pub enum Finding {
    /// A blob's content does not match its digest.
    DamagedBlob {
        /// The blob.
        digest: Digest,
        /// The digest of the actual content.
        found: Digest,
    },
    /// An image lacks blobs.
    IncompleteImage {
        /// The image.
        digest: Digest,
        /// The missing blobs.
        missing: Vec<Digest>,
        /// The image's tags.
        references: Vec<ImageReference>,
    },
    /// A blob's size does not match the image's manifest, or the image's documents are inconsistent.
    InconsistentImage {
        /// The image.
        digest: Digest,
        /// The reason.
        reason: String,
    },
    /// An unpacked layer does not match its diff ID.
    DamagedLayer {
        /// The layer's chain ID.
        chain: Digest,
        /// The reason.
        reason: String,
    },
    /// An unpacked layer cannot be compared with its tar.
    UnverifiedLayer {
        /// The layer's chain ID.
        chain: Digest,
        /// The reason.
        reason: String,
    },
    /// A layer has been replaced, but containers may have its damaged directory mounted.
    DamagedMount {
        /// The layer's chain ID.
        chain: Digest,
    },
    /// A tag that points to no image.
    DanglingName {
        /// The tag.
        reference: ImageReference,
    },
}

impl Finding {
    /// Returns the chain ID of the layer that the problem is in.
    #[must_use]
    pub const fn layer(&self) -> Option<Digest> {
        match self {
            Self::DamagedLayer { chain, .. } | Self::UnverifiedLayer { chain, .. } | Self::DamagedMount { chain } => {
                Some(*chain)
            }
            Self::DamagedBlob { .. }
            | Self::IncompleteImage { .. }
            | Self::InconsistentImage { .. }
            | Self::DanglingName { .. } => None,
        }
    }

    /// Returns a hint for resolving the problem.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::DamagedBlob { .. } => "repair removes the blob; pull, load or build the affected images again",
            Self::IncompleteImage { .. } | Self::InconsistentImage { .. } => {
                "repair removes the image; pull, load or build it again"
            }
            Self::DamagedLayer { .. } => "repair unpacks the layer again",
            Self::UnverifiedLayer { .. } => {
                "free disk space or pull the image again; repair removes the layer unless it is in use"
            }
            Self::DamagedMount { .. } => {
                "repair, and if this remains, restart the image's containers; the old copy is then harmless, but reported until the image is unused or the node has rebooted"
            }
            Self::DanglingName { .. } => "repair removes the tag; tag the image again",
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::DamagedBlob { digest, found } => {
                write!(formatter, "blob {digest}: content has digest {found}")
            }
            Self::IncompleteImage { digest, missing, .. } => {
                write!(formatter, "image {digest}: {} of its blobs are missing", missing.len())
            }
            Self::InconsistentImage { digest, reason } => write!(formatter, "image {digest}: {reason}"),
            Self::DamagedLayer { chain, reason } => write!(formatter, "layer {chain}: {reason}"),
            Self::UnverifiedLayer { chain, reason } => write!(formatter, "layer {chain}: cannot be verified: {reason}"),
            Self::DamagedMount { chain } => write!(
                formatter,
                "layer {chain}: containers that started before it was replaced may read a damaged copy until they restart"
            ),
            Self::DanglingName { reference } => {
                write!(formatter, "tag {}: points to a missing image", reference.familiar())
            }
        }
    }
}
