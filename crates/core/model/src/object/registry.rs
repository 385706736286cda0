//! State of the built-in registry besides images and tags: access tokens and untagged content.
//!
//! A repository is a normalised image name without a tag: `docker.io/library/web`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ByteSize, Digest, KeywordError, NodeId, Timestamp, TokenId};

/// An untagged manifest that was pushed to a repository by digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepositoryManifest {
    /// The repository.
    pub repository: String,
    /// The manifest.
    pub digest: Digest,
    /// When it was pushed.
    pub pushed_at: Timestamp,
}

/// An uploaded blob that may not yet be referenced by a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UploadedBlob {
    /// Blob digest.
    pub digest: Digest,
    /// Blob size.
    pub size: ByteSize,
    /// Nodes that retain the blob until it expires.
    pub nodes: BTreeSet<NodeId>,
    /// Repositories that the blob was uploaded to, each with the deadline for pushing a manifest.
    pub repositories: BTreeMap<String, Timestamp>,
}

/// An action that a token may perform in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegistryAction {
    /// Read manifests, blobs and tags.
    Pull,
    /// Upload blobs and manifests, and set tags.
    Push,
    /// Delete tags, manifests and blobs.
    Delete,
}

impl RegistryAction {
    /// All actions.
    pub const ALL: [Self; 3] = [Self::Pull, Self::Push, Self::Delete];

    /// Returns the name used in registry token scopes.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Push => "push",
            Self::Delete => "delete",
        }
    }
}

impl fmt::Display for RegistryAction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for RegistryAction {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        let mut all = Self::ALL.into_iter();
        all.find(|action| action.as_str() == text)
            .ok_or_else(|| KeywordError::new("registry action", text, "pull, push or delete"))
    }
}

/// The repositories that a token covers: a familiar name (`web`, `ghcr.io/a/b`) in which `*` matches any characters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RepositoryPattern(pub String);

impl RepositoryPattern {
    /// Returns whether the pattern matches a repository's familiar name.
    #[must_use]
    pub fn matches(&self, repository: &str) -> bool {
        let mut parts = self.0.split('*');
        let first = parts.next().unwrap_or_default();
        let Some(mut rest) = repository.strip_prefix(first) else {
            return false;
        };
        let mut last = None;
        for part in parts {
            if let Some(between) = last.replace(part) {
                let Some(at) = rest.find(between) else { return false };
                rest = &rest[at + between.len()..];
            }
        }
        match last {
            None => rest.is_empty(),
            Some(ending) => rest.ends_with(ending),
        }
    }
}

impl fmt::Display for RepositoryPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

/// A stored registry token. Only the digest of the secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegistryToken {
    /// Token id, part of the token string.
    pub id: TokenId,
    /// Display name; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// SHA-256 of the secret, hexadecimal.
    pub secret_sha256: String,
    /// Allowed actions.
    pub actions: BTreeSet<RegistryAction>,
    /// The repositories that the token covers.
    pub repositories: RepositoryPattern,
    /// Creation time.
    pub created_at: Timestamp,
    /// Expiry time; `None` if the token never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
}

impl RegistryToken {
    /// Returns whether the token is unexpired.
    #[must_use]
    pub fn is_valid(&self, now: Timestamp) -> bool {
        self.expires_at.is_none_or(|end| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn patterns_match_repositories() {
        for (pattern, matching, others) in [
            ("web", vec!["web"], vec!["web2", "we", "a/web", ""]),
            ("*", vec!["web", "a/b", ""], vec![]),
            ("team/*", vec!["team/a", "team/a/b", "team/"], vec!["team", "steam/a"]),
            ("*/web", vec!["a/web", "a/b/web"], vec!["web", "a/web2"]),
            ("a*b*c", vec!["abc", "a-b-c", "abbcc"], vec!["ac", "acb", "bc"]),
            ("a*a", vec!["aa", "aba"], vec!["a"]),
        ] {
            let pattern = RepositoryPattern(pattern.to_string());
            for repository in matching {
                assert!(pattern.matches(repository), "{pattern} {repository}");
            }
            for repository in others {
                assert!(!pattern.matches(repository), "{pattern} {repository}");
            }
        }
    }

    proptest! {
        #[test]
        fn pattern_without_a_wildcard_matches_exactly(pattern in "[a-c/]{0,4}", name in "[a-c/]{0,4}") {
            prop_assert_eq!(RepositoryPattern(pattern.clone()).matches(&name), pattern == name);
        }
    }
}
