//! The settings of a namespace. A namespace without a stored resource has the default settings.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Isolation;
use crate::{ByteSize, DurationMs, KeywordError, MilliCpu, Name, Timestamp};

/// The start of the image references that belong to a namespace, as in `gantry.local/team/web:v1`.
pub const NAMESPACE_IMAGE_PREFIX: &str = "gantry.local/";

/// The label that every namespace has, with its name.
pub const LABEL_NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The annotation of a namespace that became privileged by itself, with the service that caused it. Such a namespace has no editors,
/// and loses the level with its last service that has host access.
pub const ANNOTATION_PRIVILEGED_FOR: &str = "gantry.io/privileged-for";

/// Returns the namespace that owns a normalized image reference, if any.
#[must_use]
pub fn image_namespace(reference: &str) -> Option<&str> {
    let (namespace, _) = reference.strip_prefix(NAMESPACE_IMAGE_PREFIX)?.split_once('/')?;
    Some(namespace)
}

/// The settings of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamespaceSpec {
    /// The level enforced for every caller. `None` means baseline; see [`ANNOTATION_PRIVILEGED_FOR`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_security: Option<PodSecurityLevel>,
    /// Whether its replicas may connect to link-local addresses, and to the other addresses of cloud metadata services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_link_local: bool,
    /// Set if the namespace is isolated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// Set if the namespace is a preview. A write of the settings can keep or remove it, but neither add nor change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<Box<Expiry>>,
}

/// When a namespace is deleted, with its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expiry {
    /// How long it exists after `renewed_at`.
    pub lifetime: DurationMs,
    /// When it was created or last renewed.
    pub renewed_at: Timestamp,
    /// The CI rule whose job has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Name>,
}

impl Expiry {
    /// The default lifetime, which covers a weekend.
    pub const LIFETIME_DEFAULT: DurationMs = DurationMs::secs(3 * 24 * 3600);
    /// The valid lifetimes.
    pub const LIFETIMES: RangeInclusive<DurationMs> = DurationMs::secs(1)..=DurationMs::secs(90 * 24 * 3600);
    /// Maximum number of namespaces with an expiry: a tenth of those that a cluster can store.
    pub const NAMESPACES_MAX: u32 = 1000;
}

/// A level of the Kubernetes Pod Security Standards, ordered from the most permissive to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PodSecurityLevel {
    /// No restrictions; equivalent to root on every node.
    Privileged,
    /// No access to the host or to other namespaces.
    Baseline,
    /// Baseline, and containers run as a non-root user without capabilities.
    Restricted,
}

/// The limits on the totals of a namespace that the native API sets; `None` is unlimited. They are stored as a ResourceQuota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    /// Number of services, and separately of frontends and of gateways.
    pub services: Option<u64>,
    /// Number of replicas.
    pub replicas: Option<u64>,
    /// Sum of the replicas' CPU limits.
    pub cpu: Option<MilliCpu>,
    /// Sum of the replicas' memory limits.
    pub memory: Option<ByteSize>,
}

impl PodSecurityLevel {
    /// Returns the level's name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

impl fmt::Display for PodSecurityLevel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for PodSecurityLevel {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        [Self::Privileged, Self::Baseline, Self::Restricted]
            .into_iter()
            .find(|level| level.as_str() == text)
            .ok_or_else(|| KeywordError::new("level", text, "privileged, baseline or restricted"))
    }
}
