//! The rules that say which images need a signature, and what servers have verified about an image.
//!
//! **Invariant:** the cluster stores facts and no verdicts, so a key that leaves a rule stops counting at once.
//!
//! # Example
//!
//! A rule covers `*`, has the key of a CI system, and exempts `postgres`.
//!
//! - `ghcr.io/acme/web:v1` passes once a server has found a signature of its digest by that key.
//! - `postgres:17` passes once Docker Hub has served its digest. Another image that someone has tagged `postgres:17` does not.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::RepositoryPattern;
use crate::{ImageReference, Name, NodeId, REGISTRY_DEFAULT};

/// What the images of some repositories and namespaces must have. An image must satisfy every rule that covers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignatureRule {
    /// Identifies the rule in refusals.
    pub name: Name,
    /// The repositories that it covers.
    pub images: Vec<RepositoryPattern>,
    /// External repositories whose images need no signature.
    #[serde(default)]
    pub exempt: Vec<RepositoryPattern>,
    /// The namespaces that it covers. If empty, it covers all, and what belongs to none.
    #[serde(default)]
    pub namespaces: BTreeSet<Name>,
    /// ECDSA P-256 keys, each the base64 of its `SubjectPublicKeyInfo`. A signature by one of them suffices.
    #[serde(default)]
    pub keys: BTreeSet<String>,
    /// The nodes whose builds need no signature.
    #[serde(default)]
    pub builders: BTreeSet<NodeId>,
    /// Whether a violation is a warning instead of a refusal.
    #[serde(default)]
    pub only_warns: bool,
}

impl SignatureRule {
    /// Returns whether it applies in a namespace; `None` for a standalone container, or a build for the whole cluster.
    #[must_use]
    pub fn applies_in(&self, namespace: Option<&Name>) -> bool {
        self.namespaces.is_empty() || namespace.is_some_and(|namespace| self.namespaces.contains(namespace))
    }

    /// Returns whether it covers an image with these normalized repository names.
    #[must_use]
    pub fn covers(&self, names: &BTreeSet<String>) -> bool {
        self.images.iter().any(|pattern| pattern.0 == "*") || names.iter().any(|name| matches_any(&self.images, name))
    }

    /// Returns whether it exempts the images of a normalized repository.
    #[must_use]
    pub fn exempts(&self, repository: &str) -> bool {
        matches_any(&self.exempt, repository)
    }

    /// Returns whether an image has a signature by one of its keys, or comes from an exempt repository.
    #[must_use]
    pub fn accepts(&self, evidence: &ImageEvidence) -> bool {
        !self.keys.is_disjoint(&evidence.keys) || evidence.origins.iter().any(|origin| self.exempts(origin))
    }

    /// Returns whether one of its builders has built an image.
    #[must_use]
    pub fn trusts_builder(&self, evidence: &ImageEvidence) -> bool {
        evidence.builder.is_some_and(|builder| self.builders.contains(&builder))
    }
}

/// Returns whether a pattern matches the full or the familiar name of a repository.
fn matches_any(patterns: &[RepositoryPattern], repository: &str) -> bool {
    let reference = repository.parse::<ImageReference>().ok();
    // The familiar name of `docker.io/ghcr.io/web` is that of another registry's repository.
    let familiar = reference.as_ref().map(ImageReference::familiar_repository);
    let familiar = familiar.filter(|familiar| familiar.parse::<ImageReference>().ok() == reference);
    patterns
        .iter()
        .any(|pattern| pattern.matches(repository) || familiar.as_ref().is_some_and(|name| pattern.matches(name)))
}

/// Returns the one name for all spellings of a repository's host: in lower case, without a default port, and `docker.io` for its aliases.
#[must_use]
pub fn canonical_repository(reference: &ImageReference) -> String {
    let registry = reference.registry().to_ascii_lowercase();
    let address = registry.rsplit_once(':');
    let host = match address.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?))) {
        Some((host, 80 | 443)) if host.contains('.') => host.to_string(),
        Some((host, port)) => format!("{host}:{port}"),
        None => registry.clone(),
    };
    let is_alias = matches!(host.as_str(), "registry-1.docker.io" | "registry.hub.docker.com");
    let host = if is_alias { REGISTRY_DEFAULT } else { host.as_str() };
    let name = format!("{host}/{}", reference.repository());
    name.parse::<ImageReference>()
        .map(|parsed| parsed.name())
        .unwrap_or(name)
}

/// What is known about where one image comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImageEvidence {
    /// The keys that have signed it, or an index that lists it.
    pub keys: BTreeSet<String>,
    /// The exempt repositories that have served it.
    pub origins: BTreeSet<String>,
    /// The node that has built it, if a rule named that node then.
    pub builder: Option<NodeId>,
}

/// An image that a build has used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaseEvidence {
    /// The image, as the Dockerfile names it.
    pub image: String,
    /// Its repositories at the time of the build.
    pub names: BTreeSet<String>,
    /// A copy, since the cluster may delete the base image.
    pub evidence: ImageEvidence,
}

/// What servers have verified about an image. With it, no registry is asked again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Verification {
    /// The facts about the image itself.
    pub evidence: ImageEvidence,
    /// If the cluster has built it, the images that it is directly or indirectly built from.
    pub bases: Vec<BaseEvidence>,
}
