//! Mounts of images, which are pinned and pulled like the image of a container.

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;

/// A read-only mount of the files of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageMount {
    /// The image as the user wrote it.
    pub image: String,
    /// The manifest digest that the reference resolved to at apply time; pinned by the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    /// Absolute path inside the container.
    pub target: String,
    /// A file or directory of the image to mount instead of its root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
}

static_default!(Vec<ImageMount>);
