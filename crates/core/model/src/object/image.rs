//! The cluster's images and their locations.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{ByteSize, Digest, NodeId, Timestamp};

/// The type of a manifest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManifestKind {
    /// A runnable image.
    #[default]
    Image,
    /// An index with one manifest per platform.
    Index,
    /// Any other registry artifact.
    Artifact,
}

/// A blob that a manifest references.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobRef {
    /// Blob digest.
    pub digest: Digest,
    /// Blob size.
    pub size: ByteSize,
}

/// The manifest metadata that the registry needs. Annotations can take megabytes and stay in the manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ManifestMetadata {
    /// Media type; empty if the node that holds the manifest did not report it.
    pub media_type: String,
    /// Size of the manifest itself.
    pub size: ByteSize,
    /// Manifest type.
    pub kind: ManifestKind,
    /// Configuration and layer blobs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blobs: Vec<BlobRef>,
    /// The paths that its configuration declares with `VOLUME`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The ports that its configuration declares with `EXPOSE`, such as `80/tcp`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed_ports: Vec<String>,
    /// The labels of its configuration, apart from the longest if they exceed [a limit](crate::limits::IMAGE_LABELS_BYTES_MAX).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The manifests that an index lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Digest>,
    /// The manifest that this one refers to (OCI `subject`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<Digest>,
    /// The artifact type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
}

/// An image, identified by content. Agents report which nodes hold it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageRecord {
    /// Manifest digest, `sha256:…`.
    pub digest: String,
    /// Digest of the configuration (Docker's image id).
    pub config_digest: String,
    /// Total stored size of the layers.
    pub size: ByteSize,
    /// `linux/amd64`.
    pub platform: String,
    /// Creation time, if the image records one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Timestamp>,
    /// Nodes that hold the complete image.
    #[serde(default)]
    pub nodes: BTreeSet<NodeId>,
    /// The subset of `nodes` that must retain the image for the cluster, whether or not they use it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pinned_on: BTreeSet<NodeId>,
    /// When removal started. No new copies are made, and nodes that still hold the image must delete it. Cleared when
    /// the image is added again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removing_since: Option<Timestamp>,
    /// Manifest metadata.
    #[serde(default)]
    pub manifest: ManifestMetadata,
    /// What servers have verified for the signature rules. No report of a node sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Box<super::Verification>>,
}

impl ImageRecord {
    /// Returns whether it is a signature, an attestation or an index of those: it is no image, and has no name but another's digest.
    #[must_use]
    pub fn is_attachment<'a>(&self, tags: impl Iterator<Item = &'a str>) -> bool {
        let mut tags = tags.peekable();
        let may_be_attached = match self.manifest.kind {
            ManifestKind::Image => false,
            ManifestKind::Index => tags.peek().is_some(),
            ManifestKind::Artifact => true,
        };
        may_be_attached && tags.all(|tag| tag.contains(":sha256-"))
    }
}

/// Maps a reference such as `docker.io/library/nginx:1.27` to a digest in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagRecord {
    /// The normalised reference.
    pub reference: String,
    /// The manifest digest that the tag points to.
    pub digest: String,
    /// When the tag was last set.
    pub updated_at: Timestamp,
    /// Whether the cluster's registry has received this digest under the tag. Services follow only such a tag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pushed: bool,
}

/// An image in one node's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalImage {
    /// Manifest digest, `sha256:…`.
    pub digest: String,
    /// Digest of the configuration (Docker's image id).
    pub config_digest: String,
    /// Normalised references to the image; empty if it is untagged.
    #[serde(default)]
    pub references: Vec<String>,
    /// `linux/amd64`.
    pub platform: String,
    /// Total stored size of the layers.
    pub size: ByteSize,
    /// Creation time, if the image records one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Timestamp>,
    /// Number of containers and replicas on the node that use the image.
    #[serde(default)]
    pub users: u32,
    /// The labels of the image's configuration.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its repositories, each with the digest that its tag resolves to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repo_digests: Vec<String>,
    /// Whether the node stores the image for the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
    /// The `config_digest` of the image from whose container it was committed; empty if the node does not have that.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub parent: String,
}
