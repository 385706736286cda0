//! Mounts of images, and the image references of a spec, which are all pinned and pulled alike.

use serde::{Deserialize, Serialize};

use super::{ContainerSpec, ServiceSpec};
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

impl ContainerSpec {
    /// Iterates over the container's image and its mounted images, each with its pinned digest.
    pub fn images(&self) -> impl Iterator<Item = (&String, &Option<String>)> {
        let mounted = self
            .image_mounts
            .iter()
            .map(|mount| (&mount.image, &mount.image_digest));
        std::iter::once((&self.image, &self.image_digest)).chain(mounted)
    }

    /// Iterates mutably over [`Self::images`].
    pub fn images_mut(&mut self) -> impl Iterator<Item = (&mut String, &mut Option<String>)> {
        // Mutable access would allocate an empty list.
        let mounts = match self.image_mounts.is_empty() {
            true => None,
            false => Some(self.image_mounts.iter_mut()),
        };
        let mounted = mounts.into_iter().flatten();
        let mounted = mounted.map(|mount| (&mut mount.image, &mut mount.image_digest));
        std::iter::once((&mut self.image, &mut self.image_digest)).chain(mounted)
    }
}

impl ServiceSpec {
    /// Iterates over the images of all containers, each with its pinned digest.
    pub fn images(&self) -> impl Iterator<Item = (&String, &Option<String>)> {
        self.containers().flat_map(ContainerSpec::images)
    }

    /// Iterates mutably over [`Self::images`].
    pub fn images_mut(&mut self) -> impl Iterator<Item = (&mut String, &mut Option<String>)> {
        self.containers_mut().flat_map(ContainerSpec::images_mut)
    }

    /// Returns whether a container runs or mounts the image, written as in the spec.
    #[must_use]
    pub fn uses_image(&self, image: &str) -> bool {
        self.images().any(|(candidate, _)| candidate == image)
    }
}
