//! How the cluster pulls the images of a service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{DurationMs, Name};

/// The pull settings of a service. Changing them replaces no replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImagePullSpec {
    /// Options by image, written as in the containers. Other images are pulled if they are missing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, PullOptions>,
    /// Secrets of the service's namespace with registry credentials, in the format of Docker's `config.json`. The first
    /// that has an entry for an image's registry is used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<Name>,
    /// Some containers have no digest yet, so no replica of this revision may start. Set by the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pending: bool,
    /// Set if the cluster updates the image of the first container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<Box<super::FollowSpec>>,
}

static_default!(ImagePullSpec);

impl ImagePullSpec {
    /// Keeps the cluster from asking any registry for an image. Unlike `never`, the policy does not carry over to a new image.
    pub fn forbid_pull(&mut self, image: &str) {
        self.images.entry(image.to_string()).or_default().policy = PullPolicy::Build;
    }
}

/// When and for which platform an image is pulled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PullOptions {
    /// Evaluated whenever the spec is applied.
    #[serde(default)]
    pub policy: PullPolicy,
    /// Such as `linux/arm64`; empty for the platform of the node that pulls.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub platform: String,
}

/// When an image is pulled (Compose's `pull_policy`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// Pull if the image is not in the cluster.
    #[default]
    Missing,
    /// Always pull.
    Always,
    /// Pull if the image is missing or its tag was last updated longer ago than this. For a standalone container, the
    /// same as `Missing`.
    Every(DurationMs),
    /// Never pull.
    Never,
    /// Build the image instead of pulling it.
    Build,
}
