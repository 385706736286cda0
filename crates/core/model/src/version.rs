//! The cluster version, and the range of versions that a binary supports. See `docs/reference/versions.md`.
//!
//! **Invariant:** these are the only version numbers that members exchange.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ApiError;

/// The remedy for data that is older than this binary supports.
const NO_MIGRATION: &str = "this binary has no migration for that data: run the build of gantry that wrote it, or create a new \
    cluster in empty data directories; that cluster has none of the services, secrets and volume data, so keep the old directories";

/// A version of the stored formats and protocols. It is independent of the release number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The oldest version that this binary supports, that of release 0.1.0. Older data directories and backups are refused.
    pub const OLDEST: Self = Self(15);
    /// The newest version that this binary supports. Once it is released, a change of a stored format raises it; see `CONTRIBUTING.md`.
    pub const LATEST: Self = Self(16);
    /// The version of release 0.2.0, from which rollouts have trials and growing batches.
    pub const TRIALS: Self = Self(16);
    /// The same version, from which nodes keep a history of logs and usage.
    pub const HISTORY: Self = Self(16);
    /// The same version, from which a standalone container can mount images.
    pub const STANDALONE_IMAGE_MOUNTS: Self = Self(16);

    /// Returns the version before this one.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the version after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The cluster versions that a server, an agent or a client supports. Written as `3` or `3-4`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// The oldest version.
    pub min: ClusterVersion,
    /// The newest version.
    pub max: ClusterVersion,
}

impl VersionRange {
    /// The range of this binary.
    pub const CURRENT: Self = Self {
        min: ClusterVersion::OLDEST,
        max: ClusterVersion::LATEST,
    };

    /// Returns whether the range includes the version.
    #[must_use]
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// Checks that this binary can work with `peer`, such as `this client`.
    ///
    /// # Errors
    /// Fails if the two have no version in common.
    pub fn check_peer(self, peer: impl Into<String>, theirs: Self) -> Result<(), ApiError> {
        let hint = if theirs.max < self.min {
            format!("upgrade it to a release that supports version {}", self.max)
        } else if theirs.min > self.max {
            format!(
                "use a release that supports version {}, or upgrade the cluster",
                self.max
            )
        } else {
            return Ok(());
        };
        let reason = format!("supports cluster versions {theirs}, but the other side supports {self}");
        Err(ApiError::invalid(peer, reason).hint(hint))
    }

    /// Checks that a server with this range can be a member of a cluster at `version`.
    ///
    /// # Errors
    /// Fails if the version is outside the range.
    pub fn check_cluster(self, version: ClusterVersion) -> Result<(), ApiError> {
        let hint = if version > self.max {
            format!("run a release that supports version {version}; a cluster version cannot be lowered")
        } else if version < self.min {
            format!("run a release that supports version {version}, and raise the cluster version first")
        } else {
            return Ok(());
        };
        let reason = format!("is at cluster version {version}, but this binary supports {self}");
        Err(ApiError::invalid("cluster", reason).hint(hint))
    }

    /// Checks that a binary with this range can read `object`, a data directory or a backup that was written at `version`.
    ///
    /// # Errors
    /// Fails if the version is outside the range.
    pub fn check_stored(self, object: impl Into<String>, version: ClusterVersion) -> Result<(), ApiError> {
        self.check_cluster(version).map_err(|error| {
            let hint = if version < self.min { NO_MIGRATION } else { &error.hint };
            ApiError::new(error.code, object, error.reason.as_str()).hint(hint)
        })
    }

    /// Returns the error for `object`, a data directory that has data but no record of its version.
    #[must_use]
    pub fn unversioned_error(self, object: impl Into<String>) -> ApiError {
        let reason =
            format!("has data but no cluster version, so an older build wrote it; this binary supports {self}");
        ApiError::invalid(object, reason).hint(NO_MIGRATION)
    }
}

impl Default for VersionRange {
    fn default() -> Self {
        Self::CURRENT
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            return self.max.fmt(formatter);
        }
        write!(formatter, "{}-{}", self.min, self.max)
    }
}

impl FromStr for VersionRange {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (min.parse().map(ClusterVersion), max.parse().map(ClusterVersion)) {
            (Ok(min), Ok(max)) if min <= max => Ok(Self { min, max }),
            _ => Err(ApiError::invalid("version range", "expected MIN-MAX, such as 3-4")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(max: u32) -> VersionRange {
        let max = ClusterVersion(max);
        VersionRange {
            min: max.previous(),
            max,
        }
    }

    #[test]
    fn only_adjacent_versions_work_together() {
        let accepted = [3, 4, 5, 6, 7].map(|theirs| range(5).check_peer("peer", range(theirs)).is_ok());
        assert_eq!(accepted, [false, true, true, true, false]);
    }

    #[test]
    fn a_server_uses_only_its_own_version_and_the_previous_one() {
        let accepted = [3, 4, 5, 6].map(|version| range(5).check_cluster(ClusterVersion(version)).is_ok());
        assert_eq!(accepted, [false, true, true, false]);
    }

    #[test]
    fn ranges_round_trip_as_text() {
        assert_eq!("9-10".parse(), Ok(range(10)));
        for text in ["3", "3-4", "9-10"] {
            assert_eq!(text.parse::<VersionRange>().unwrap().to_string(), text);
        }
        for text in ["", "2-1", "1-", "x"] {
            assert!(text.parse::<VersionRange>().is_err(), "{text}");
        }
    }
}
