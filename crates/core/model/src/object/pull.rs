//! The stored progress of a service's image pulls, from which a new leader continues.

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{Text, Timestamp};

/// The pulls that a service waits for. They run one at a time, and their digests enter the spec together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PullStatus {
    /// The images. A container of a pending spec that has no digest is pulled even if it is not listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<PendingImage>,
    /// Consecutive failed attempts.
    #[serde(default)]
    pub attempts: u32,
    /// The error of the last attempt.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub error: Text,
    /// Earliest time of the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// The error is permanent, so there is no further attempt until the service is applied again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

static_default!(PullStatus);

/// One image of a [`PullStatus`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingImage {
    /// The image, written as in the containers.
    pub image: String,
    /// Ask the registry even if the cluster has the tag, and move the tag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refresh: bool,
    /// The result, once it is pulled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
}
